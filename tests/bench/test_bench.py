"""The benchmarks' own arithmetic: what they report is what they say. Small models; nobody's speed
is judged.
"""

from __future__ import annotations

import time
import warnings
from pathlib import Path

import pytest
import torch

from decentra.config import Manifest, TrainSpec, parse_config
from decentra.models.scratch import build_model, make_config
from decentra.recipes import pretrain
from tests.altered import alter
from tests.bench import all as everything
from tests.bench.codec import measure
from tests.bench.deltas import TINY, bench_manifest
from tests.bench.lab import layout_for, start_weights, together
from tests.bench.round import NO_TORCHFT

LONG = ("real_size", "control", "finetune", "unequal", "round", "strangers")  # swarms


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)  # as the benchmarks do


def test_the_codec_benchmark_counts_whole_packets() -> None:
    layout = layout_for(bench_manifest(**TINY))
    deltas = {
        f.id: torch.randn(f.num_elements, generator=torch.Generator().manual_seed(1))
        for f in layout.fragments
    }
    row = measure(layout, deltas, "topk64")
    assert row["roundtrip_exact"]
    # the code's table weighs in so small a model
    assert row["index_bits"] < row["index_bound_bits"] + 0.5
    assert row["bits_per_param"] < row["bits_per_param_model"] < 1.0
    assert row["times_smaller_than_fp32"] == 32 / row["bits_per_param_model"]
    dense = measure(layout, deltas, "fp32")
    assert 32.0 < dense["bits_per_param_model"] < 32.5


@pytest.mark.trial
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(n, marks=[pytest.mark.long] * (n in LONG))
        for n in everything.commands(is_quick=True)
    ],
)
def test_every_benchmark_runs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As small as it gets: what it calls is still there. Its figures say nothing."""
    monkeypatch.setattr(everything, "OUT", tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    found = everything.run(name, everything.commands(is_quick=True)[name])
    if "left_out" in found:
        pytest.skip(found["left_out"])
    assert "failed" not in found, found
    assert everything.table({name: found})
    if name == "round":
        whys = [
            str(found[f"{rival}_why"])
            for rival in ("hivemind", "torchft", "star")
            if found[f"{rival}_s"] is None
        ]
        assert [reason for reason in whys if NO_TORCHFT not in reason] == []
        if whys:
            warnings.warn(f"torchft was not measured: {whys[0]}", stacklevel=1)


def test_the_whole_table_says_what_failed() -> None:
    rows = everything.table(
        {
            "codec": {"failed": "out of memory"},
            "control": {"num_peers": 8, "p50_ms": 1, "p95_ms": 2, "cpu_s_per_round": 3},
        }
    )
    assert rows[0] == ("codec", "failed", "out of memory")
    assert rows[1][1] == "p50 1 ms, p95 2 ms"


def test_an_altered_step_is_padded_and_computes_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pretrain, "training_loss", pretrain.training_loss)  # restored afterwards
    model = build_model(make_config(TINY), 0)
    tokens_BT1 = torch.zeros(1, 4, dtype=torch.int64)
    plain_loss = pretrain.backward(model, tokens_BT1, TrainSpec())
    assert plain_loss is not None
    alter(pad_s="0.5")
    start = time.perf_counter()
    assert pretrain.backward(model, tokens_BT1, TrainSpec()) == plain_loss
    assert time.perf_counter() - start >= 0.5


def test_the_learning_lab_merges() -> None:
    """``tests.bench.sooner`` is made of it."""
    raw = {
        "name": "b",
        "model": {"config": TINY},
        "data": {"seq_len": 16},
        "placement": {"experts_per_peer": 8},
    }
    manifest = parse_config(Manifest, raw, "test")
    start = start_weights(manifest)
    model = together(manifest, ("code", "prose"), 2 * manifest.rounds.inner_steps)
    assert any(not torch.equal(value, start[name]) for name, value in model.named_parameters())
