"""A delta that would spoil the model costs its sender a round, and costs the others nothing."""

from pathlib import Path

import pytest

from decentra.config import Manifest, parse_config
from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import encode_packet
from decentra.ids import FragmentId
from decentra.peer.reducing.async_queues import DeltaQueue
from decentra.peer.reducing.merge import MergeResult, ReceivedDelta, merge_all
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.validation import MAX_LAST_DELTAS
from decentra.storage.files import BlobStore
from tests.support.coordinating import (
    ANNA,
    BEN,
    manifest,
)
from tests.support.merging import job_of
from tests.unit.deltas.compression.helpers import large_fragment, vector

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


def test_a_guests_delta_only_accompanies_a_members() -> None:
    inbox = DeltaQueue(resolve(manifest()).pacing, start=1, clips_deltas=True)
    inbox.guests = {BEN: True}
    inbox.add(BEN, received(b"packet"))
    assert not inbox.select([ANNA], now=1000.0)
    inbox.add(ANNA, received(b"packet", 1000.0))
    assert list(inbox.select([ANNA], now=1000.0)) == [ANNA, BEN]


def test_a_sender_causes_one_round_in_each_interval() -> None:
    inbox = DeltaQueue(resolve(manifest(min_interval_s=10)).pacing, start=1, clips_deltas=True)
    num_rounds = 0
    for now in range(95):
        inbox.add(ANNA, received(b"packet", now))
        num_rounds += bool(inbox.select([ANNA], now))
    assert num_rounds == 10 + MAX_LAST_DELTAS
