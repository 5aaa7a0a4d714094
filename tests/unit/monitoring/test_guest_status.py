"""What `status` tells the organiser about guests and revoked peers."""

import re

import pytest

from decentra.deltas.verdicts import Verdict
from decentra.monitoring.prometheus import format_metrics
from decentra.monitoring.summary import VERDICT_REASONS
from decentra.protocol import log
from decentra.protocol.evaluation import TrainingStats
from decentra.runs.exporting.training_record import async_record
from tests.support.guest_runs import PUBLIC_RUN, GuestRun
from tests.support.rendering import rendered
from tests.unit.monitoring.evaluating_run import EvaluatingRun

TROUBLE = {
    "is_non_finite": True,
    "is_disk_full": True,
    "rescued_round": 99,
    "stats": TrainingStats(num_frozen_bits=4),
}


def troubled_run(*members):
    """Returns a run in which mallory gives cause for each warning about a single peer."""
    run = GuestRun(*members)
    for name in {"ada", "mallory"} - set(members):
        run.join(name)
    run.report("ada", stats=TrainingStats(num_frozen_bits=16))
    run.report("mallory", **TROUBLE)
    for _ in range(8):
        run.close_round({"ada": 10, "mallory": 10}, clipped=("mallory",))
    return run


@pytest.mark.parametrize("members", [(), ("ada", "mallory")])
def test_the_warnings_about_a_peer_end_when_it_is_revoked(members):
    run = troubled_run(*members)
    kinds = {kind for kind, text in run.status()["warnings"].items() if "mallory" in text}
    assert kinds == {"clipping", "non_finite", "disk_full", "lost_rounds", "mixed_bits"}
    run.revoke("mallory")
    assert run.status()["warnings"] == {}
    assert "mallory" not in format_metrics(run.status())


def test_a_guest_raises_no_warning():
    assert troubled_run("ada").status()["warnings"] == {}


def test_status_says_which_guests_count_and_why_the_others_do_not():
    run = GuestRun("anna")
    for name in ("cleo", "dora", "[bold]eve"):
        run.join(name)
    run.close_round({"anna": 700, "cleo": 500, "[bold]eve": 0})
    text = rendered(run.status())
    assert re.search(r"^anna +member +700$", text, re.MULTILINE)
    assert re.search(r"^cleo +guest: counts +500$", text, re.MULTILINE)
    assert "Connected guests whose work counts: 1 of 3." in text
    assert f"({VERDICT_REASONS[Verdict.ON_PROBATION]}): dora" in text
    assert f"({VERDICT_REASONS[Verdict.DISAGREES]}): [bold]eve" in text
    assert VERDICT_REASONS.keys() == set(Verdict) - {Verdict.COUNTS}

    run.command(log.Promoted("dora"))
    run.command(log.AdmissionChanged(is_closed=True))
    text = rendered(run.status())
    assert re.search(r"^dora +member +0$", text, re.MULTILINE)
    assert "Admission is closed" in text


@pytest.mark.parametrize(
    ("changes", "is_warned"), [({"format": 14}, True), ({"allow_own_data": True}, False)]
)
def test_own_data_in_a_run_with_a_dataset_is_reported(tmp_path, changes, is_warned):
    rules = PUBLIC_RUN.model_copy(update=changes)
    rules.check_own_data()
    run = EvaluatingRun(tmp_path, rules)
    run.report("dora", 0, 2.0, num_rows=None)
    assert "own_data" not in run.status()["warnings"]
    run.report("fred", 0, 2.0, num_rows=50)
    assert ("dataset: fred." in run.status()["warnings"].get("own_data", "")) == is_warned
    record = async_record(run.coordinator.manifest, run.coordinator.state, run.log.read(), 0, "")
    assert record.warning.endswith("These peers trained on their own data: fred.")
