"""A delta that would spoil the model costs its sender a round, and costs the others nothing."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from decentra.config import Manifest, parse_config
from decentra.deltas.compression.packet import encode_packet
from decentra.ids import FragmentId, PeerId
from decentra.peer.reducing.async_inboxes import AsyncInboxes, DeltaInbox
from decentra.peer.reducing.merge import MergeResult, ReceivedDelta, merge_all
from decentra.peer.view import RunView
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import SignedLog
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.effects import Effect
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.validation import MAX_LAST_DELTAS
from decentra.storage.files import BlobStore
from tests.unit.deltas.compression.helpers import large_fragment, vector
from tests.unit.peer.merging import job_of
from tests.unit.protocol.coordinating import (
    ANNA,
    BEN,
    CLEO,
    DENSE,
    HOST,
    entries_in,
    greet,
    manifest,
    merge,
    report,
    started,
    submit,
)

FRAGMENT = large_fragment()
OTHER = FragmentId("dense/1")
SIGNS_N = vector(FRAGMENT.num_elements, 1).sign()


def received(packet: bytes, now: float = 0.0) -> ReceivedDelta:
    return ReceivedDelta(
        DeltaHeader(FRAGMENT.id, DeltaId("p", 1), (100,), len(packet)), packet, now
    )


def merged(folder: Path, codec: str, annas: bytes, bens: bytes) -> MergeResult:
    rules = parse_config(Manifest, {"name": "m", "codec": {"name": codec}}, "test")
    job = job_of(rules, FRAGMENT, {ANNA: received(annas), BEN: received(bens)})
    (result,) = merge_all([job], BlobStore(folder))
    return result


@pytest.mark.parametrize("codec", ["fp32", "int2", "topk256"])
def test_a_damaged_delta_or_one_with_huge_values_is_left_out(tmp_path: Path, codec: str) -> None:
    honest = encode_packet(FRAGMENT, SIGNS_N * 1e-3, codec)
    for forged in (b"junk", encode_packet(FRAGMENT, SIGNS_N * 3.4e38, codec)):
        result = merged(tmp_path, codec, honest, forged)
        assert [delta.peer for delta in result.report.included] == [ANNA]
        assert result.damaged == [BEN]


def test_damaged_deltas_alone_give_no_update(tmp_path: Path) -> None:
    assert merged(tmp_path, "fp32", b"junk", b"junk") == MergeResult([ANNA, BEN])


def test_a_sender_causes_one_round_in_each_interval() -> None:
    inbox = DeltaInbox(manifest(min_interval_s=10), start=1)
    num_rounds = 0
    for now in range(95):
        inbox.add(ANNA, received(b"packet", now))
        num_rounds += bool(inbox.select([ANNA], now))
    assert num_rounds == 10 + MAX_LAST_DELTAS


def test_a_minority_gets_no_round_because_the_others_are_ahead() -> None:
    trainers = [ANNA, BEN, CLEO]
    inbox = DeltaInbox(manifest(straggler_timeout_s=60), start=1)
    inbox.add(ANNA, received(b"packet", now=1))
    assert inbox.due_at(trainers, ahead=[BEN, CLEO]) == 61
    inbox.add(BEN, received(b"packet", now=2))
    assert inbox.due_at(trainers, ahead=[CLEO]) <= 2 < inbox.due_at(trainers)


def trainers_ahead(coordinator: Coordinator, effects: list[Effect]) -> set[PeerId]:
    """Returns who is ahead at a reducer of `DENSE` that has been offered anna's first delta."""
    rules = coordinator.state.manifest
    view = RunView(HOST, SignedLog(rules, TrustChain(rules.run_id(), bytes(32))))
    view.signed_log.state = coordinator.state
    inboxes = AsyncInboxes(view)
    inboxes.follow(entries_in(effects), now=0)
    inboxes.of(DENSE).add(ANNA, received(b"packet"))
    return inboxes.trainers_ahead(DENSE)


@pytest.mark.parametrize(("has_overlap", "expected"), [(False, {BEN}), (True, set())])
def test_a_trainer_is_ahead_if_its_delta_of_this_round_is_merged_already(
    has_overlap: bool, expected: set[PeerId]
) -> None:
    coordinator, effects = started(manifest((DENSE, OTHER), overlap=has_overlap), ANNA, BEN)
    effects += merge(coordinator, 1, BEN)
    effects += merge(coordinator, 1, ANNA, BEN, fragment=OTHER)
    assert trainers_ahead(coordinator, effects) == expected


def test_an_old_id_does_not_put_the_others_ahead_for_good() -> None:
    coordinator, effects = started(manifest((DENSE, OTHER), overlap=False), ANNA, BEN)
    effects += merge(coordinator, 1, BEN)
    effects += merge(coordinator, 1, ANNA, BEN, fragment=OTHER)
    effects += merge(coordinator, 2, BEN)
    assert not trainers_ahead(coordinator, effects)


def test_a_restarted_trainer_is_not_ahead() -> None:
    rules = manifest((DENSE, OTHER), overlap=False)
    coordinator, effects = started(rules, ANNA, BEN)
    effects += merge(coordinator, 1, BEN)
    later_s = 3 * rules.rounds.heartbeat_s  # until then, a second process would be refused
    effects += greet(coordinator, BEN, later_s, process="second")
    update = report(coordinator, 1, ANNA, BEN, fragment=OTHER)
    annas, bens = update.included
    bens = replace(bens, delta_id=replace(bens.delta_id, process="second"))
    effects += submit(coordinator, replace(update, included=(annas, bens)), later_s)
    assert coordinator.state.newest_delta(BEN, OTHER).process == "second"
    assert not trainers_ahead(coordinator, effects)
