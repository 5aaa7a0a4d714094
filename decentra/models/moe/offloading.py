"""Brings the frozen experts of offloaded layers to the device, one layer ahead of their use.

Shapes: N bytes of a layer.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from decentra.runtime import devices


class Prefetcher:
    """Keeps two layers on the device: the one that computes, and the next one.

    The next one lies in the direction in which the model last moved, so the backward pass is served
    like the forward pass. A layer's recomputation and its backward pass share one copy.
    """

    def __init__(self) -> None:
        self._layers: list[Callable[[], Tensor]] = []
        self._copies: dict[int, Tensor] = {}  # by layer
        self._current = -1

    def add_layer(self, read: Callable[[], Tensor]) -> int:
        """Appends a layer and returns its number. `read` returns its bytes in host memory."""
        self._layers.append(read)
        return len(self._layers) - 1

    def fetch(self, layer: int, device: torch.device) -> Tensor:
        """Returns a layer's bytes on the device, for kernels that are launched from now on."""
        if layer != self._current:
            following = self._layer_after(layer)
            devices.use_background_copies(device)
            kept = self._copies.keys() & {layer, following}
            self._copies = {number: self._copies[number] for number in kept}
            if layer not in self._copies:
                self._start_copy(layer, device)
                devices.use_background_copies(device)
            if following not in self._copies:
                self._start_copy(following, device)
            self._current = layer
        return self._copies[layer]

    def forget(self, layer: int) -> None:
        """Drops the copy of a layer. Call it before its bytes in host memory change."""
        if layer in self._copies:
            devices.finish_background_copies(self._copies[layer].device)
            del self._copies[layer]
            self._current = -1

    def _layer_after(self, layer: int) -> int:
        last = len(self._layers) - 1
        is_rising = layer == 0 or self._current < layer < last
        return min(layer + 1, last) if is_rising else layer - 1

    def _start_copy(self, layer: int, device: torch.device) -> None:
        self._copies[layer] = devices.copy_in_background(self._layers[layer](), device)
