"""Tests the personalised weights of peers with different texts, and the ensemble of them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.e2e.command_line import repeat_option
from tests.e2e.in_process import decentra
from tests.e2e.processes import LocalCluster

DOMAINS = ("code", "prose")
SETTINGS = (
    "placement.experts_per_peer=4",
    "rounds.up=1gbit",
    "stop.rounds=30",
    "data.held_out_bytes=4096",
)


def evaluate(cluster: LocalCluster, model: Path) -> dict[str, Any]:
    return cluster.run("model", "eval", model, *repeat_option("--text", DOMAINS))


@pytest.mark.slow
@pytest.mark.timeout(200)
def test_the_ensemble_has_a_lower_loss_than_the_common_model(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init(*SETTINGS)
        host = cluster.host(run).start()
        invite = cluster.invite_of(host)
        peers = []
        for domain in DOMAINS:
            options = ["--domain", domain, "--shared-fraction", "0", "--min-peers", "2"]
            peers.append(cluster.peer("join", invite, domain, *options).start())
        for peer in peers:
            peer.wait_for_success(100)
        host.interrupt()
        cluster.restart_host(host, run, invite)  # it must now read the weights from disk

        pulled = cluster.run("pull", invite, tmp_path / "ensemble", "--ensemble")
        assert pulled["personalised"] == sorted(DOMAINS)
        ensemble = evaluate(cluster, tmp_path / "ensemble")
        assert ensemble["loss"] < ensemble["common_loss"]
        generated = cluster.run(
            "generate", tmp_path / "ensemble", "def area(r):", "--num-tokens", "4"
        )
        assert generated["ok"] is True

        cluster.run("pull", invite, tmp_path / "common")
        common = evaluate(cluster, tmp_path / "common")
        assert common["loss"] == pytest.approx(ensemble["common_loss"], abs=1e-4)

        # In so short a run, the gain on one text is within the noise, so the test compares two
        # gains (tests/bench/LOG.md, 25 December 2026).
        cluster.run("pull", invite, tmp_path / "personalised", "--peer", "code")
        losses = evaluate(cluster, tmp_path / "personalised")["loss_per_domain"]
        gains = {domain: common["loss_per_domain"][domain] - losses[domain] for domain in DOMAINS}
        assert gains["code"] > gains["prose"], "personalised weights favour the peer's own text"

        unknown = decentra("pull", invite, str(tmp_path / "other"), "--peer", "cleo")
        assert unknown.code == 2
        assert "code, prose" in unknown.err or "prose, code" in unknown.err
