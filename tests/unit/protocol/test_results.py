"""Which scores count, when a sync run ends, and which round it hands over."""

from dataclasses import replace
from itertools import product

import pytest

from decentra.config import Manifest, StopSpec
from decentra.config.resolve import resolve
from decentra.errors import RejectedPayload
from decentra.ids import PeerId
from decentra.protocol import log, results, serialization
from decentra.protocol.coordination.coordinator import Coordinator, ParticipantCommand
from decentra.protocol.coordination.ending import GRACE_S
from decentra.protocol.evaluation import EarlierSet, PeerEvaluation, TrainingStats
from decentra.protocol.messages import (
    Counters,
    DataSize,
    Goodbye,
    Heartbeat,
    Hello,
    ResumePoint,
    Role,
)
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import RunState
from decentra.runs.exporting.training_record import async_record, with_previous_losses
from decentra.runs.result import (
    describe_result,
    report_chosen_result,
    report_result,
    result_table,
)
from decentra.runs.run_losses import read_losses
from tests.support.coordinating import (
    ANNA,
    BEN,
    DENSE,
    HOST,
    entries_in,
    greet,
    manifest,
    report,
    started,
    submit,
)

SIZE = DataSize(60, 45)


def sync_run(num_rounds: int = 3, epochs: float = 3, **changes: object) -> Manifest:
    stop = StopSpec(epochs=epochs, rounds=num_rounds)
    return manifest(lease_s=1e6).model_copy(update={"mode": "sync", "stop": stop, **changes})


def chosen(*curves: list[float | None], rules: Manifest | None = None) -> int:
    """Each curve has one peer's losses from round 0 to the last."""
    losses = {}
    for index, curve in enumerate(curves):
        losses[f"peer-{index}"] = {n: loss for n, loss in enumerate(curve) if loss is not None}
    return results.choose_result(
        resolve(rules or sync_run()).slices, losses, range(len(curves[0]))
    ).round


# ---------------------------------------------------------------- the choice

OVERFITS = [2.4, 2.1, 2.2, 2.35]
GAINS_EARLY = [2.0, 1.45, 1.4, 1.35]
GAINS_LATE = [2.0, 1.9, 1.8, 1.0]


@pytest.mark.parametrize(
    ("epochs", "num_rounds", "expected"),
    [(3, 80, [0, 27, 53, 80]), (1, 6, [0, 2, 4, 6]), (3, 1, [0, 1]), (40, 20, range(0, 21, 2))],
)
def test_the_first_and_the_last_round_and_a_few_between_are_validated(
    epochs: float, num_rounds: int, expected: list[int]
) -> None:
    rules = sync_run(num_rounds, epochs)
    assert [
        n for n in range(num_rounds + 1) if results.is_validated(resolve(rules).slices, n)
    ] == list(expected)


def test_the_best_earlier_round_wins_if_most_peers_overfit() -> None:
    assert chosen(OVERFITS, OVERFITS, GAINS_EARLY) == 1
    assert chosen(OVERFITS) == 1


@pytest.mark.parametrize(
    "curves",
    [
        pytest.param([[4.0, 0.29, 0.67, 0.21]] * 3, id="the loss rises in mid-run, and falls"),
        pytest.param([[4.0, 0.2, 0.15, 0.25]] * 3, id="noise"),
        pytest.param([OVERFITS, GAINS_EARLY], id="one peer alone"),
        pytest.param([OVERFITS, OVERFITS, GAINS_LATE], id="a majority would take a peer's gain"),
        pytest.param(
            [[4.0, 0.3, 0.43, 0.43]] * 2 + [[4.0, 1.2, 0.6, 0.3]],
            id="a peer would keep the format of its labels, and lose its topics",
        ),
        pytest.param([OVERFITS, GAINS_EARLY, [None] * 4], id="the peers with losses are split"),
        pytest.param([[None] * 4] * 2, id="no peer holds anything out"),
        pytest.param([OVERFITS, [2.4, 2.1, None, None]], id="half of the last scores are missing"),
        pytest.param([OVERFITS, OVERFITS, [2.0, None, None, 2.0]], id="scores are missing"),
    ],
)
def test_the_last_round_wins_otherwise(curves: list[list[float | None]]) -> None:
    assert chosen(*curves) == 3


def test_a_peer_without_held_out_rows_abstains() -> None:
    assert chosen(OVERFITS, OVERFITS, [None] * 4) == 1
    assert chosen(OVERFITS, [None] * 4, [None] * 4) == 1


