"""What people see of a run with epochs: coverage, waits, and the rounds that a rollback undoes."""

from dataclasses import replace
from pathlib import Path

import pytest

from decentra.averaging.client import RunStatus
from decentra.averaging.entry_events import EntryReporter
from decentra.cli.requirements import describe_budget
from decentra.config.resolve import resolve
from decentra.config.sections import StopSpec
from decentra.host.invites import Invitees, describe_participants, participant_warnings
from decentra.ids import PeerId
from decentra.models.hf.card import ModelCard, write_card
from decentra.monitoring import history
from decentra.monitoring.evaluation_log import EvaluationLog
from decentra.monitoring.page_data import organiser_details
from decentra.monitoring.report import RunReport
from decentra.monitoring.status import build_status
from decentra.protocol import log
from decentra.protocol.clipping_notices import clipping_notices
from decentra.protocol.exposure import describe_refusal
from decentra.protocol.log_encoding import NumberedEntry
from decentra.protocol.messages import (
    Counters,
    DataSize,
    Diagnostics,
    Goodbye,
    Heartbeat,
    ResumePoint,
)
from decentra.protocol.modes import new_run_state
from decentra.protocol.names import pseudonym
from decentra.runs.coverage import report_coverage, without_experts
from decentra.runs.exporting.training_record import sync_record, with_public_names
from decentra.runs.result import report_result
from decentra.runtime.logs import RepeatFilter
from decentra.storage.evaluations import read_evaluations
from decentra.storage.files import Folder
from tests.support.coordinating import ANNA, DENSE, INITIAL_WEIGHTS, manifest, started, with_shares
from tests.support.digests import fake_digest
from tests.support.recorder import Recorder
from tests.support.rendering import rendered

STOP = StopSpec(epochs=3, rounds=4)
RULES = manifest().model_copy(update={"mode": "sync", "stop": STOP})


class SlicedRun:
    """A run of four rounds, whose trainers have these numbers of rows. The test writes its log."""

    def __init__(self, **rows: int) -> None:
        self.coordinator, _ = started(RULES, *rows)
        self.state = self.coordinator.state
        self.entries: list[NumberedEntry] = []
        self.weights = {0: INITIAL_WEIGHTS}
        self.write(self.state.snapshot())
        for name, num_rows in rows.items():
            self.write(log.Participant(name, data_size=DataSize(num_rows, num_rows)))

    def write(self, entry: log.Entry) -> int:
        number = self.state.number + 1
        self.state.apply(number, entry)
        self.entries.append(NumberedEntry(number, entry, INITIAL_WEIGHTS))
        return number

    def close(self, **kept: float) -> int:
        number = self.state.num_rounds + 1
        weights = self.weights[number] = fake_digest(str(self.state.number))
        senders = [
            log.CommittedDelta(PeerId(name), "p", number, 1, kept=kept[name]) for name in kept
        ]
        update = log.Update(DENSE, weights, 1, weights, tuple(range(len(kept))))
        return self.write(log.Commit(tuple(senders), (update,), number))

    def roll_back(self, number: int) -> int:
        return self.write(log.Rollback(((DENSE, self.weights[number]),), "why", round=number))

    def status(self) -> RunReport:
        self.coordinator.commit(200.0)
        diagnostics = Diagnostics(self.coordinator.waits_for(200.0))
        run = RunStatus(RULES, self.state, self.coordinator.views.complete(), diagnostics)
        return build_status(run, run_dir=Path("my run"))


def test_a_complete_run_raises_no_alarm_and_an_earlier_round_says_what_it_is() -> None:
    run = SlicedRun(anna=300, ben=150, cleo=60)
    assert not run.status()["coverage_warnings"]
    for _ in range(4):
        run.close(anna=0.95, ben=1, cleo=1)
    assert not run.status()["coverage_warnings"]
    assert "anna 95%, ben 100%" in rendered(run.status()).replace("\n", "")
    assert not report_coverage(run.state)["unfinished"]
    assert (
        "round 2 of 4, so it has been trained for 1.5 of 3"
        in report_coverage(run.state, 2)["unfinished"]
    )


