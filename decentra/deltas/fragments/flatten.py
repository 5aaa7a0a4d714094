"""Copies named parameters into a fragment's flat vector, and views that vector as tensors.

Shapes: N elements of a fragment.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from decentra.deltas.fragments.layout import Fragment, Slot
from decentra.deltas.fragments.vectors import assert_fits
from decentra.errors import ConfigError


def rows_of_slot(parameter: Tensor, slot: Slot) -> Tensor:
    """Returns the rows of a parameter that are in this slot, as a view."""
    if slot.rows is None:
        return parameter
    return parameter.narrow(0, slot.first_row, slot.shape[0])


def flatten(params: Mapping[str, Tensor], fragment: Fragment) -> Tensor:
    """Copies a fragment's parameters into a new vector.

    Args:
        params: Tensors of any dtype, device and stride, by name. Others are ignored.
        fragment: Says which parameters go where.

    Returns:
        fp32 [N], contiguous and on the CPU.

    Raises:
        ConfigError: A parameter is missing or has another shape.
    """
    # The vector is assembled on the device, and then copied to the host in one piece.
    device = next((parameter.device for parameter in params.values()), None)
    flat_N = torch.empty(fragment.num_elements, dtype=torch.float32, device=device)
    for slot, values in slot_views(flat_N, fragment):
        parameter = params.get(slot.name)
        if parameter is None:
            raise ConfigError(
                f"fragment {fragment.id} expects parameter {slot.name}, "
                "which the model does not have"
            )
        if tuple(parameter.shape) != slot.whole_shape:
            raise ConfigError(
                f"{fragment.id} expects {slot.name} of shape {slot.whole_shape}, "
                f"the model's has {tuple(parameter.shape)}"
            )
        values.copy_(rows_of_slot(parameter.detach(), slot))
    return flat_N.cpu()


def slot_views(flat_N: Tensor, fragment: Fragment) -> list[tuple[Slot, Tensor]]:
    """Returns each slot with its values in the slot's shape, as a view of `flat_N`, fp32 [N]."""
    assert_fits(flat_N, fragment)
    views = []
    for slot in fragment.slots:
        values = flat_N[slot.offset : slot.offset + slot.size]
        views.append((slot, values.view(slot.shape)))
    return views