def test_a_peer_that_has_left_keeps_the_gain_that_it_has_reported() -> None:
    assert chosen(OVERFITS, OVERFITS, [2.0, None, None, None]) == 1
    assert chosen(OVERFITS, OVERFITS, [2.0, 1.9, 1.0, None]) == 2


def test_the_result_contains_training_of_a_latecomer_that_abstains() -> None:
    losses = {"anna": dict(enumerate(OVERFITS)), "ben": {}}
    assert (
        results.choose_result(resolve(sync_run()).slices, losses, range(4), {"ben": 2}).round == 2
    )
    assert results.choose_result(
        resolve(sync_run()).slices, losses, range(4), {"ben": 3}
    ) == log.Result(3, "round 2 is better for most peers, but contains no training of ben")


def test_a_peer_whose_loss_hardly_moves_does_not_force_the_last_round() -> None:
    assert chosen(OVERFITS, OVERFITS, [2.0, 2.0, 2.0, 1.999]) == 1


def test_the_reason_names_a_peer_whose_missing_score_rules_a_round_out() -> None:
    overfits = dict(enumerate(OVERFITS))
    losses = {"anna": overfits, "ben": overfits, "cleo": {0: 2.0, 3: 1.0}}
    result = results.choose_result(resolve(sync_run()).slices, losses, range(4))
    assert result == log.Result(
        3, "round 2 is better for most peers, but was not validated by cleo"
    )


def test_rows_that_are_learnt_by_heart_get_the_last_round() -> None:
    assert chosen(OVERFITS, OVERFITS, rules=sync_run(memorise=True)) == 3


@pytest.mark.slow
def test_whatever_one_peer_claims_the_others_keep_most_of_their_gains() -> None:
    curves = [[2.0, *later] for later in product([1.0, 1.2, 1.9, 2.5], repeat=2)]
    lies = [list(curve) for curve in product([None, -1e12, 0.0, 1e12], repeat=3)]
    for first, second, lie in product(curves, curves, lies):
        if chosen(first, second, lie) == 2:
            continue
        assert first[1] < first[2] or second[1] < second[2]
        for initial, early, last in (first, second):
            assert early <= last or initial - early >= 0.75 * (initial - last)


def test_the_scale_of_a_peers_losses_does_not_matter() -> None:
    for factor in (1e-3, 1e3):
        scaled = [factor * loss for loss in OVERFITS]
        assert chosen(scaled, OVERFITS, GAINS_EARLY) == 1
        assert chosen(scaled, GAINS_EARLY, GAINS_EARLY) == 3


@pytest.mark.parametrize(
    ("new", "old", "expected"),
    [
        pytest.param([2.0, 0.5, 0.3, 0.1], [0.1, 0.6, 1.2, 2.0], 3, id="a trade-off"),
        pytest.param([2.0, 0.5, 0.12, 0.1], [0.1, 0.3, 0.4, 2.0], 2, id="only forgetting is left"),
        pytest.param([2.0, 0.5, 0.15, 0.1], [0.1, 0.1, 0.1, 0.12], 3, id="noise in a small loss"),
        pytest.param(OVERFITS, [1.0, 1.0, 1.0, 1.0], 1, id="the earlier rows are indifferent"),
        pytest.param([2.4, 1.0, 2.3, 2.3], [1.0, 1.2, 1.0, 1.0], 3, id="no pooling"),
        pytest.param([], [0.1, 0.6, 1.2, 2.0], 3, id="only earlier rows"),
    ],
)
def test_an_earlier_round_must_be_better_on_one_set_and_worse_on_none(
    new: list[float], old: list[float], expected: int
) -> None:
    earlier = {"anna": {"v1": dict(enumerate(old))}}
    result = results.choose_result(
        resolve(sync_run()).slices, {"anna": dict(enumerate(new))}, range(4), None, earlier
    )
    assert result.round == expected


# ---------------------------------------------------------------- the log


def score(
    coordinator: Coordinator, peer: PeerId, loss: float | None, now: float = 0.0, **changes: object
) -> list[log.Entry]:
    """Lets a trainer report the loss of the newest round."""
    number = len(coordinator.state.closed_rounds)
    weights = coordinator.state.get_round_weights(number)
    counters = Counters(held_out_loss=loss, held_out_round=number, held_out_weights=weights)
    if number == 0:
        counters = replace(counters, initial_held_out_loss=loss)
    heartbeat = Heartbeat(1, replace(counters, **changes), data_size=SIZE)
    effects = coordinator.handle(peer, heartbeat, now) + coordinator.commit(now)
    return [entry for entry in entries_in(effects) if isinstance(entry, log.Score)]


