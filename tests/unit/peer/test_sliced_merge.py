"""A round of slices adds up its deltas within bounds, and reports how much of each counts.

Shapes: N elements of a fragment.
"""

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from decentra.config import Manifest, parse_config
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.outer.inputs import Trainers
from decentra.ids import PeerId
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta, merge_all
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import DeltaHeader
from decentra.storage.files import BlobStore
from tests.support.merging import job_of, only_round
from tests.unit.deltas.compression.helpers import fragment_of

BLOCK = 64
MAX_PEERS = 16
FRAGMENT = fragment_of({"up.weight": (MAX_PEERS, BLOCK)})
LR = 1e-3


def delta_of(row: int, num_steps: int = 5) -> torch.Tensor:
    """Each peer moves a row of its own, so the update shows how much of it counted."""
    values = torch.zeros(MAX_PEERS, BLOCK)
    values[row] = LR * math.sqrt(num_steps * MAX_PEERS) / 2
    return values.flatten()


def job_with(deltas: list[torch.Tensor], **stop: int) -> MergeJob:
    settings = {
        "name": "m",
        "mode": "sync" if "epochs" in stop else "async",
        "stop": stop,
        "sft": {"learning_rate": LR},
        "codec": {"name": "fp32"},
        "outer": {"optimizer": "adaptive_sum" if "epochs" in stop else "mean", "lr": 2},
    }
    received = {}
    for index, delta_N in enumerate(deltas):
        packet = encode_packet(FRAGMENT, delta_N, "fp32")
        header = DeltaHeader(FRAGMENT.id, DeltaId("p", 1), (100,), len(packet), num_steps=5)
        received[PeerId(str(index))] = ReceivedDelta(header, packet, arrived_at=0.0)
    return job_of(parse_config(Manifest, settings, "test"), FRAGMENT, received)


def merge(
    folder: Path, deltas: list[torch.Tensor], steps: list[int], allowed: str = ""
) -> tuple[torch.Tensor, list[float]]:
    """Returns the update, and what is reported to count of each delta."""
    job = job_with(deltas, epochs=3)
    steps_by_peer = dict(zip(job.deltas, steps, strict=True))
    info = only_round(steps_by_peer, trainers=Trainers(allowed={allowed}))
    (result,) = merge_all([replace(job, info=info)], BlobStore(folder))
    update_N = decode_packet(result.packet, FRAGMENT).dense()
    return update_N, [delta.kept for delta in result.report.included]


@pytest.mark.parametrize("steps", [[10, 5, 1], [5] * 8, [1, 1, 900, 900], [0, 0, 3], [1, 5000]])
def test_unrelated_deltas_count_in_full(tmp_path: Path, steps: list[int]) -> None:
    deltas = [delta_of(row, num_steps) for row, num_steps in enumerate(steps)]
    update_N, kept = merge(tmp_path, deltas, steps)
    assert torch.allclose(update_N, sum(deltas))
    assert kept == [1] * len(steps)


def test_what_is_cut_off_is_reported_and_the_organiser_can_allow_it(tmp_path: Path) -> None:
    deltas = [delta_of(0, 500), delta_of(1), delta_of(2)]
    update_N, (large, *others) = merge(tmp_path, deltas, [10, 5, 5])
    assert large < 0.9
    assert others == [1, 1]
    assert torch.allclose(update_N, large * deltas[0] + deltas[1] + deltas[2])
    assert merge(tmp_path, deltas, [500, 5, 5], allowed="0")[1] == [1, 1, 1]


def test_a_sole_owner_has_only_the_limit(tmp_path: Path) -> None:
    assert merge(tmp_path, [5 * delta_of(0)], [5])[1] == [1]
    update_N, (kept,) = merge(tmp_path, [1000 * delta_of(0)], [5])
    assert kept < 0.02
    assert torch.allclose(update_N, kept * 1000 * delta_of(0))


