"""Which updates count."""

from dataclasses import replace
from typing import Any

import pytest

from decentra.ids import FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.coordination.effects import Write
from decentra.protocol.messages import DeltaId, IncludedDelta
from tests.support.coordinating import (
    ANNA,
    BEN,
    CLEO,
    DENSE,
    DORA,
    HOST,
    INITIAL_WEIGHTS,
    TRUSTED,
    first_limit,
    greet,
    manifest,
    merge,
    report,
    started,
    submit,
)
from tests.support.digests import fake_digest

ANNAS_DELTA = IncludedDelta(ANNA, DeltaId("p", 1, term_id="1"), num_tokens=5)


def test_an_update_is_committed_once_the_host_reports_it() -> None:
    coordinator, _ = started(manifest(), ANNA)
    greet(coordinator, BEN, rights=TRUSTED)
    update = report(coordinator, 1, ANNA, BEN, reducer=BEN, residual=fake_digest("rest"))
    assert coordinator.handle(BEN, update, 0.0) + coordinator.commit(0.0) == []

    senders = tuple(
        log.CommittedDelta(peer, "p", 1, 5, num_credited_tokens=5) for peer in (ANNA, BEN)
    )
    logged = log.Update(
        DENSE,
        update=update.update,
        num_bytes=9,
        weights=update.weights,
        senders=(0, 1),
        tokens=(5,),
        reducer=BEN,
        limit=first_limit(coordinator.manifest),
        residual=update.residual,
    )
    assert submit(coordinator, update) == [Write(log.Commit(senders, (logged,)))]
    assert not submit(coordinator, update), "it is committed only once"


def test_an_update_of_older_weights_does_not_count() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    late = report(coordinator, 2, ANNA)
    assert merge(coordinator, 1, BEN)
    assert not submit(coordinator, late)


def test_only_an_update_of_a_trusted_reducer_counts() -> None:
    coordinator, _ = started(manifest(), ANNA)
    greet(coordinator, BEN, rights=TRUSTED)
    coordinator.command(log.Revocation(BEN, "out"), 0.0)
    for reducer in (ANNA, BEN, PeerId("stranger")):
        assert not submit(coordinator, report(coordinator, 1, ANNA, reducer=reducer))


def test_an_update_counts_only_if_all_its_deltas_do() -> None:
    coordinator, _ = started(manifest(), ANNA, BEN, CLEO, DORA)
    coordinator.command(log.Revocation(DORA, "the organiser revoked it"), 0.0)
    merge(coordinator, 3, ANNA)
    coordinator.command(log.Rollback(((DENSE, INITIAL_WEIGHTS),), "back"), 0.0)

    (valid,) = report(coordinator, 3, CLEO).included
    delta_id = valid.delta_id
    for peer, stale in [
        (ANNA, delta_id),  # was merged already
        (BEN, replace(delta_id, num_rollbacks=0)),
        (BEN, replace(delta_id, term_id="earlier")),
        (DORA, delta_id),  # is revoked
        (HOST, delta_id),  # does not train
        (PeerId("stranger"), delta_id),
    ]:
        included = (valid, IncludedDelta(peer, stale, 5))
        assert not submit(coordinator, report(coordinator, 3, included=included))
    assert merge(coordinator, 3, BEN, CLEO)


@pytest.mark.parametrize(("process", "counts"), [("new", True), ("p", False)])
def test_a_delta_counts_only_from_the_newest_process(process: str, counts: bool) -> None:
    """This also holds after the trainer's stream has ended, as when its laptop sleeps."""
    coordinator, _ = started(manifest())
    for annas_process in ("p", "new"):
        greet(coordinator, ANNA, process=annas_process)
        coordinator.detach(ANNA, annas_process, 0.0)

    delta = replace(ANNAS_DELTA, delta_id=replace(ANNAS_DELTA.delta_id, process=process))
    assert bool(submit(coordinator, report(coordinator, 1, included=(delta,)))) == counts


@pytest.mark.parametrize(
    "changes",
    [
        {"included": ()},
        {"included": (ANNAS_DELTA, ANNAS_DELTA)},
        {"included": (replace(ANNAS_DELTA, num_tokens=-1),)},
        {"included": (replace(ANNAS_DELTA, num_tokens=1 << 50),)},
        {"tokens": (1, 2)},
        {"num_bytes": 0},
        {"fragment": FragmentId("dense/1")},
    ],
)
def test_an_update_with_impossible_figures_does_not_count(changes: dict[str, Any]) -> None:
    coordinator, _ = started(manifest(), ANNA, BEN)
    update = report(coordinator, 1, included=(ANNAS_DELTA,))
    assert not submit(coordinator, replace(update, **changes))
    assert submit(coordinator, update)