def close_round(coordinator: Coordinator) -> None:
    state = coordinator.state
    number = len(state.closed_rounds)
    update = report(coordinator, state.num_commits + 1, ANNA, BEN)
    place = {"round": number + 1, "start": state.get_round_weights(number)}
    included = [replace(each, delta_id=replace(each.delta_id, **place)) for each in update.included]
    submit(coordinator, replace(update, included=tuple(included)))
    assert len(state.closed_rounds) == number + 1
    is_over_at(coordinator, 0.0)


def is_over_at(coordinator: Coordinator, now: float) -> bool:
    coordinator.handle(HOST, Heartbeat(coordinator.state.number, Counters()), now)
    coordinator.tick(now)
    coordinator.commit(now)
    return coordinator.state.is_over


def trained(curve: list[float], rules: Manifest | None = None) -> Coordinator:
    """Both peers report these losses from round 0 on, and close the round after each."""
    coordinator, _ = started(rules or sync_run(), ANNA, BEN)
    for loss in curve:
        for peer in (ANNA, BEN):
            score(coordinator, peer, loss)
        close_round(coordinator)
    return coordinator


def test_a_run_ends_with_its_result_when_the_last_scores_are_in() -> None:
    coordinator = trained(OVERFITS[:-1])
    score(coordinator, ANNA, OVERFITS[-1])
    assert not is_over_at(coordinator, 1.0)
    assert "ben" in coordinator.waits_for(1.0)
    assert "anna" not in coordinator.waits_for(1.0)

    score(coordinator, BEN, OVERFITS[-1])
    state = coordinator.state
    assert state.result.round == 1
    text = describe_result(report_chosen_result(sync_run(), state))
    assert "The result is round 1 of 3" in text
    assert "2.400  2.100" in text
    assert "has not improved" not in text

    copy = new_run_state(state.rules)
    copy.apply(state.number, state.snapshot())
    assert (copy.scores, copy.result) == (state.scores, state.result)


def test_the_headline_has_the_scores_of_the_log_whatever_the_records_say() -> None:
    coordinator = trained(OVERFITS[:-1])
    records = [PeerEvaluation(peer, str(peer), 0.0, 3, held_out_loss=9.0) for peer in (ANNA, BEN)]

    def shown() -> list[tuple[int, float | None]]:
        current = read_losses(sync_run(), coordinator.state).current(records)
        return [(item.round, item.held_out_loss) for item in current]

    assert shown() == [(2, OVERFITS[2])] * 2
    score(coordinator, ANNA, OVERFITS[3])
    assert shown() == [(3, OVERFITS[3]), (2, OVERFITS[2])]
    score(coordinator, BEN, OVERFITS[3])
    assert shown() == [(1, OVERFITS[1])] * 2, "round 1 is the result"
    assert not read_losses(sync_run(), trained(OVERFITS[:1]).state).current(records), (
        "round 0 is no news"
    )


def test_a_last_round_without_a_finite_loss_is_not_the_result() -> None:
    coordinator = trained([2.4, 1.9, 2.0])
    for peer in (ANNA, BEN):
        score(coordinator, peer, None)
    assert coordinator.state.result.round == 1


@pytest.mark.parametrize("how", ["done", "gone"])
def test_a_missing_last_score_ends_the_run_with_its_last_round(how: str) -> None:
    coordinator = trained(OVERFITS[:-1])
    score(coordinator, ANNA, OVERFITS[-1])
    if how == "done":
        coordinator.handle(BEN, Heartbeat(1, Counters(), is_done=True), 1.0)
    if how == "gone":
        coordinator.handle(BEN, Goodbye("Ctrl-C"), 1.0)
    assert is_over_at(coordinator, 1.0)
    assert coordinator.state.result.round == 3
    assert "ben" in coordinator.state.result.reason
    assert not score(coordinator, BEN, OVERFITS[-1]), "the choice is made once"


