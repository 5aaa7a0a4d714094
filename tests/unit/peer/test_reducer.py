"""A delta that would spoil the model costs its sender a round, and costs the others nothing."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from decentra.compression.packet import encode_packet
from decentra.config import Manifest, parse_config
from decentra.gossip.messages import DeltaHeader
from decentra.ids import PeerId
from decentra.peer.merge import merge
from decentra.peer.reducer import Reducer
from decentra.protocol.messages import IncludedDelta, Stamp
from decentra.storage.files import BlobStore
from decentra.storage.fragment_store import FragmentStore, digest_of_weights
from tests.unit.compression.helpers import large_fragment, vector

ANNA = PeerId("anna")
MALLORY = PeerId("mallory")
FRAGMENT = large_fragment()
NUM_TOKENS = 100


@pytest.fixture
def store(tmp_path: Path) -> FragmentStore:
    zeros_N = torch.zeros(FRAGMENT.num_elements)
    empty = FragmentStore.empty(FRAGMENT, BlobStore(tmp_path))
    return empty.overwrite(1, digest_of_weights(zeros_N), zeros_N)


def new_reducer(**sections: object) -> Reducer:
    return Reducer(parse_config(Manifest, {"name": "m", **sections}, "test"))


def offer(reducer: Reducer, sender: PeerId, stamp: Stamp, packet: bytes) -> None:
    header = DeltaHeader(FRAGMENT.id, stamp, (NUM_TOKENS,), len(packet))
    reducer.receive(sender, header, packet, now=0.0)


def merged_senders(reducer: Reducer, store: FragmentStore) -> list[PeerId]:
    """Merges the deltas that wait, and returns the senders of those in the update."""
    job = reducer.start_merge(store)
    result = merge(job)
    reducer.finish_merge(job, result)
    assert (result.update is not None) == bool(result.report.included)
    return [delta.peer for delta in result.report.included]


@pytest.mark.parametrize("codec", ["fp32", "int2", "topk256"])
def test_a_delta_with_huge_values_is_left_out(store: FragmentStore, codec: str) -> None:
    reducer = new_reducer(codec={"name": codec})
    signs_N = vector(FRAGMENT.num_elements, 1).sign()
    for peer, size in ((ANNA, 1e-3), (MALLORY, 3.4e38)):
        offer(reducer, peer, Stamp(peer, 1), encode_packet(FRAGMENT, signs_N * size, codec))
    assert merged_senders(reducer, store) == [ANNA]


def test_damaged_deltas_do_not_keep_out_a_peer_that_was_refused_before(
    store: FragmentStore,
) -> None:
    reducer = new_reducer()
    for _ in range(2):
        reducer.inbox(FRAGMENT.id).drop_stale([IncludedDelta(ANNA, Stamp("old", 1), NUM_TOKENS)])
    packet = encode_packet(FRAGMENT, vector(FRAGMENT.num_elements, 1), "fp32")
    offer(reducer, ANNA, Stamp(ANNA, 1), packet)
    senders = []
    for serial in range(3):
        offer(reducer, MALLORY, Stamp(MALLORY, serial), b"junk")
        senders += merged_senders(reducer, store)
    assert senders == [ANNA]


def test_a_damaged_delta_does_not_take_its_successor_with_it(store: FragmentStore) -> None:
    reducer = new_reducer()
    offer(reducer, ANNA, Stamp(ANNA, 1), b"junk")
    job = reducer.start_merge(store)
    packet = encode_packet(FRAGMENT, vector(FRAGMENT.num_elements, 1), "fp32")
    offer(reducer, ANNA, Stamp(ANNA, 2), packet)  # while the worker runs the job
    reducer.finish_merge(job, merge(job))
    assert merged_senders(reducer, store) == [ANNA]


def test_a_refusal_spares_a_delta_that_was_offered_again_meanwhile() -> None:
    """After a restart of the service, the refusal and the new offer come at about the same time."""
    reducer = new_reducer()
    old_stamp = Stamp("p", 1, service_process="old")
    new_stamp = Stamp("p", 1, service_process="new")
    offer(reducer, ANNA, new_stamp, b"1")
    offer(reducer, MALLORY, old_stamp, b"1")
    inbox = reducer.inbox(FRAGMENT.id)
    inbox.drop_stale(
        [
            IncludedDelta(ANNA, old_stamp, NUM_TOKENS),
            IncludedDelta(MALLORY, old_stamp, NUM_TOKENS),
            IncludedDelta(MALLORY, new_stamp, NUM_TOKENS),
        ]
    )
    assert list(inbox.deltas) == [ANNA]
