"""Measures deltas and updates. This module performs no I/O.

Shapes: N elements per fragment, T tensors per fragment.
"""

import math

import torch
from torch import Tensor

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import MAX_RMS, Magnitude

TINY = 1e-30  # A smaller norm counts as zero.


def tensor_sizes(fragment: Fragment) -> list[int]:
    """Returns the number of elements in each tensor of a fragment."""
    return [slot.size for slot in fragment.slots]


def tensor_norms(delta: DecodedPacket, fragment: Fragment) -> Tensor:
    """Returns the L2 norm of each tensor of a fragment, float64 [T]."""
    return delta.norms(tensor_sizes(fragment))


def compute_magnitude(values_N: Tensor, fragment: Fragment) -> Magnitude:
    """Returns the magnitude of an update or a delta, fp32 [N]."""
    dense = DecodedPacket(fragment.num_elements, segments=((0, values_N),))
    return magnitude_from_norms(tensor_norms(dense, fragment), fragment)


def magnitude_from_norms(norms_T: Tensor, fragment: Fragment) -> Magnitude:
    """Returns the magnitude of an update or a delta, given its `tensor_norms`."""
    sizes_T = torch.tensor(tensor_sizes(fragment), dtype=torch.float64).clamp_min(1)
    rms = float(norms_T.norm()) / math.sqrt(max(1, fragment.num_elements))
    peak = float((norms_T / sizes_T.sqrt()).max())
    return Magnitude(min(rms, MAX_RMS), min(peak, MAX_RMS))
