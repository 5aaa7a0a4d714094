"""Model type alias. Import this module lazily, because PEFT loads slowly."""

from peft import PeftModel
from transformers import PreTrainedModel

Model = PreTrainedModel | PeftModel  # a model with or without a PEFT adapter
