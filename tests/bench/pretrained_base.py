"""Loads and queries the pretrained model that the fine-tuning benchmarks start from."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.bench.measure import leave_out
from tests.support.pretrained import pretrained
from tests.support.smollm2 import ModelUnavailable, smollm2


def base_model(folder: Path, *, is_tiny: bool = False) -> Path:
    """Writes SmolLM2-135M-Instruct or a tiny stand-in below `folder`, and returns its path.

    If the model is not available, the benchmark is reported as left out, and the process exits.
    """
    try:
        path = pretrained(folder / "tiny") if is_tiny else smollm2(folder / "SmolLM2-135M-Instruct")
    except ModelUnavailable as reason:
        leave_out(str(reason))
    os.environ["HF_HUB_OFFLINE"] = "1"
    return path


def greedy_answers(
    model: Any, tokenizer: Any, questions: Sequence[str], max_new_tokens: int
) -> list[str]:
    """Returns the model's answers to the questions, generated in one batch."""
    tokenizer.padding_side = "left"
    chats = [[{"role": "user", "content": question}] for question in questions]
    prompts = tokenizer.apply_chat_template(
        chats, add_generation_prompt=True, return_tensors="pt", return_dict=True, padding=True
    )
    tokens_BT = model.generate(**prompts, max_new_tokens=max_new_tokens, do_sample=False)
    num_prompt_tokens = prompts["input_ids"].shape[1]
    answers = tokenizer.batch_decode(tokens_BT[:, num_prompt_tokens:], skip_special_tokens=True)
    return [answer.strip() for answer in answers]
