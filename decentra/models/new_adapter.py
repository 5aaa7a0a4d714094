"""The initial weights of a new LoRA adapter, which follow from the names of its tensors. No I/O.

Shapes: N elements of a fragment, R rank, I inputs.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from decentra.deltas.fragments.flatten import rows_of_slot, slot_views
from decentra.deltas.fragments.layout import Fragment


def draw_lora_a(name: str, shape: Sequence[int]) -> Tensor:
    """Returns the initial A of an adapter in fp32, uniform within 1 / sqrt(inputs) of zero.

    It has the same bits on every CPU: the draw is exact, and IEEE 754 fixes how the rest rounds.

    Args:
        name: The matrix's name, which seeds its values.
        shape: (rank, inputs).
    """
    # Unlike numpy's newer generators, this one gives the same values in every version.
    generator = np.random.RandomState(zlib.crc32(name.encode(errors="replace")))
    values_RI = generator.uniform(-1.0, 1.0, tuple(shape)) / math.sqrt(shape[1])
    return torch.from_numpy(values_RI).float()


def new_adapter_vector(fragment: Fragment) -> Tensor:
    """Returns a fragment's initial values, fp32 [N]: each A is drawn, and all else is zero."""
    flat_N = torch.zeros(fragment.num_elements)
    for slot, values in slot_views(flat_N, fragment):
        if ".lora_A." in slot.name and len(slot.shape) == 2:
            a_RI = draw_lora_a(slot.name, slot.whole_shape)
            values.copy_(rows_of_slot(a_RI, slot))
    return flat_N