@pytest.mark.parametrize("first", ["works", "blip", "silent", "leaves", "excuse", "stop"])
@pytest.mark.parametrize("second", ["works", "blip", "silent", "leaves", "excuse", "stop"])
def test_only_silence_a_goodbye_or_an_order_ends_the_wait_for_a_score(
    first: str, second: str
) -> None:
    coordinator = trained(OVERFITS[:-1])
    score(coordinator, ANNA, OVERFITS[-1])
    pause_s = {"works": 3600.0, "blip": GRACE_S - 1, "silent": GRACE_S}
    orders = {"excuse": ParticipantCommand(excused=(BEN,)), "stop": log.Stopping("enough")}
    now = 0.0
    for event in (first, second):
        coordinator.handle(BEN, Heartbeat(1, Counters()), now)
        if event in ("blip", "silent"):
            coordinator.membership.mark_absent(BEN, "its lease has run out")
        now += pause_s.get(event, 1.0)
        if event == "works":
            coordinator.handle(BEN, Heartbeat(1, Counters()), now)
        if event == "leaves":
            coordinator.handle(BEN, Goodbye("Ctrl-C"), now)
        if event in orders:
            coordinator.command(orders[event], now)
        if event not in ("works", "blip"):
            assert is_over_at(coordinator, now)
            return
        assert not is_over_at(coordinator, now)
        assert "last evaluations of ben" in coordinator.waits_for(now)
    score(coordinator, BEN, OVERFITS[-1], now)
    assert coordinator.state.result.round == 1


def test_a_host_that_restarts_still_waits_for_the_last_scores() -> None:
    before = trained(OVERFITS[:-1]).state
    coordinator = Coordinator(before.rules, 0.0)
    coordinator.load(before)
    coordinator.begin_term(before.term, before.certificate, HOST, 0.0)
    coordinator.handle(HOST, Hello(HOST, "again", Role.STORAGE, "host"), 0.0)
    assert not is_over_at(coordinator, GRACE_S - 1)
    assert is_over_at(coordinator, GRACE_S)


def test_the_log_takes_one_score_of_each_validated_round() -> None:
    coordinator = trained([2.0], sync_run(num_rounds=6))
    assert not score(coordinator, ANNA, 1.0), "round 1 is not validated"
    close_round(coordinator)
    assert not score(coordinator, ANNA, 1.0, held_out_round=4)
    assert score(coordinator, ANNA, 1.0)
    assert not score(coordinator, ANNA, 0.5)


def test_a_stopped_run_validates_the_round_that_it_has_reached() -> None:
    coordinator = trained([2.0], sync_run(num_rounds=6))
    coordinator.command(log.Stopping("enough"), 0.0)
    assert score(coordinator, ANNA, 2.0)
    assert score(coordinator, BEN, 1.0)
    warning = report_chosen_result(sync_run(), coordinator.state)["warning"]
    assert "has not improved on the held-out rows of anna." in warning


def test_scores_of_rounds_that_were_taken_back_do_not_count() -> None:
    coordinator = trained([2.0])
    state = coordinator.state
    abandoned = state.get_round_weights(1)
    score(coordinator, ANNA, 1.0)
    initial = ((DENSE, state.rules.weights.initial[DENSE]),)
    coordinator.command(log.Rollback(initial, "back", round=0), 0.0)
    close_round(coordinator)
    assert not score(coordinator, ANNA, 1.0, held_out_weights=abandoned)
    assert [peer["loss"] for peer in report_result(sync_run(), state, 1)["peers"]] == [None, None]
    assert score(coordinator, ANNA, 1.5)


def test_a_peer_that_comes_back_with_other_rows_has_no_scores() -> None:
    coordinator = trained([2.0, 1.0])
    greet(coordinator, ANNA)
    coordinator.handle(ANNA, Heartbeat(1, Counters(), data_size=DataSize(90, 66)), 0.0)
    assert coordinator.state.scores.keys() == {"ben"}


def test_a_peer_that_comes_back_with_another_initial_loss_begins_its_scores_anew() -> None:
    coordinator = trained([2.0, 1.0])
    for initial_loss, expected in ((2.001, {0, 1, 2}), (2.3, {0})):
        greet(coordinator, ANNA)
        score(coordinator, ANNA, 1.0, initial_held_out_loss=initial_loss)
        assert coordinator.state.scores["anna"].keys() == expected
    assert [each.round for each in score(coordinator, ANNA, 1.0, initial_held_out_loss=9.0)] == [2]


