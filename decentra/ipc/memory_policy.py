"""Decides whether a large model's trainer must stand still during exchanges. No I/O, no clock.

An exchange needs one fp32 vector for each trained fragment. If the machine has room for these
beside a step, they stay in memory and the trainer pauses only to copy. If not, they exist only
while the trainer is held between two steps, in the memory that a step would take.
"""

from __future__ import annotations

from decentra.runtime.units import GIB

RESERVE_BYTES = GIB // 2  # for the sidecar's work on a fragment, and for longer rows


def must_hold_steps(spare_bytes: int | None, vector_bytes: int, *, is_holding: bool) -> bool:
    """Returns whether the vectors and a step do not fit into memory together.

    Args:
        spare_bytes: From `SpareMemory`.
        vector_bytes: The size of the vectors that would stay in memory.
        is_holding: The answer so far. If it is False, `spare_bytes` is what the vectors leave.
    """
    if spare_bytes is None:
        return False
    if is_holding:
        return spare_bytes < vector_bytes + RESERVE_BYTES
    return spare_bytes < RESERVE_BYTES // 2  # less, so that the answer does not flip back and forth


def describe_holding(spare_bytes: int, vector_bytes: int) -> str:
    """Returns the sentence that tells the user why training pauses."""
    missing_bytes = vector_bytes + RESERVE_BYTES - spare_bytes
    return (
        "memory is short, so training stands still during each exchange; "
        f"with {max(0.1, missing_bytes / GIB):.1f} GiB more it would go on. "
        "Close other programs, or take a smaller batch"
    )
