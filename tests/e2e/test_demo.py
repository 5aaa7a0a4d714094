"""``decentra demo`` as a person runs it, with a small model: a kill, a return, and every figure the
README promises.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

SMALL = (
    "model.config.hidden_size=32",
    "model.config.num_hidden_layers=2",
    "model.config.num_attention_heads=2",
    "model.config.num_key_value_heads=1",
    "model.config.head_dim=16",
    "model.config.moe_intermediate_size=32",
    "data.seq_len=64",
    "train.batch_size=4",
    "rounds.inner_steps=8",
    "rounds.heartbeat_s=2",
    "rounds.lease_s=8",
)
FIELDS = {
    "ok",
    "num_peers",
    "num_experts",
    "num_rounds",
    "rounds_least_expert",
    "seconds_to_first_confirmed",
    "loss_start",
    "loss_end",
    "weights_equal",
    "peers_killed",
    "peers_rejoined",
    "sent_bytes_per_peer",
    "sample",
}


@pytest.mark.trial
@pytest.mark.timeout(400)
def test_the_demo_kills_a_peer_and_ends_with_one_model(tmp_path: Path) -> None:
    settings = [part for setting in SMALL for part in ("--set", setting)]
    command = [
        sys.executable,
        "-m",
        "decentra.cli.main",
        "demo",
        "--json",
        "--rounds",
        "12",
        "--dir",
        str(tmp_path / "out"),
        *settings,
    ]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=380, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    result = json.loads(done.stdout.splitlines()[-1])
    assert result.keys() >= FIELDS
    assert result["ok"]
    assert result["weights_equal"]
    assert (result["num_peers"], result["num_experts"]) == (4, 8)
    assert (result["peers_killed"], result["peers_rejoined"]) == (1, 1)
    assert result["num_rounds"] >= 12
    assert result["loss_end"] < result["loss_start"] - 0.5
    assert len({tuple(e) for e in result["experts_of"].values()}) == 4  # each peer another subset
    # every expert on two of them
    assert all(sum(expert in e for e in result["experts_of"].values()) == 2 for expert in range(8))
    left = [
        p
        for p in psutil.process_iter(["cmdline"])
        if str(tmp_path) in " ".join(p.info["cmdline"] or ())
    ]
    assert not left, left
