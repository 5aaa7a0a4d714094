"""Peers that keep pace count by their data: once, and within a bound.

Shapes: N elements of a fragment.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch

from decentra.config import Manifest, parse_config
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.outer.clipping import Clipper
from decentra.ids import PeerId
from decentra.peer.reducing.merge import ReceivedDelta, merge_all
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import DeltaHeader
from decentra.storage.files import BlobStore
from tests.unit.compression.helpers import fragment_of
from tests.unit.peer.merging import job_of

BLOCK = 64
MAX_PEERS = 16
FRAGMENT = fragment_of({"up.weight": (MAX_PEERS, BLOCK)})
LR = 1e-3


@dataclass(frozen=True)
class Sent:
    """A delta. Each peer moves a row of its own, so the update shows how much of it counted."""

    row: int
    num_steps: int
    steps_per_epoch: int
    epochs: float = 0.1
    scale: float = 1.0

    @property
    def value(self) -> float:
        return self.scale * LR * math.sqrt(self.num_steps * MAX_PEERS) / 2


LARGE = Sent(0, 10, 100)
MIDDLE = Sent(1, 5, 50)
SMALL = Sent(2, 1, 10)


class Rounds:
    """A reducer, and the little of the log that it needs."""

    def __init__(self, folder: Path, **sections: Any) -> None:
        settings = {
            "name": "m",
            "stop": {"epochs": 3},
            "sft": {"learning_rate": LR},
            "codec": {"name": "fp32"},
            **sections,
            "outer": {"rule": "average", "lr": 2, **sections.get("outer", {})},
        }
        self.manifest = parse_config(Manifest, settings, "test")
        self.blobs = BlobStore(folder)
        self.clipper = Clipper(FRAGMENT, self.manifest.outer.max_weight)
        self.places: dict[PeerId, float] = {}
        self.trainers: set[PeerId] = set()
        self.sequence_number = 0

    def applied(self, *deltas: Sent, is_stopping: bool = False) -> list[float]:
        """Merges a round, and returns the fraction of each delta that the update has."""
        self.sequence_number += 1
        received = {PeerId(f"peer-{delta.row}"): self._encode(delta) for delta in deltas}
        self.trainers.update(received)
        job = replace(
            job_of(self.manifest, FRAGMENT, received),
            trainers=self.trainers,
            clipper=self.clipper,
            places=self.places,
            is_stopping=is_stopping,
        )
        (result,) = merge_all([job], self.blobs)
        for delta in result.report.included:
            self.places[delta.peer] = max(delta.delta_id.epochs, self.places.get(delta.peer, 0.0))
        update_N = decode_packet(result.packet, FRAGMENT).dense()
        return [float(update_N[delta.row * BLOCK]) / (delta.value or 1) for delta in deltas]

    def _encode(self, delta: Sent) -> ReceivedDelta:
        values = torch.zeros(MAX_PEERS, BLOCK)
        values[delta.row] = delta.value
        packet = encode_packet(FRAGMENT, values.flatten(), "fp32")
        header = DeltaHeader(
            FRAGMENT.id,
            DeltaId("p", self.sequence_number, epochs=delta.epochs),
            tokens=(100 * delta.num_steps,),
            num_bytes=len(packet),
            num_steps=delta.num_steps,
            steps_per_epoch=delta.steps_per_epoch,
        )
        return ReceivedDelta(header, packet, arrived_at=0.0)


def test_each_delta_counts_once_whoever_else_is_in_its_round(tmp_path: Path) -> None:
    rounds = Rounds(tmp_path)
    assert rounds.applied(LARGE, MIDDLE, SMALL) == pytest.approx([1, 1, 1])
    for delta in (LARGE, MIDDLE, SMALL):
        assert rounds.applied(replace(delta, epochs=0.2)) == pytest.approx([1])


def test_own_loops_that_keep_pace_without_a_budget_count_once_too(tmp_path: Path) -> None:
    assert Rounds(tmp_path, stop={}).applied(LARGE, SMALL) == pytest.approx([1, 1])


def test_with_a_budget_of_rounds_tokens_count(tmp_path: Path) -> None:
    assert Rounds(tmp_path, stop={"rounds": 9}).applied(LARGE, SMALL) == pytest.approx([1, 0.1])


def test_unrelated_deltas_of_many_peers_count_in_full(tmp_path: Path) -> None:
    deltas = [replace(MIDDLE, row=row) for row in range(8)]
    idle = replace(MIDDLE, row=8, scale=0.0)
    assert Rounds(tmp_path).applied(*deltas, idle) == pytest.approx([1] * 8 + [0])


@pytest.mark.parametrize(("max_weight", "fraction"), [(2, 0.1), (20, 1.0)])
def test_rows_count_up_to_the_organisers_bound(
    tmp_path: Path, max_weight: int, fraction: float
) -> None:
    rounds = Rounds(tmp_path, outer={"max_weight": max_weight})
    giant = Sent(0, 10, 1000, epochs=0.01)
    assert rounds.applied(giant, MIDDLE, SMALL) == pytest.approx([fraction, 1, 1])
    assert rounds.applied(replace(giant, epochs=0.02)) == pytest.approx([fraction])


def test_a_peer_cannot_claim_the_same_rows_again(tmp_path: Path) -> None:
    rounds = Rounds(tmp_path)
    rounds.applied(LARGE, MIDDLE, SMALL)
    for epochs in (0.1, 0.0, 0.1):
        assert rounds.applied(replace(LARGE, epochs=epochs)) == [0]


@pytest.mark.parametrize("num_steps", [1, 10, 1 << 30])
def test_no_claim_of_steps_makes_room_for_a_long_delta(tmp_path: Path, num_steps: int) -> None:
    forged = Sent(3, num_steps, 50, scale=1000)
    *honest, fraction = Rounds(tmp_path).applied(LARGE, MIDDLE, SMALL, forged)
    assert honest == pytest.approx([1, 1, 1])
    assert fraction * forged.value < 2 * LARGE.value


def test_peers_that_know_their_rows_do_not_hold_back_one_that_learns(tmp_path: Path) -> None:
    still = [replace(delta, scale=1e-3) for delta in (MIDDLE, SMALL)]
    assert Rounds(tmp_path).applied(LARGE, *still) == pytest.approx([1, 1, 1])


@pytest.mark.parametrize("budget", [{"epochs": 3}, {"rounds": 9}])
def test_a_late_delta_is_clipped_after_the_others_have_left(
    tmp_path: Path, budget: dict[str, int]
) -> None:
    rounds = Rounds(tmp_path, stop=budget)
    rounds.applied(LARGE, MIDDLE, SMALL)
    rounds.trainers.clear()
    [fraction] = rounds.applied(replace(MIDDLE, row=3, scale=1000), is_stopping=True)
    assert fraction < 0.005
