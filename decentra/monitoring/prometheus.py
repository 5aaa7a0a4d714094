"""Formats a run's status report in the Prometheus text format, version 0.0.4.

`deploy/grafana.json` is a dashboard of these metrics, and `deploy/alerts.yml` has alert rules.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from decentra.ids import short
from decentra.monitoring.report import RunReport
from decentra.monitoring.run_warnings import WARNING_KINDS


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
    return generate_latest(_StatusCollector(status)).decode()


@dataclass(frozen=True)
class _StatusCollector(Collector):
    status: RunReport

    def collect(self) -> Iterator[Metric]:
        status = self.status
        run = {"run": status["name"]}
        peers = [
            (run | {"peer": peer["name"], "peer_id": short(peer["peer"])}, peer)
            for peer in status["peers"]
            if peer["absence"] != "revoked"
        ]
        for metric in RUN_METRICS:
            yield _family(metric, [(run, status)])
        warnings = [
            (run | {"kind": kind}, {"value": kind in status["warnings"]}) for kind in WARNING_KINDS
        ]
        yield _family(WARNING_METRIC, warnings)
        for metric in PEER_METRICS:
            yield _family(metric, peers)
        logged = [
            (labels | {"metric": name}, {"value": value})
            for labels, peer in peers
            for name, value in peer["metrics"].items()
        ]
        yield _family(TRAINER_METRIC, logged)


def _family(
    metric: PrometheusMetric, reports: Iterable[tuple[dict[str, str], Mapping[str, Any]]]
) -> Metric:
    """Returns a metric with one sample for each pair of labels and report."""
    family_class = CounterMetricFamily if metric.name.endswith("_total") else GaugeMetricFamily
    family = family_class(metric.name, metric.help_text)
    for labels, report in reports:
        if report[metric.key] is not None:
            family.add_sample(metric.name, labels, float(report[metric.key]))
    return family
