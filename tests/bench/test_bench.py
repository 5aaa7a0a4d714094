"""Tests that the benchmarks run and count correctly. No test here judges a speed."""

from __future__ import annotations

import time
import warnings
from pathlib import Path

import pytest
import torch

from decentra.models.scratch import build_model, make_config
from decentra.train import trainer
from tests.altered import alter
from tests.bench import all as suite
from tests.bench.codec import measure_codec
from tests.bench.deltas import TINY, bench_manifest
from tests.bench.lab import (
    layout_for,
    scratch_manifest,
    start_weights,
    train_together,
)
from tests.bench.round import NO_TORCHFT

QUICK_COMMANDS = suite.benchmark_commands(is_quick=True)
WITH_REAL_SWARMS = ("real_size", "control", "finetune", "unequal", "round", "strangers", "worth")
BENCHMARKS = [
    pytest.param(name, marks=[pytest.mark.long] if name in WITH_REAL_SWARMS else [])
    for name in QUICK_COMMANDS
]


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)  # as in the benchmarks


def test_the_codec_benchmark_counts_whole_packets() -> None:
    layout = layout_for(bench_manifest(**TINY))
    deltas = {}
    for fragment in layout.fragments:
        generator = torch.Generator().manual_seed(1)
        deltas[fragment.id] = torch.randn(fragment.num_elements, generator=generator)

    sparse = measure_codec(layout, deltas, "topk64")
    assert sparse["roundtrip_exact"]
    # In so small a model, the table of the entropy code adds noticeably to the bits.
    assert sparse["index_bits"] < sparse["index_bound_bits"] + 0.5
    assert sparse["bits_per_param"] < sparse["bits_per_param_model"] < 1.0
    assert sparse["times_smaller_than_fp32"] == 32 / sparse["bits_per_param_model"]

    dense = measure_codec(layout, deltas, "fp32")
    assert 32.0 < dense["bits_per_param_model"] < 32.5


@pytest.mark.trial
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", BENCHMARKS)
def test_a_benchmark_runs_in_quick_mode(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(suite, "OUT", tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    result = suite.run_benchmark(name, QUICK_COMMANDS[name])
    if "left_out" in result:
        pytest.skip(result["left_out"])
    assert "failed" not in result, result
    assert suite.table_rows(name, result)
    if name != "round":
        return

    assert result["hivemind_s"] is not None, result
    assert result["star_s"] is not None, result
    if result["torchft_s"] is None:
        assert result["torchft_why"] == NO_TORCHFT
        warnings.warn(f"torchft was not measured: {NO_TORCHFT}", stacklevel=1)


def test_the_table_shows_failures_and_figures() -> None:
    failure = {"failed": "out of memory"}
    assert suite.table_rows("codec", failure) == [("codec", "failed", "out of memory")]

    control = {"num_peers": 8, "p50_ms": 1, "p95_ms": 2, "cpu_s_per_round": 3}
    (row,) = suite.table_rows("control", control)
    assert row.value == "p50 1 ms, p95 2 ms"


def test_the_table_shows_a_round_with_its_codec_and_its_rivals() -> None:
    result = {
        "num_peers": 4,
        "num_params": 10_800_000,
        "decentra_s": 0.7,
        "codec": "int4",
        "hivemind_s": 0.9,
        "torchft_s": None,
        "torchft_why": "not installed",
    }
    (row,) = suite.table_rows("round-50mbit", result)
    assert row.value == "0.7 s (int4)"
    assert row.context == "hivemind fp16 0.9 s, torchft fp32: not installed"


def test_a_padded_step_takes_longer_and_has_the_same_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trainer, "training_loss", trainer.training_loss)  # undoes `alter` later
    model = build_model(make_config(TINY), 0)
    tokens_BT = torch.zeros(1, 4, dtype=torch.int64)
    batch = {"input_ids": tokens_BT, "labels": tokens_BT}
    plain_loss = trainer.training_loss(model, batch).total

    alter(pad_s="0.5")
    start_s = time.perf_counter()
    assert trainer.training_loss(model, batch).total == plain_loss
    assert time.perf_counter() - start_s >= 0.5


def test_rounds_in_one_process_change_the_weights() -> None:
    settings = {
        "name": "b",
        "model": {"config": TINY},
        "sft": {"max_length": 16},
        "placement": {"experts_per_peer": 8},
    }
    manifest = scratch_manifest(settings)
    start = start_weights(manifest)
    model = train_together(manifest, ("code", "prose"), 2 * manifest.rounds.inner_steps)
    assert any(not torch.equal(value, start[name]) for name, value in model.named_parameters())
