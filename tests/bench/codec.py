"""Measures the size and the speed of each codec on real deltas.

    python -m tests.bench.codec --json

Figures:
    bits_per_param_model  The bits of whole packets for each parameter of the model.
    bits_per_param        The same for the tensors that are cut into chunks, with scales and signs.
    index_bits            The bits for the position of each kept value.
    index_bound_bits      The entropy bound for that: log2(binomial(C, k)) / k.
    encode_over_copy      The time to encode the model on one thread, over that of an fp32 copy.
    decode_over_copy      The time to decode it and add it to an fp32 sum, in the same unit.
    roundtrip_exact       Whether each chunk decodes to exactly its k largest values, with their
                          signs and one common magnitude.

Shapes: N values, M chunks, C values in a chunk, k kept values of a chunk.
"""

from __future__ import annotations

from math import comb, log2
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentra.deltas.compression.codec import CODECS
from decentra.deltas.compression.codec.support import CHUNK_ELEMENTS, encode_support
from decentra.deltas.compression.codec.topk import TopK, top_k_columns
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.ids import FragmentId
from tests.bench.deltas import TINY, bench_manifest, real_deltas
from tests.bench.lab import layout_for
from tests.bench.measure import describe_machine, duration_over_copy, make_parser, print_result

CODEC_NAMES = ("topk64", "topk32", "topk16", "topk128", "topk256", "int8", "fp32")

Deltas = dict[FragmentId, Tensor]


def measure_codec(layout: Layout, deltas: Deltas, codec_name: str) -> dict[str, Any]:
    """Returns the figures of one codec over all fragments of a model."""
    fragments = layout.fragments
    model_delta_N = torch.cat([deltas[fragment.id] for fragment in fragments])
    packets = [encode_packet(fragment, deltas[fragment.id], codec_name) for fragment in fragments]
    sums = [torch.zeros(fragment.num_elements) for fragment in fragments]

    def encode() -> None:
        for fragment in fragments:
            encode_packet(fragment, deltas[fragment.id], codec_name)

    def decode() -> None:
        for fragment, packet, sum_N in zip(fragments, packets, sums, strict=True):
            decode_packet(packet, fragment).add_to(sum_N, 0.25)

    row: dict[str, Any] = {"codec": codec_name}
    if codec_name.startswith("topk"):
        k = int(codec_name.removeprefix("topk"))
        row |= _sparse_bits(layout, deltas, k)
        row["roundtrip_exact"] = all(
            _decodes_to_top_k(fragment, deltas[fragment.id], packet, k)
            for fragment, packet in zip(fragments, packets, strict=True)
        )
    bits_per_param = 8 * sum(map(len, packets)) / len(model_delta_N)
    return row | {
        "bits_per_param_model": bits_per_param,
        "times_smaller_than_fp32": 32 / bits_per_param,
        "encode_over_copy": duration_over_copy(encode, model_delta_N),
        "decode_over_copy": duration_over_copy(decode, model_delta_N),
    }


def _chunks(fragment: Fragment, values_N: Tensor) -> Tensor:
    """Returns the chunks of the tensors whose size is a multiple of the chunk size, [M, C]."""
    tensors = [values_N[:0]]  # a fragment may have no such tensor
    for slot in fragment.slots:
        if slot.size % CHUNK_ELEMENTS == 0:
            tensors.append(values_N[slot.offset : slot.offset + slot.size])
    return torch.cat(tensors).view(-1, CHUNK_ELEMENTS)


def _sparse_bits(layout: Layout, deltas: Deltas, k: int) -> dict[str, Any]:
    """Returns the bits of the chunked tensors, and those of their positions alone."""
    sparse_codecs = [codec for codec in CODECS.values() if isinstance(codec, TopK)]
    codec = next(codec for codec in sparse_codecs if codec.kept_per_chunk == k)
    chunks = [_chunks(fragment, deltas[fragment.id]) for fragment in layout.fragments]
    num_bytes = 0
    for chunks_MC in chunks:
        if len(chunks_MC):
            num_bytes += len(codec.encode(chunks_MC.flatten(), ((0, chunks_MC.numel()),)))

    all_chunks_MC = torch.cat(chunks).numpy()
    positions = top_k_columns(all_chunks_MC, k)
    index_bytes = len(encode_support(positions, np.full(len(all_chunks_MC), k)))
    return {
        "k": k,
        "chunk": CHUNK_ELEMENTS,
        "bits_per_param": 8 * num_bytes / all_chunks_MC.size,
        "index_bits": 8 * index_bytes / len(positions),
        "index_bound_bits": log2(comb(CHUNK_ELEMENTS, k)) / k,
    }


def _decodes_to_top_k(fragment: Fragment, delta_N: Tensor, packet: bytes, k: int) -> bool:
    original_MC = _chunks(fragment, delta_N)
    decoded_MC = _chunks(fragment, decode_packet(packet, fragment).dense())
    largest_Mk = torch.argsort(original_MC.abs(), dim=1, descending=True, stable=True)[:, :k]
    kept_Mk = decoded_MC.gather(1, largest_Mk)

    has_no_other_values = int(decoded_MC.count_nonzero()) == largest_Mk.numel()
    has_original_signs = torch.equal(kept_Mk.sign(), original_MC.gather(1, largest_Mk).sign())
    has_one_magnitude = bool((kept_Mk.abs() == kept_Mk.abs()[:, :1]).all())
    return has_no_other_values and has_original_signs and has_one_magnitude


def main() -> None:
    args = make_parser(__doc__).parse_args()
    torch.set_num_threads(1)
    manifest = bench_manifest(**TINY) if args.quick else bench_manifest()
    layout = layout_for(manifest)
    deltas = real_deltas(manifest)
    result = {
        "num_params": layout.num_elements,
        "machine": describe_machine(),
        "settings": [measure_codec(layout, deltas, name) for name in CODEC_NAMES],
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