def test_peers_that_know_their_rows_do_not_hold_back_one_that_learns(tmp_path: Path) -> None:
    deltas = [delta_of(0, 10), 1e-3 * delta_of(1), 1e-3 * delta_of(2)]
    assert merge(tmp_path, deltas, [10, 5, 1])[1] == [1, 1, 1]


def test_a_peer_with_most_steps_is_scaled_down_only_while_it_opposes_the_others(
    tmp_path: Path,
) -> None:
    small = [delta_of(0), delta_of(1)]
    opposing_N = delta_of(2, 40) - sum(small)
    _, (*others, kept) = merge(tmp_path, [*small, opposing_N], [5, 5, 50])
    assert others == [1, 1]
    assert kept * opposing_N.norm() == pytest.approx(small[0].norm())
    assert merge(tmp_path, [*small, delta_of(2, 40) + sum(small)], [5, 5, 50])[1] == [1, 1, 1]
    assert merge(tmp_path, [*small, opposing_N], [5, 5, 50], allowed="2")[1] == [1, 1, 1]
    assert merge(tmp_path, [*small, opposing_N], [15, 35, 50])[1] == [1, 1, 1]
    assert merge(tmp_path, [*small, opposing_N], [20, 20, 42])[1][2] > 0.9


@pytest.mark.parametrize("num_honest", [1, 2, 3])
def test_a_delta_without_steps_is_bounded_by_the_others(tmp_path: Path, num_honest: int) -> None:
    honest = [delta_of(row, 1) for row in range(num_honest)]
    _, (*others, kept) = merge(tmp_path, [*honest, 1000 * delta_of(9, 1)], [1] * num_honest + [0])
    assert others == [1] * num_honest
    assert 1000 * kept <= 2.01


@pytest.mark.parametrize("scale", [0, 1e-6, -1e-6])
def test_a_delta_without_steps_bounds_no_other(tmp_path: Path, scale: float) -> None:
    deltas = [20 * delta_of(0, 1), 7 * delta_of(1, 1), scale * delta_of(0)]
    assert merge(tmp_path, deltas, [5, 5, 0])[1][:2] == [1, 1]


def test_a_damaged_delta_counts_as_nothing_and_holds_up_no_round(tmp_path: Path) -> None:
    update_N, kept = merge(tmp_path, [delta_of(0), 1e30 * delta_of(1)], [5, 5])
    assert kept == [1, 0]
    assert torch.equal(update_N, delta_of(0))


def test_without_slices_a_late_delta_is_clipped_after_the_others_have_left(tmp_path: Path) -> None:
    first = job_with([delta_of(row) for row in range(4)], rounds=9)
    late = replace(job_with([1000 * delta_of(0)], rounds=9), aggregator=first.aggregator)
    _, result = merge_all([first, late], BlobStore(tmp_path))
    assert decode_packet(result.packet, FRAGMENT).dense().norm() < 5 * delta_of(0).norm()


def test_fragments_that_are_merged_at_once_keep_their_bits(tmp_path: Path) -> None:
    def merge_with(num_threads: int) -> list[bytes]:
        generator = torch.Generator().manual_seed(0)
        deltas = LR * torch.randn(8, 3, FRAGMENT.num_elements, generator=generator)
        jobs = [job_with(list(each), rounds=9) for each in deltas]
        blobs = BlobStore(tmp_path / str(num_threads))
        results = merge_all(jobs, blobs, num_threads)
        return [blobs.read(result.report.update) for result in results]

    assert merge_with(4) == merge_with(1)


@pytest.mark.parametrize(
    ("deltas", "twins"),
    [
        ([delta_of(0), delta_of(1), delta_of(0)], ("0", "2")),
        ([delta_of(0), delta_of(1)], ()),
        ([delta_of(0), delta_of(1, num_steps=0), delta_of(2, num_steps=0)], ()),
    ],
)
def test_equal_deltas_are_named_unless_they_are_zero(
    tmp_path: Path, deltas: list[torch.Tensor], twins: tuple[str, ...]
) -> None:
    (result,) = merge_all([job_with(deltas)], BlobStore(tmp_path))
    assert result.duplicates == twins
