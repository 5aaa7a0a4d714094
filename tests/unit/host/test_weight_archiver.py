"""Tests a host's earlier weights: the evidence that it collects."""

from __future__ import annotations

from dataclasses import replace

from decentra.host.weight_archiver import Evidence
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.messages import Counters, Role
from decentra.protocol.roster import PeerRecord

DENSE = FragmentId("dense/0")


def evidence_after(
    evidence: Evidence,
    num_rounds: int,
    *,
    claimed_round: int,
    num_resets: int = 0,
    initial_loss: float = 3.0,
) -> Evidence:
    state = log.FragmentState(DENSE, Digest("w"), num_updates=num_rounds, num_resets=num_resets)
    counters = Counters(
        held_out_loss=2.0, held_out_round=claimed_round, initial_held_out_loss=initial_loss
    )
    anna = PeerRecord(PeerId("anna"), "anna", Role.TRAINER, True, counters=counters, contributed=1)
    idle = replace(anna, peer=PeerId("idle"), contributed=0)
    return evidence.updated([state], [anna, idle], revoked=())


def test_a_curve_has_only_rounds_that_exist_and_is_never_rewritten() -> None:
    evidence = Evidence()
    for claimed_round in (3, 2, 3, 99, 5):
        evidence = evidence_after(evidence, 5, claimed_round=claimed_round)
    (anna,) = evidence.contributors.values()
    assert anna.curve == ((3, 2.0), (5, 2.0))
    assert not evidence.updated([], [], revoked={"anna"}).contributors


def test_a_rollback_voids_earlier_losses_and_weights() -> None:
    evidence = evidence_after(Evidence(), 5, claimed_round=4)
    evidence = evidence_after(evidence, 6, claimed_round=5, num_resets=1)
    (anna,) = evidence.contributors.values()
    assert anna.curve == ()
    assert evidence.first_round == 7


def test_a_curve_begins_anew_with_other_rows() -> None:
    evidence = evidence_after(Evidence(), 5, claimed_round=4)
    evidence = evidence_after(evidence, 6, claimed_round=5, initial_loss=4.0)
    (anna,) = evidence.contributors.values()
    assert anna.curve == ((5, 2.0),)
