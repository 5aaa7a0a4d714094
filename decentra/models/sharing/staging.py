"""Copies vectors between host memory and a device, through pinned memory where that is faster.

The memory that the sidecar shares is pageable, and a GPU cannot reach it by itself. So a vector
travels in pieces through two small pinned buffers: the CPU copies one while the GPU copies the
other.

Shapes: N elements of a vector, n of a piece, P of a buffer.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

import torch
from torch import Tensor

BUFFER_ELEMENTS = 1 << 20


class StagingBuffers:
    """Two host buffers that take turns. At most one copy to or from the device is under way.

    Args:
        buffers_2P: fp32 [2, P].
        wait_for_device: Returns when the device has made all copies that it was given.
    """

    def __init__(self, buffers_2P: Tensor, wait_for_device: Callable[[], None]) -> None:
        self._buffers_2P = buffers_2P
        self._wait_for_device = wait_for_device
        self._turn = 0

    def upload(self, host_N: Tensor, device_N: Tensor) -> None:
        """Copies to the device. `host_N` may be overwritten as soon as this returns."""
        for host_n, device_n in self._pieces(host_N, device_N):
            buffer_n = self._next_buffer(len(host_n))
            buffer_n.copy_(host_n)
            self._wait_for_device()  # frees the other buffer
            device_n.copy_(buffer_n, non_blocking=True)

    def download(self, device_N: Tensor, host_N: Tensor) -> None:
        """Copies to the host. `host_N` is complete when this returns."""
        previous: tuple[Tensor, Tensor] | None = None  # a piece that is in its buffer
        for host_n, device_n in self._pieces(host_N, device_N):
            buffer_n = self._next_buffer(len(host_n))
            buffer_n.copy_(device_n, non_blocking=True)
            if previous is not None:
                Tensor.copy_(*previous)
            self._wait_for_device()
            previous = (host_n, buffer_n)
        if previous is not None:
            Tensor.copy_(*previous)

    def _pieces(self, host_N: Tensor, device_N: Tensor) -> list[tuple[Tensor, Tensor]]:
        size = self._buffers_2P.shape[1]
        return list(zip(torch.split(host_N, size), torch.split(device_N, size), strict=True))

    def _next_buffer(self, num_elements: int) -> Tensor:
        self._turn = 1 - self._turn
        return self._buffers_2P[self._turn, :num_elements]


def to_device(on_host: Tensor, device: torch.device) -> Tensor:
    """Returns an fp32 tensor on the device. For the CPU that is the tensor itself."""
    buffers = _pinned_buffers(device)
    if buffers is None:
        return on_host.to(device)
    on_device = torch.empty(on_host.shape, dtype=torch.float32, device=device)
    buffers.upload(on_host.reshape(-1), on_device.view(-1))
    return on_device


def copy_to_host(on_device: Tensor, on_host: Tensor) -> None:
    """Copies a tensor from its device into an fp32 tensor of the same shape in host memory."""
    buffers = _pinned_buffers(on_device.device)
    if buffers is None or not on_host.is_contiguous():
        on_host.copy_(on_device)
    else:
        buffers.download(on_device.reshape(-1), on_host.view(-1))


@cache
def _pinned_buffers(device: torch.device) -> StagingBuffers | None:
    """Returns None for a device that uses the host's memory, or if no memory can be pinned."""
    if device.type in ("cpu", "mps"):
        return None
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or accelerator.type != device.type:
        return None
    try:
        buffers_2P = torch.empty(
            (2, BUFFER_ELEMENTS), dtype=torch.float32, device="cpu", pin_memory=True
        )
    except RuntimeError:  # plain copies give the same values
        return None
    return StagingBuffers(buffers_2P, partial(torch.accelerator.synchronize, device))
