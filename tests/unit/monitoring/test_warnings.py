"""Warnings reach `status`, Prometheus and the host's log, and losses follow a rollback."""

import re
from pathlib import Path

import yaml

from decentra.host.alerts import WarningReporter
from decentra.ids import Digest
from decentra.monitoring.prometheus import format_metrics
from decentra.monitoring.run_warnings import WARNING_KINDS
from decentra.protocol import log
from decentra.protocol.loss_trend import LossRise
from decentra.runs.exporting.training_record import async_record
from tests.support.command_line import REPOSITORY
from tests.support.recorder import Recorder
from tests.unit.monitoring.evaluating_run import DENSE, EvaluatingRun


def gauges_of(run: EvaluatingRun) -> dict[str, str]:
    samples = r'(?m)^decentra_warning\{kind="(\w+)".*\} (\S+)'
    return dict(re.findall(samples, format_metrics(run.status())))


def test_a_rollback_removes_the_losses_and_the_warning_of_discarded_weights(tmp_path: Path) -> None:
    run = EvaluatingRun(tmp_path)
    spike = {"training_loss": 9.0, "loss_rise": LossRise(0.4, 4, 9.0)}
    run.advance_to(4)
    run.report("dora", 4, 1.5)
    run.advance_to(9)
    run.report("dora", 9, 9.0, **spike)
    assert gauges_of(run) == dict.fromkeys(WARNING_KINDS, "0.0") | {"divergence": "1.0"}

    rollback = log.Rollback(((DENSE, Digest("4" * 64)),), "a spike", restored_round=4)
    run.coordinator.command(rollback, 2.0)
    run.report("dora", 9, 9.0, **spike)  # This heartbeat was sent before the rollback.
    status = run.status()
    assert (status["held_out_loss"], status["loss"], status["warnings"]) == (1.5, None, {})
    for records in (run.log.read(), run.open_log().read()):
        table = async_record(run.coordinator.manifest, run.coordinator.state, records, 9, "").table
        assert table[1:] == [("dora", "4.500", "1.500", "4")]


def test_the_host_logs_when_a_warning_begins_changes_and_ends() -> None:
    events = Recorder()
    reporter = WarningReporter(events)
    for names in ("", "anna for 5 s", "anna for 7 s", "anna, ben for 9 s", "", ""):
        reporter.update({"disk_full": names} if names else {})
    assert [name for name, _ in events.events] == ["warning", "warning", "warning-ended"]


def test_the_alert_rules_name_existing_kinds() -> None:
    (group,) = yaml.safe_load((REPOSITORY / "deploy/alerts.yml").read_text())["groups"]
    patterns = re.findall(r'kind[=!]~"(.*?)"', " ".join(rule["expr"] for rule in group["rules"]))
    (pattern,) = set(patterns)  # One rule covers these kinds, and another all remaining ones.
    assert set(pattern.split("|")) <= WARNING_KINDS.keys()
