"""Weights that a peer does not train can be kept in a file, and follow the log there."""

from __future__ import annotations

from pathlib import Path

import psutil
import torch

from decentra.compression.packet import decode_packet, encode_packet
from decentra.fragments.layout import build_layout
from decentra.ids import digest_of
from decentra.storage.files import Blobs
from decentra.storage.fragment_store import FragmentStore, Step, digest_of_weights


def num_mapped_files(folder: Path) -> int:
    return sum(str(folder) in mapping.path for mapping in psutil.Process().memory_maps())


def test_mapped_weights_have_the_same_bits_and_can_move_into_memory(tmp_path: Path) -> None:
    (fragment,) = build_layout([("layers.0.mlp.experts.0.w", (64, 64))]).fragments
    first_N = torch.randn(fragment.num_elements)
    packet = encode_packet(fragment, torch.randn(fragment.num_elements), "int4")
    in_memory = FragmentStore(fragment, Blobs(tmp_path / "one"), is_large=True)
    mapped = FragmentStore(fragment, Blobs(tmp_path / "two"), is_large=True, folder=tmp_path)
    for weights in (in_memory, mapped):
        weights.replace_by(1, digest_of_weights(first_N), first_N.clone())
        after = weights.check(digest_of(packet), decode_packet(packet, weights.fragment).dense())
        weights.apply(Step(2, digest_of(packet), after), packet)
    assert num_mapped_files(tmp_path) == 1
    assert torch.equal(mapped.verify(), in_memory.verify())

    mapped.move_to(None)
    assert num_mapped_files(tmp_path) == 0
    assert torch.equal(mapped.verify(), in_memory.verify())
