"""Decides whether training of a large model must pause while weights are exchanged with peers.

An exchange needs one fp32 vector for each trained fragment (a part of the model). If these vectors
fit in memory alongside a training step, they stay allocated and the trainer pauses only to copy
weights. Otherwise, they are allocated only while the trainer is paused between two steps, which
frees the memory that a step would use.
"""

from __future__ import annotations

from decentra.runtime.units import GIB

RESERVE_BYTES = GIB // 2  # Headroom for processing a fragment and for longer examples.


def must_hold_steps(spare_bytes: int | None, vector_bytes: int, *, is_holding: bool) -> bool:
    """Returns True if the vectors and a training step do not fit in memory together.

    Args:
        spare_bytes: The free memory reported in `SpareMemory`.
        vector_bytes: The size of the vectors that would stay in memory.
        is_holding: The previous decision. If False, the vectors are already allocated, so
            `spare_bytes` is the memory left after them.
    """
    if spare_bytes is None:
        return False
    if is_holding:
        return spare_bytes < vector_bytes + RESERVE_BYTES
    return spare_bytes < RESERVE_BYTES // 2  # The lower threshold provides hysteresis.


def describe_holding(spare_bytes: int, vector_bytes: int) -> str:
    """Returns the message that explains to the user why training pauses."""
    missing_bytes = vector_bytes + RESERVE_BYTES - spare_bytes
    return (
        "memory is low, so training pauses during each exchange; "
        f"{max(0.1, missing_bytes / GIB):.1f} GiB more would avoid this. Close other programs, or "
        "use a smaller batch"
    )