def test_the_result_reports_the_real_passes_over_a_repeated_dataset() -> None:
    run = SlicedRun(anna=300, ben=60)  # With batches of 8, an epoch has at least 120 rows.
    for _ in range(2):
        run.close(anna=1, ben=1)
    assert report_result(RULES, run.state, 2)["choice"].endswith("passes is 3 for ben.")


def test_a_name_that_never_came_is_awaited_and_then_reported_as_lacking(tmp_path: Path) -> None:
    run = SlicedRun(anna=10)
    run.write(log.Participant("*ben", "invite"))
    reason = organiser_details(run.status())["reason"]
    assert "*ben (not joined yet)" in reason
    assert "3 min" in reason
    assert reason.endswith("decentra excuse 'my run'")

    run.write(log.Participant("*ben", "invite", is_excused=True))
    run.close(anna=1)
    page = organiser_details(run.status())
    peers = {peer["name"]: (peer["coverage"], peer["absence"]) for peer in page["peers"]}
    assert peers == {"host": (None, ""), "anna": (1, ""), "*ben": (0, "excused")}
    assert "'decentra resume' has all peers repeat their epochs." in page["warning"]
    assert "allow" not in page["warning"]

    training = sync_record(
        report_result(RULES, run.state, 1), report_coverage(run.state)["unfinished"]
    )
    write_card(tmp_path, ModelCard(training=training))
    card = (tmp_path / "README.md").read_text()
    assert "| &#42;ben | - | - | 0% |\n" in card
    assert "after round 1 of 4" in card
    assert "the training of &#42;ben." in card


def test_a_clipped_peer_gets_careful_advice_and_a_revoked_one_none() -> None:
    run = SlicedRun(anna=10, ben=10, cleo=10)
    run.close(anna=1, ben=1, cleo=1)
    run.close(anna=0.2, ben=1, cleo=1)
    (warning,) = run.status()["coverage_warnings"]
    for expected in ("52%", "malicious", "decentra allow 'my run' anna", "--to 1"):
        assert expected in warning
    assert not report_coverage(run.state, 1)["coverage_warnings"]

    run.write(log.Revocation(ANNA, "why"))
    assert run.status()["warnings"].keys() == {"exposure"}
    assert report_coverage(run.state)["coverage"]["anna"] < 0.9


def test_steps_far_beyond_the_bound_are_named_before_the_first_round() -> None:
    run = SlicedRun(anna=5000, ben=300, cleo=200)
    notice, _ = run.status()["coverage_warnings"]
    assert "as if it took 600" in notice
    run.write(log.Allowed("anna"))
    assert not clipping_notices(run.state)


def test_long_slices_are_named_until_the_first_round() -> None:
    assert not SlicedRun(anna=400).status()["coverage_warnings"], "nobody to drift from"
    run = SlicedRun(anna=400, ben=300)
    (advice,) = run.status()["coverage_warnings"]
    assert "up to 100 local steps" in advice
    run.close(anna=1, ben=1)
    assert not run.status()["coverage_warnings"]


def test_a_peer_whose_experts_were_reset_is_not_covered() -> None:
    coordinator, _ = started(
        with_shares(4, 2).model_copy(update={"mode": "sync", "stop": STOP}), "anna", "ben"
    )
    state = coordinator.state
    for name in ("anna", "ben"):
        state.apply(state.number + 1, log.Participant(name))
    report = without_experts(report_coverage(state), state, state.members[ANNA].experts)
    assert report["coverage"] == {"anna": 0, "ben": 1}


def test_history_follows_the_rounds_that_led_to_the_present_weights() -> None:
    run = SlicedRun(anna=10, ben=10)
    run.close(anna=1)
    for _ in range(3):
        run.close(anna=1, ben=1)
    run.roll_back(1)
    run.close(anna=1)
    run.close(anna=1, ben=1)

    assert history.count_rounds(run.entries) == 3
    (record,) = history.rollback_records(run.entries)
    assert str(record).startswith("after round 4 the run was rolled back to round 1")
    assert history.find_rollback_target(run.entries, "ben") == 2


