"""Runs `decentra demo` with a small model, and checks the figures that the README promises."""

import json
import subprocess
from collections import Counter
from itertools import chain
from pathlib import Path

import psutil
import pytest

from decentra.protocol.auth.invite import PREFIX
from tests.support.command_line import CLI, repeat_option

SMALL_MODEL = (
    "model.config.hidden_size=32",
    "model.config.num_hidden_layers=2",
    "model.config.num_attention_heads=2",
    "model.config.num_key_value_heads=1",
    "model.config.head_dim=16",
    "model.config.moe_intermediate_size=32",
    "sft.max_length=64",
    "sft.per_device_train_batch_size=4",
    "rounds.inner_steps=8",
    "rounds.heartbeat_s=2",
    "rounds.lease_s=8",
)
RESULT_KEYS = {
    "ok",
    "num_peers",
    "num_experts",
    "num_rounds",
    "min_expert_rounds",
    "seconds_to_first_round",
    "loss_start",
    "loss_end",
    "weights_equal",
    "peers_killed",
    "peers_rejoined",
    "sent_bytes_per_peer",
    "domain_of",
    "initial_loss_per_domain",
    "loss_per_domain",
}


@pytest.mark.trial
@pytest.mark.timeout(400)
def test_the_demo_kills_a_peer_and_ends_with_one_model(tmp_path: Path) -> None:
    command = [*CLI, "demo", "--json", "--rounds", "12", "--dir", str(tmp_path / "out")]
    command += repeat_option("--set", SMALL_MODEL)
    demo = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=380)
    assert demo.returncode == 0, demo.stderr[-3000:]

    result = json.loads(demo.stdout.splitlines()[-1])
    assert result.keys() >= RESULT_KEYS
    assert result["ok"]
    assert result["weights_equal"]
    assert result["num_peers"] == 4
    assert result["num_experts"] == 8
    assert result["peers_killed"] == 1
    assert result["peers_rejoined"] == 1
    assert result["num_rounds"] >= 12
    assert result["loss_end"] < result["loss_start"] - 0.5
    for domain, loss in result["loss_per_domain"].items():
        assert loss < result["initial_loss_per_domain"][domain]

    lines = demo.stderr.splitlines()
    assert len(set(lines)) == len(lines), "without a terminal, no line is repeated"
    assert "peer-4 was killed" in demo.stderr
    assert "peer-4 has rejoined" in demo.stderr
    logs = tmp_path / "out" / "logs"
    assert "peer-1 has joined" in (logs / "host.log").read_text()
    assert "the run has ended" in (logs / "host.log").read_text()
    assert "organiser_page" not in (logs / "host.out").read_text()
    for log in logs.iterdir():
        assert PREFIX not in log.read_text(), f"{log.name} has the invite"
        assert "resource_tracker" not in log.read_text(), f"{log.name} warns about leaks"

    subsets = [tuple(experts) for experts in result["experts_of"].values()]
    assert len(set(subsets)) == 4, "each peer trains a different subset of the experts"
    num_trainers = Counter(chain.from_iterable(subsets))
    assert num_trainers == dict.fromkeys(range(8), 2)

    for process in psutil.process_iter(["cmdline"]):
        command_line = " ".join(process.info["cmdline"] or ())
        assert str(tmp_path) not in command_line, "a process outlived the demo"
