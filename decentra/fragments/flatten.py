"""Named parameters to a fragment's flat vector and back. Moves numbers, changes none beyond the
cast to fp32.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.fragments.layout import Fragment, Slot
from decentra.fragments.raw import assert_fits

# N elements of a fragment


def view_of(parameter: Tensor, slot: Slot) -> Tensor:
    """The part of a parameter that is in this slot."""
    return parameter if slot.rows is None else parameter.narrow(0, slot.rows[0], slot.shape[0])


def gather(params: Mapping[str, Tensor], fragment: Fragment) -> Tensor:
    """Copy a fragment's parameters into a new contiguous fp32 CPU vector [N].

    Parameters may be of any dtype, device and stride. Raises ConfigError when one is missing or of
    another shape.
    """
    # joined there, they come over in one piece
    device = next((p.device for p in params.values()), None)
    flat_N = torch.empty(fragment.num_elements, dtype=torch.float32, device=device)
    for slot, values in scatter(flat_N, fragment):
        tensor = params.get(slot.name)
        if tensor is None:
            raise ConfigError(
                f"fragment {fragment.id} expects parameter {slot.name}, which the model does not have"
            )
        if tuple(tensor.shape) != slot.whole_shape:
            raise ConfigError(
                f"{fragment.id} expects {slot.name} of shape {slot.whole_shape}, the model's has {tuple(tensor.shape)}"
            )
        values.copy_(view_of(tensor.detach(), slot))
    return flat_N.cpu()


def scatter(flat_N: Tensor, fragment: Fragment) -> list[tuple[Slot, Tensor]]:
    """Views into ``flat_N`` [N], one per slot, with the slots' shapes. Writing to a view writes to
    ``flat_N``.
    """
    assert_fits(flat_N, fragment)
    return [
        (slot, flat_N[slot.offset : slot.offset + slot.size].view(slot.shape))
        for slot in fragment.slots
    ]
