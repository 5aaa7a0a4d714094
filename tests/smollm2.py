"""A small pretrained model for tests: SmolLM2-135M-Instruct (Apache-2.0) from the Hugging Face Hub."""

from __future__ import annotations

from pathlib import Path

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Unavailable(Exception):
    """The Hub cannot be reached and the model is not in its cache; the message says why."""


def smollm2(folder: Path) -> Path:
    """The model in a folder of its own: bf16, tied embeddings, tokenizer, chat template. Raises
    Unavailable.
    """
    from transformers import AutoModelForCausalLM, AutoTokenizer

    try:
        for part in (
            AutoModelForCausalLM.from_pretrained(NAME, dtype="auto", use_safetensors=True),
            AutoTokenizer.from_pretrained(NAME),
        ):
            part.save_pretrained(folder)
    except OSError as error:
        raise Unavailable(f"{NAME} cannot be downloaded: {str(error).strip()[:300]}") from None
    return folder
