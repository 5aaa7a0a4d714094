"""Formats a run's status report in the Prometheus text format, version 0.0.4.

`deploy/grafana.json` is a dashboard of these metrics, and `deploy/alerts.yml` has alert rules.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from decentra.ids import short
from decentra.monitoring.status import WARNING_KINDS, RunReport


@dataclass(frozen=True)
class PrometheusMetric:
    """A Prometheus metric, and the `key` of its value in the status report."""

    key: str
    name: str
    help_text: str


RUN_METRICS = (
    PrometheusMetric("num_rounds", "decentra_rounds_total", "completed rounds"),
    PrometheusMetric(
        "held_out_loss",
        "decentra_held_out_loss",
        "loss of the shared model on held-out data, as the median over the peers",
    ),
    PrometheusMetric(
        "forgetting",
        "decentra_forgetting",
        "loss of the shared model on general text, minus the base model's loss",
    ),
    PrometheusMetric("num_live", "decentra_peers_connected", "peers that are connected now"),
    PrometheusMetric(
        "num_participating",
        "decentra_peers_training",
        "peers with a delta in one of the last two rounds",
    ),
    PrometheusMetric("num_merged_tokens", "decentra_tokens_total", "tokens of all merged deltas"),
)
PEER_METRICS = (
    PrometheusMetric("is_live", "decentra_peer_connected", "1 while the peer is connected"),
    PrometheusMetric("num_steps", "decentra_peer_steps_total", "training steps"),
    PrometheusMetric("tokens_per_s", "decentra_peer_tokens_per_second", "training speed"),
    PrometheusMetric("sent_bytes", "decentra_peer_sent_bytes_total", "bytes sent"),
    PrometheusMetric("received_bytes", "decentra_peer_received_bytes_total", "bytes received"),
)
TRAINER_METRIC = PrometheusMetric(
    "value", "decentra_peer_metric", "a metric of the peer's training, such as loss or reward"
)
WARNING_METRIC = PrometheusMetric("value", "decentra_warning", "1 while this warning is active")


def format_metrics(status: RunReport) -> str:
    """Returns the response to a scrape. Values that are not known yet have no sample."""
    run_labels = f'run="{_escape(status["name"])}"'
    peers = {}
    for peer in status["peers"]:
        name = _escape(peer["name"])
        peers[f'{run_labels},peer="{name}",peer_id="{short(peer["peer"])}"'] = peer

    lines = []
    for metric in RUN_METRICS:
        lines += _format_metric(metric, {run_labels: status})
    warnings = {
        f'{run_labels},kind="{kind}"': {"value": kind in status["warnings"]}
        for kind in WARNING_KINDS
    }
    lines += _format_metric(WARNING_METRIC, warnings)
    for metric in PEER_METRICS:
        lines += _format_metric(metric, peers)
    samples = {}
    for labels, peer in peers.items():
        for name, value in peer["metrics"].items():
            samples[f'{labels},metric="{_escape(name)}"'] = {"value": value}
    lines += _format_metric(TRAINER_METRIC, samples)
    return "\n".join(lines) + "\n"


def _format_metric(
    metric: PrometheusMetric,
    values_by_labels: Mapping[str, Mapping[str, Any]],
) -> list[str]:
    kind = "counter" if metric.name.endswith("_total") else "gauge"
    lines = [f"# HELP {metric.name} {metric.help_text}", f"# TYPE {metric.name} {kind}"]
    for labels, values in values_by_labels.items():
        value = values[metric.key]
        if value is not None:
            lines.append(f"{metric.name}{{{labels}}} {float(value)}")
    return lines


def _escape(label_value: str) -> str:
    return label_value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", " ")