@pytest.mark.parametrize("num_unseen_rounds", [0, 2])
def test_losses_of_undone_rounds_are_forgotten(tmp_path: Path, num_unseen_rounds: int) -> None:
    run = SlicedRun(anna=10)
    evaluations = EvaluationLog(run.coordinator, Folder(tmp_path), Recorder())

    def train(loss: float) -> None:
        run.close(anna=1)
        number = run.state.num_rounds
        weights = run.state.get_round_weights(number)
        counters = Counters(
            held_out_loss=loss,
            held_out_round=number,
            held_out_weights=weights,
            branch=run.state.branch,
        )
        run.coordinator.handle(ANNA, Heartbeat(1, counters), 1.0)
        evaluations.sample()

    for loss in (3.0, 2.0, 1.0):
        train(loss)
    run.roll_back(1)
    for _ in range(num_unseen_rounds):
        run.close(anna=1)
    evaluations.sample()
    assert [item.held_out_loss for item in evaluations.newest()] == [3.0]
    train(2.5)
    assert [item.held_out_loss for item in read_evaluations(Folder(tmp_path))] == [3.0, 2.5]


def test_the_host_says_whom_it_awaits_and_what_does_not_fit() -> None:
    guests = Invitees(("anna", "ben"))
    assert "in 4 rounds" in describe_budget(RULES)
    assert "2 trainers of any name" in describe_participants(
        Invitees(), new_run_state(resolve(RULES))
    )
    assert "3 trainers of any name" in describe_participants(
        Invitees(uses=3), new_run_state(resolve(RULES))
    )
    assert "2 trainers of any name" in describe_participants(
        Invitees(uses=500), new_run_state(resolve(RULES))
    )
    assert "anna, ben, and any other peer" in describe_participants(
        guests, new_run_state(resolve(RULES))
    )
    assert not participant_warnings(guests, RULES, new_run_state(resolve(RULES)))
    assert not describe_participants(guests, new_run_state(resolve(manifest())))

    stop = StopSpec(epochs=1, peers=3)
    for_three = with_shares(8, 4).model_copy(update={"mode": "sync", "stop": stop})
    state = new_run_state(resolve(for_three))
    assert "anna, ben, 1 trainer of any name" in describe_participants(guests, state)
    trust, shares, peers = participant_warnings(replace(guests, is_trusted=True), for_three, state)
    assert "no effect" in trust
    assert "4 shares" in shares
    assert "waits for 3" in peers


def test_the_host_screen_shows_the_first_round_and_the_end_again_after_a_rollback() -> None:
    events = Recorder()
    reporter = EntryReporter(events, num_rounds=4)
    reporter.report(log.Rollback((), "why", round=1), 1)
    assert reporter.num_rounds == 1

    repeats = RepeatFilter()
    for _ in range(2):
        assert repeats(None, "info", {"event": "run-over", "reason": "the budget is used"})


def test_coverage_and_advice_stay_within_a_budget() -> None:
    run = SlicedRun(anna=8, ben=8, cleo=8)
    del run.state.participants["cleo"]
    for _ in range(4):
        run.close(anna=1)
    run.write(log.Resumed(ResumePoint(4)))
    run.close(anna=1, ben=1)
    run.write(log.Participant("cleo", data_size=DataSize(8, 8)))
    for _ in range(3):
        run.close(anna=1, ben=1, cleo=1)

    report = report_coverage(run.state)
    assert report["coverage"] == {"anna": 1, "ben": 0.5, "cleo": 0.75}
    about_ben, about_cleo = report["coverage_warnings"]
    assert "rollback" not in about_ben
    assert "discard rounds 5 to 8" in about_cleo
    assert about_cleo.endswith("--to 4")
    assert "cleo" not in report_coverage(run.state, 4)["coverage"]


