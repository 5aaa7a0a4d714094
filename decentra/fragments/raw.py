"""Parts of a vector; fp32 as little-endian bytes and back; a layout's fingerprint for file headers.
Knows no format: callers check lengths first.
"""

from __future__ import annotations

import math
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from decentra.fragments.layout import Fragment
from decentra.ids import Buffer, digest_of

# N elements

Ints = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float32]
Spans = tuple[tuple[int, int], ...]  # (start, length) of several tensors in a fragment's vector

FLOAT_BYTES = 4
# elements at a time: with more the processor's cache is too small, with fewer the calls cost more
# than the arithmetic
PIECE = 1 << 19


@lru_cache(maxsize=1024)
def fingerprint(fragment: Fragment) -> bytes:
    """First 8 bytes of the digest of a fragment's id, parameter names and shapes."""
    layout = repr(
        (fragment.id, [(slot.name, slot.shape, *(slot.rows or ())) for slot in fragment.slots])
    )
    return bytes.fromhex(digest_of(layout.encode()))[:8]


def total(spans: Spans) -> int:
    """Elements of all of them."""
    return sum(length for _, length in spans)


@lru_cache(maxsize=1024)
def joined(spans: Spans) -> Spans:
    """Neighbouring ones as one."""
    found: list[tuple[int, int]] = []
    for start, length in spans:
        if found and sum(found[-1]) == start:
            start, length = found[-1][0], found.pop()[1] + length
        found.append((start, length))
    return tuple(found)


def picked(values_N: Tensor, spans: Spans) -> Tensor:
    """The values of these spans, one behind the other; a view where they are neighbours."""
    parts = [values_N[start : start + length] for start, length in joined(spans)]
    return parts[0].contiguous() if len(parts) == 1 else torch.cat([values_N[:0], *parts])


def float_view(x_N: Tensor) -> memoryview:
    """The same bytes without a copy where the machine is little-endian: valid until the tensor is
    written to.
    """
    return x_N.contiguous().numpy().astype("<f4", copy=False).data.cast("B")


def floats_at(data: Buffer, offset_bytes: int, num_elements: int) -> Tensor:
    """A new fp32 tensor [N] that owns its memory, from little-endian bytes. The caller has checked
    that they are there.
    """
    return torch.from_numpy(
        np.frombuffer(data, "<f4", num_elements, offset_bytes).astype(np.float32)
    )


def assert_fits(x_N: Tensor, fragment: Fragment) -> None:
    """Our own invariant: ``x_N`` is an fp32 vector [N] of this fragment."""
    found, expected = (x_N.dtype, *x_N.shape), (torch.float32, fragment.num_elements)
    assert found == expected, f"fragment {fragment.id} is a vector of {expected}, got {found}"


def is_finite(x_N: Tensor) -> bool:
    """True when no element is infinite or NaN."""
    x_N = x_N.detach()
    # a sum is the fastest pass, but finite values may sum to infinity; minimum and maximum say it
    # for sure
    return math.isfinite(x_N.sum().item()) or all(
        math.isfinite(end.item()) for end in torch.aminmax(x_N)
    )
