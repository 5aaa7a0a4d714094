"""How `decentra join` chooses the GPU for fine-tuning."""

from __future__ import annotations

import os

import pytest

from decentra.errors import ConfigError
from decentra.recipes.runner import select_gpu


def test_the_index_counts_among_the_gpus_that_a_scheduler_granted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    with pytest.raises(ConfigError, match="leaves 2 GPUs"):
        select_gpu("cuda:2")
    select_gpu("auto")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "2,3"
    select_gpu("cuda:0")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "2"

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    select_gpu("cuda:1")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "1"
