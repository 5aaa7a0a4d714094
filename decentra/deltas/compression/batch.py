"""Sums and inner products over all deltas of a round, without densifying them.

The packets may use different codecs. Results are deterministic on one machine, but their rounding
may differ between machines. The heavy operations release the GIL.

Both functions visit all packets for one tile of the dense vector before they turn to the next, so
that the vector passes through the CPU cache only once.

Shapes: P packets, N elements per packet, T consecutive tensors.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, compress, pairwise

import numpy as np
import torch
from torch import Tensor

from decentra.deltas.compression.decoded import TILE_ELEMENTS, DecodedPacket


def weighted_sum(
    packets: Sequence[DecodedPacket], weights_PT: Tensor, sizes: Sequence[int]
) -> Tensor:
    """Returns the sum of the packets, with a weight for each tensor of each packet.

    Args:
        packets: The packets, with N elements each.
        weights_PT: The weights, float64. A tensor whose weight is zero is not read.
        sizes: The sizes of the tensors, which add up to N.

    Returns:
        A new tensor, fp32 [N].
    """
    edges = list(accumulate(sizes, initial=0))
    num_elements = edges[-1]
    weights_TP = weights_PT.numpy().T
    has_new_weights = (weights_TP[1:] != weights_TP[:-1]).any(axis=1).tolist()
    cuts = {*range(0, num_elements, TILE_ELEMENTS), *compress(edges[1:], has_new_weights)}

    total_N = torch.empty(num_elements, dtype=torch.float32)
    for start, end in pairwise(sorted({*cuts, num_elements})):
        total_N.numpy()[start:end] = 0
        weights = weights_TP[bisect_right(edges, start) - 1].tolist()
        for packet, weight in zip(packets, weights, strict=True):
            if weight:
                packet.add_to(total_N, weight, start, end)
    return total_N


def inner_products(
    packets: Sequence[DecodedPacket], other_N: Tensor, sizes: Sequence[int]
) -> Tensor:
    """Returns the inner product of each tensor of each packet with the same tensor of `other_N`.

    Args:
        packets: The packets, with N elements each.
        other_N: The other vector, fp32.
        sizes: The sizes of the tensors, which add up to N.

    Returns:
        The inner products, float64 [P, T].
    """
    edges = list(accumulate(sizes, initial=0))
    products_PT = np.zeros((len(packets), len(sizes)))
    for start in range(0, edges[-1], TILE_ELEMENTS):
        end = min(start + TILE_ELEMENTS, edges[-1])
        first, stop = bisect_right(edges, start), bisect_left(edges, end)
        tile_edges = [start, *edges[first:stop], end]
        for products_T, packet in zip(products_PT, packets, strict=True):
            products_T[first - 1 : stop] += packet.inner_products(other_N, tile_edges)
    return torch.from_numpy(products_PT)
