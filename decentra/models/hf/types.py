"""A type for annotations. PEFT is slow to import, so import it only under `TYPE_CHECKING`."""

from __future__ import annotations

from peft import PeftModel
from transformers import PreTrainedModel

Model = PreTrainedModel | PeftModel  # with or without an adapter of PEFT