def test_a_resumed_run_chooses_among_the_rounds_of_its_new_budget() -> None:
    coordinator = trained(OVERFITS[:-1])
    for peer in (ANNA, BEN):
        score(coordinator, peer, OVERFITS[-1])
    coordinator.command(log.Resumed(ResumePoint(num_rounds=3)), 0.0)
    assert coordinator.state.result is None
    for loss in (2.35, 2.35, 2.35):
        close_round(coordinator)
        for peer in (ANNA, BEN):
            score(coordinator, peer, loss)
    assert coordinator.state.result.round == 6


# ---------------------------------------------------------------- versions


def with_set(loss: float | None, initial_loss: float | None = None) -> TrainingStats:
    return TrainingStats(earlier_sets=(EarlierSet("v1", loss, initial_loss),))


def resumed(rules: Manifest | None = None) -> Coordinator:
    coordinator = trained([2.0, 1.8, 1.6], rules)
    for peer in (ANNA, BEN):
        score(coordinator, peer, 1.5)
    coordinator.command(log.Resumed(ResumePoint(num_rounds=3)), 0.0)
    return coordinator


def losses_shown(state: RunState, number: int) -> dict[str, list[str]]:
    return {row[0]: row[1:3] for row in result_table(report_result(sync_run(), state, number))[1:]}


@pytest.mark.parametrize("initial_loss", [3.0, None])
def test_new_data_after_a_resume_keeps_the_first_results(initial_loss: float | None) -> None:
    coordinator = resumed()
    greet(coordinator, ANNA)
    stats = with_set(1.5, initial_loss and 2.0)
    score(coordinator, ANNA, 2.8, initial_held_out_loss=initial_loss, stats=stats)
    assert not score(coordinator, ANNA, 2.7), "a peer cannot replace its scores again"
    for loss in (2.0, 1.5, 1.0):
        close_round(coordinator)
        score(coordinator, ANNA, loss, stats=with_set(1.9))
    coordinator.command(ParticipantCommand(excused=(BEN,)), 0.0)
    assert is_over_at(coordinator, 0.0)

    state = new_run_state(coordinator.state.rules)
    snapshot = serialization.to_bytes(coordinator.state.snapshot())
    state.apply(coordinator.state.number, serialization.from_bytes(log.Snapshot, snapshot))
    assert losses_shown(state, 6) == {
        "anna": ["3.000" if initial_loss else "2.800", "1.000"],
        "anna/v1": ["2.000" if initial_loss else "1.500", "1.900"],
        "anna (round 3)": ["2.000", "1.500"],
        "ben": ["2.000", "-"],
        "ben (round 3)": ["2.000", "1.500"],
    }
    assert losses_shown(state, 2) == {name: ["2.000", "1.600"] for name in ("anna", "ben")}
    warning = report_chosen_result(sync_run(), state)["warning"]
    assert "worse on the earlier rows of anna/v1 (loss 1.500 to 1.900 since round 3)" in warning

    state.apply(state.number + 1, log.Rollback((), "back", round=1))
    assert [list(series) for series in state.replaced_scores["anna"]] == [[0, 1]]


def test_a_run_of_an_earlier_format_writes_no_new_fields() -> None:
    coordinator = resumed(sync_run(format=13))
    greet(coordinator, ANNA)
    entries = score(coordinator, ANNA, 2.8, initial_held_out_loss=3.0, stats=with_set(1.5, 2.0))
    assert entries
    for value in (*entries, coordinator.state.snapshot(), Counters()):
        text = serialization.to_bytes(value).decode()
        assert not any(key in text for key in ("earlier_losses", "earlier_sets", "replaced_scores"))


def test_the_hosts_records_keep_the_first_results_where_the_log_does_not() -> None:
    earlier = sync_run(format=13)
    state = resumed(earlier).state
    records = [
        PeerEvaluation(ANNA, "anna", 0.0, number, loss, initial, TrainingStats(num_rows))
        for number, loss, initial, num_rows in [(1, 1.8, 2, 60), (2, 1.6, 2, 60), (3, 2.8, 3, 90)]
    ]
    first = ("anna (round 2)", "2.000", "1.600")
    assert [row[:3] for row in async_record(earlier, state, records, 3, "").table[1:]] == [
        ("anna", "3.000", "2.800"),
        first,
    ]
    table = result_table(
        with_previous_losses(report_result(earlier, state, 3), earlier, state, records)
    )
    assert first in [tuple(row[:3]) for row in table]


def test_a_set_name_with_markup_is_rejected() -> None:
    sent = serialization.to_bytes(with_set(1.0)).replace(b"v1", b"<b>")
    with pytest.raises(RejectedPayload):
        serialization.from_bytes(TrainingStats, sent)
