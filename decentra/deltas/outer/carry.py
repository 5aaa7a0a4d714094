"""Packs the *carry*, the blob that one round of a fragment leaves for the next.

The carry is a sequence of int8 packets: one for each state vector of the outer optimizer, followed
by the residual if there is one. A state of zeros without a residual is an empty blob. The optimizer
always continues from the packed values, so an update does not depend on whether its fragment has
changed reducers. An optimizer that only the host runs has no vectors here.

The *residual* is the compression error of an update, which is added to the next (error feedback).

Shapes: N elements per fragment, S state vectors of the outer optimizer.
"""

import torch
from torch import Tensor

from decentra.deltas.compression.packet import decode_packet, encode_packet, max_packet_bytes
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.encoding import FINE_CODEC
from decentra.errors import RejectedPayload


def max_carry_bytes(fragment: Fragment, num_vectors: int) -> int:
    """Returns the size of a carry with so many state vectors and a residual."""
    return (num_vectors + 1) * max_packet_bytes(fragment, FINE_CODEC)


def pack_carry(fragment: Fragment, state_SN: Tensor, residual: bytes) -> bytes:
    """Returns the blob for the next round."""
    if not (residual or any(state_N[0] or state_N.any() for state_N in state_SN)):
        return b""
    packets = [encode_packet(fragment, state_N, FINE_CODEC) for state_N in state_SN]
    return b"".join([*packets, residual] if residual else packets)


def unpack_carry(fragment: Fragment, blob: bytes, num_vectors: int) -> tuple[Tensor, bytes]:
    """Returns the optimizer's state as a new tensor, fp32 [S, N], and the residual.

    A malformed blob counts as empty. It would otherwise block the fragment until a rollback.
    """
    empty = (num_vectors, fragment.num_elements)
    if not blob:
        return torch.zeros(empty), b""
    packet_bytes = max_packet_bytes(fragment, FINE_CODEC)
    state_bytes = num_vectors * packet_bytes
    residual = blob[state_bytes:]
    try:
        vectors = [
            decode_packet(blob[start : start + packet_bytes], fragment).dense()
            for start in range(0, state_bytes, packet_bytes)
        ]
        if residual:
            decode_packet(residual, fragment)
    except RejectedPayload:
        return torch.zeros(empty), b""
    if num_vectors == 1:  # `stack` would copy it
        return vectors[0][None], residual
    return torch.stack(vectors) if vectors else torch.zeros(empty), residual
