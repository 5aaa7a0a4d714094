"""What Prometheus reads, and the dashboard that asks for it."""

from __future__ import annotations

import re
from pathlib import Path

from decentra.monitoring.metrics import OF_PEER, OF_RUN, metrics

DASHBOARD = Path(__file__).parents[3] / "deploy/grafana.json"


def test_the_dashboard_asks_for_figures_that_exist() -> None:
    asked = set(re.findall(r"decentra_\w+", DASHBOARD.read_text()))
    assert asked
    assert asked <= {name for name, _ in (*OF_RUN.values(), *OF_PEER.values())}


def test_unknown_figures_are_left_out_and_names_are_quoted() -> None:
    peer = dict.fromkeys(OF_PEER, 1) | {"loss": None, "name": 'a"b', "peer": "12D3KooWabcdefgh"}
    found = metrics(
        dict.fromkeys(OF_RUN, 2) | {"name": "my-run", "held_out_loss": None, "peers": [peer]}
    )
    assert 'decentra_merges_total{run="my-run"} 2.0\n' in found
    assert 'decentra_peer_steps_total{run="my-run",peer="a\\"b",peer=' in found
    assert "decentra_peer_loss{" not in found
    assert "decentra_held_out_loss{" not in found
