"""A fragment of frozen experts in the few bits that its trainer keeps them in. No I/O.

Packing takes a CPU many times as long as a copy, so the sidecar does it, and the trainer copies the
result. A packed fragment is a sequence of *words* of four bytes, so that it can travel in the start
of the fragment's fp32 vector. Its slots follow each other: a frozen matrix has its scales and then
its values, and any other tensor stays fp32.

Shapes: N elements of a fragment, W words of a packed one or of a slot.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil, prod

import torch
from torch import Tensor

from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment, Slot
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.models.moe.frozen import DTYPES_BY_BITS, pack_rows, packed_widths


def is_worth_packing(shape: tuple[int, ...], bits: int) -> bool:
    """Returns whether a frozen matrix has scales, and any of its rows shrink when packed."""
    one_row = (1, shape[1])
    return bits <= 8 and _num_words(one_row, bits) < shape[1]


def pack_fragment(fragment: Fragment, exact_N: Tensor, bits: Mapping[str, int]) -> Tensor:
    """Packs a fragment's weights.

    Args:
        fragment: Says what lies where in `exact_N`.
        exact_N: The weights, fp32.
        bits: The bits of each matrix that is to be packed, by name.

    Returns:
        The words, as fp32 [W] with W <= N.
    """
    sizes = slot_sizes(fragment.slots, bits)
    packed_W = torch.zeros(sum(sizes), dtype=torch.float32)
    slot_words = torch.split(packed_W, sizes)
    for (slot, exact), words_W in zip(slot_views(exact_N, fragment), slot_words, strict=True):
        if slot.name not in bits:
            words_W.copy_(exact.flatten())
            continue
        values, scales = pack_rows(exact, bits[slot.name])
        values_view, scales_view = packed_views(words_W, slot.shape, bits[slot.name])
        values_view.copy_(values)
        scales_view.copy_(scales)
    return packed_W


def slot_sizes(slots: Sequence[Slot], bits: Mapping[str, int]) -> list[int]:
    """Returns the number of words that each slot has in a packed fragment."""
    return [_num_words(slot.shape, bits.get(slot.name)) for slot in slots]


def packed_views(words_W: Tensor, shape: tuple[int, ...], bits: int) -> tuple[Tensor, Tensor]:
    """Returns the values and the scales in a slot's words, as `pack_rows` shapes them."""
    num_rows, num_columns = shape
    row_bytes, row_scales = packed_widths(num_columns, bits)
    num_scales = num_rows * row_scales
    scales = words_W[:num_scales].view(num_rows, row_scales)
    values = words_W[num_scales:].view(DTYPES_BY_BITS[bits])[: num_rows * row_bytes]
    return values.view(num_rows, row_bytes), scales


def _num_words(shape: tuple[int, ...], bits: int | None) -> int:
    if bits is None:
        return prod(shape)
    num_rows, num_columns = shape
    row_bytes, row_scales = packed_widths(num_columns, bits)
    return num_rows * row_scales + ceil(num_rows * row_bytes / FLOAT_BYTES)