def test_no_advice_excuses_the_last_peer_and_a_round_without_peers_says_so() -> None:
    run = SlicedRun(anna=8, ben=8)
    run.write(replace(run.state.participants["ben"], is_excused=True))
    assert "decentra excuse" not in run.status()["waits_for"]
    run.coordinator.handle(ANNA, Goodbye("good night"), 1.0)
    assert "decentra excuse" not in run.status()["waits_for"]
    run.write(log.Revocation(ANNA, "why"))
    assert "all are excused or revoked" in run.status()["waits_for"]


def test_one_clipped_slice_does_not_deepen_the_rollback_for_a_missed_round() -> None:
    run = SlicedRun(anna=8, ben=8)
    for kept in (0.8, 1, 1):
        run.close(anna=1, ben=kept)
    run.close(anna=1)
    (warning,) = run.status()["coverage_warnings"]
    assert warning.endswith("--to 3")
    assert "malicious" not in warning


@pytest.mark.parametrize(("num_before", "advice"), [(0, "resume 'my run'"), (1, "--to 2")])
def test_no_advice_discards_the_rounds_before_a_resume(num_before: int, advice: str) -> None:
    """Ben joins a stopped and resumed run, after `num_before` further rounds."""
    run = SlicedRun(anna=8, ben=8)
    del run.state.participants["ben"]
    for _ in range(2):
        run.close(anna=1)
    run.write(log.Ended("stopped"))
    run.write(log.Resumed(ResumePoint(2)))
    for _ in range(num_before):
        run.close(anna=1)
    run.write(log.Participant("ben", data_size=DataSize(8, 8)))
    for _ in range(2 - num_before):
        assert "--to 0" not in run.status()["warnings"]["coverage"]
        run.close(anna=1, ben=1)
    run.write(log.Ended("finished"))
    (warning,) = run.status()["coverage_warnings"]
    assert warning.endswith(advice)


def test_the_card_of_an_earlier_format_has_only_invited_names() -> None:
    run = SlicedRun(anna=8, mkeller=8)
    run.write(replace(run.state.participants["anna"], invite="invite"))
    run.close(anna=1, mkeller=0.5)
    record = sync_record(report_result(RULES, run.state, 1), "")
    assert with_public_names(record, RULES, run.state) == record

    public = with_public_names(record, RULES.model_copy(update={"format": 13}), run.state)
    name = pseudonym(PeerId("mkeller"))
    assert [row[0] for row in public.table] == ["peer", "anna", name]
    assert name in public.warning
    assert "mkeller" not in repr(public)


def test_a_trainer_that_would_sit_out_rounds_is_refused_among_three() -> None:
    short = DataSize(3, 3)
    assert describe_refusal(SlicedRun(anna=8).state, "ben", short) == ""
    run = SlicedRun(anna=8, ben=3)
    assert "--rounds 3" in describe_refusal(run.state, "cleo", short)
    assert describe_refusal(run.state, "cleo", DataSize(4, 4)) == ""

    run.close(anna=1.0, ben=0.0)
    run.write(log.Participant("cleo", data_size=DataSize(8, 8)))
    assert describe_refusal(run.state, "ben", short) == "", "it has taken part like this"
    assert describe_refusal(run.state, "anna", short), "it has returned with fewer steps"


def test_updates_with_fewer_than_three_peers_are_reported_whatever_the_cause() -> None:
    assert "exposure" not in SlicedRun(anna=8, ben=8).status()["warnings"]
    run = SlicedRun(anna=8, ben=8, cleo=8)
    run.close(anna=1.0, ben=1.0, cleo=0.0)
    assert "had the steps of only anna and ben" in run.status()["warnings"]["exposure"]
    run.close(anna=1.0, ben=1.0, cleo=1.0)
    assert "exposure" not in run.status()["warnings"]
    run.write(replace(run.state.participants["ben"], is_excused=True))
    assert "only anna and cleo" in run.status()["warnings"]["exposure"]
    run.write(log.Revocation(ANNA, "why"))
    assert "only cleo" in run.status()["warnings"]["exposure"]
