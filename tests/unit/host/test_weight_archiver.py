"""Tests a host's earlier weights: the evidence that it collects."""

from __future__ import annotations

from dataclasses import replace

from decentra.host.weight_archiver import Evidence
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.best_weights import Contributor
from decentra.protocol.evaluation import PeerEvaluation
from decentra.protocol.messages import Role
from decentra.protocol.roster import PeerRecord

DENSE = FragmentId("dense/0")
ANNA = PeerId("anna")


def evidence_after(evidence: Evidence, num_rounds: int, num_resets: int = 0) -> Evidence:
    state = log.FragmentState(DENSE, Digest("w"), num_updates=num_rounds, num_resets=num_resets)
    anna = PeerRecord(ANNA, "anna", Role.TRAINER, True, contributed=1)
    idle = replace(anna, peer=PeerId("idle"), contributed=0)
    return evidence.updated([state], [anna, idle], revoked=())


def evaluation(round_number: int, initial_loss: float = 3.0) -> PeerEvaluation:
    return PeerEvaluation(ANNA, "anna", 0.0, round_number, 2.0, initial_loss)


def test_a_curve_is_never_rewritten() -> None:
    evidence = evidence_after(evidence_after(Evidence(), 1), 5)
    evaluations = [evaluation(claimed_round) for claimed_round in (3, 2, 3, 5)]
    assert evidence.contributors(evaluations) == [Contributor(1, ((3, 2.0), (5, 2.0)))]
    assert not evidence.updated([], [], revoked={ANNA}).contributors(evaluations)


def test_a_rollback_voids_earlier_losses_and_weights() -> None:
    evidence = evidence_after(evidence_after(Evidence(), 5), 6, num_resets=1)
    (anna,) = evidence.contributors([evaluation(4), evaluation(6)])
    assert anna.curve == ()
    assert evidence.first_round == 7


def test_a_curve_begins_anew_with_other_rows() -> None:
    evaluations = [evaluation(4), evaluation(5, initial_loss=4.0)]
    (anna,) = evidence_after(Evidence(), 6).contributors(evaluations)
    assert anna.curve == ((5, 2.0),)
