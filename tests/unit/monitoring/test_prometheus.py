"""The Prometheus metrics, and the Grafana dashboard that uses them."""

import re
from pathlib import Path
from typing import Any

from decentra.monitoring.prometheus import PEER_METRICS, RUN_METRICS, TRAINER_METRIC, format_metrics

DASHBOARD = Path(__file__).parents[3] / "deploy/grafana.json"


def scrape() -> str:
    """Returns the metrics of a run with one peer, before any loss is known."""
    peer: dict[str, Any] = {metric.key: 1 for metric in PEER_METRICS}
    peer.update(metrics={}, absence="", name='a"b', peer="12D3KooWabcdefgh")
    status: Any = {metric.key: 2 for metric in RUN_METRICS}
    status.update(name="my-run", held_out_loss=None, peers=[peer], warnings={})
    return format_metrics(status)


def test_the_dashboard_uses_only_metrics_that_exist() -> None:
    used = set(re.findall(r"decentra_\w+", DASHBOARD.read_text()))
    assert used
    assert used <= {metric.name for metric in (*RUN_METRICS, *PEER_METRICS, TRAINER_METRIC)}


def test_samples_have_escaped_labels_with_distinct_names() -> None:
    """Prometheus rejects the whole scrape if a sample has the same label twice."""
    lines = scrape().splitlines()
    assert 'decentra_rounds_total{run="my-run"} 2.0' in lines
    assert r'decentra_peer_steps_total{peer="a\"b",peer_id="abcdefgh",run="my-run"} 1.0' in lines
    assert "# TYPE decentra_rounds_total counter" in lines
    assert "# TYPE decentra_held_out_loss gauge" in lines


def test_unknown_values_have_no_sample() -> None:
    assert "decentra_peer_metric{" not in scrape()
    assert "decentra_held_out_loss{" not in scrape()
