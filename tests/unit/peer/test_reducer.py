"""A peer as reducer: a delta that would spoil the model costs its sender a merge, and neither the
others nor the reducer.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from decentra.compression.packet import encode_packet
from decentra.config import Manifest, parse_config
from decentra.gossip.messages import DeltaHeader
from decentra.ids import FragmentId, PeerId
from decentra.peer.reducer import Reducer
from decentra.protocol.messages import IncludedDelta, Stamp
from decentra.storage.files import Blobs
from decentra.storage.fragment_store import FragmentStore, digest_of_weights
from tests.unit.compression.helpers import large_fragment, vector

ANNA, MALLORY = PeerId("anna"), PeerId("mallory")


@pytest.mark.parametrize("codec_name", ["fp32", "int2", "topk256"])
def test_a_delta_beyond_measure_is_left_out(tmp_path: Path, codec_name: str) -> None:
    fragment = large_fragment()
    weights = FragmentStore(fragment, Blobs(tmp_path))
    start_N = torch.zeros(fragment.num_elements)
    weights.replace_by(1, digest_of_weights(start_N), start_N)
    reducer = Reducer(
        parse_config(Manifest, {"name": "m", "codec": {"name": codec_name}}, "test"),
        {fragment.id: weights},
    )
    for peer, size in ((ANNA, 1e-3), (MALLORY, 3.4e38)):
        packet = encode_packet(fragment, vector(fragment.num_elements, 1).sign() * size, codec_name)
        reducer.take(
            peer, DeltaHeader(fragment.id, Stamp(peer, 1), (100,), len(packet)), packet, 0.0
        )
    report, made = reducer.merge(fragment.id)
    assert made is not None
    assert [one.peer for one in report.included] == [ANNA]


def test_damaged_deltas_do_not_keep_out_a_peer_that_was_refused_before(tmp_path: Path) -> None:
    fragment = large_fragment()
    weights, start_N = FragmentStore(fragment, Blobs(tmp_path)), torch.zeros(fragment.num_elements)
    weights.replace_by(1, digest_of_weights(start_N), start_N)
    reducer = Reducer(parse_config(Manifest, {"name": "m"}, "test"), {fragment.id: weights})
    for _ in range(2):
        reducer.drop(fragment.id, [IncludedDelta(ANNA, Stamp("old", 1), 100)])
    packet, included = (
        encode_packet(fragment, vector(fragment.num_elements, 1), "fp32"),
        list[PeerId](),
    )
    reducer.take(ANNA, DeltaHeader(fragment.id, Stamp(ANNA, 1), (100,), len(packet)), packet, 0.0)
    for serial in range(3):
        reducer.take(
            MALLORY, DeltaHeader(fragment.id, Stamp(MALLORY, serial), (100,), 4), b"junk", 0.0
        )
        included += (one.peer for one in reducer.merge(fragment.id)[0].included)
    assert included == [ANNA]


def test_a_refusal_spares_a_delta_that_was_offered_again_meanwhile() -> None:
    """After a start of the service the refusal and the trainer's new offer come at about the same
    time.
    """
    reducer, fragment = (
        Reducer(parse_config(Manifest, {"name": "m"}, "test"), {}),
        FragmentId("dense/0"),
    )
    old, new = Stamp("p", 1, service="old"), Stamp("p", 1, service="new")
    for peer, stamp in ((ANNA, new), (MALLORY, old)):
        reducer.take(peer, DeltaHeader(fragment, stamp, (100,), 1), b"1", 0.0)
    reducer.drop(
        fragment,
        [
            IncludedDelta(ANNA, old, 100),
            IncludedDelta(MALLORY, old, 100),
            IncludedDelta(MALLORY, new, 100),
        ],
    )
    assert list(reducer.inbox[fragment]) == [ANNA]
