"""Collects what a model card says about a run's peers. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from decentra.hf.card import PeerResult, TrainingRecord
from decentra.protocol.messages import PeerView, Role


def training_record(peers: Sequence[PeerView], num_rounds: int) -> TrainingRecord:
    """Returns the trainers by name, each with its newest evaluation.

    Args:
        peers: The run's peers, with their counters.
        num_rounds: The round of the exported weights.
    """
    results = [_result_of(peer) for peer in peers if peer.role is Role.TRAINER]
    return TrainingRecord(num_rounds, sorted(results, key=lambda result: result.name))


def _result_of(peer: PeerView) -> PeerResult:
    counters = peer.counters
    if counters.held_out_loss is None:
        return PeerResult(peer.name)
    return PeerResult(
        name=peer.name,
        initial_loss=counters.initial_held_out_loss,
        loss=counters.held_out_loss,
        evaluated_round=counters.held_out_round,
    )
