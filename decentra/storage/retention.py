"""The retention policy that decides for which rounds the host keeps a checkpoint. No I/O.

A synchronous run keeps the rounds that its peers validate, because one of them becomes the result.
An asynchronous run keeps checkpoints most densely near the newest round, to recover from a loss
spike. If peers train repeatedly on their own data, it keeps equally many near the start, in case
the model overfits.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from decentra.config import Manifest
from decentra.protocol import results

MIN_ROUNDS_APART = 4  # the checkpoint interval of an asynchronous run, before thinning
MIN_CHECKPOINTS = 6
MAX_CHECKPOINTS = 32
BUDGET_BYTES = 4e9  # the disk budget, which determines the count within these limits
COPIES_PER_CHECKPOINT = 2  # in model sizes: the base weights, plus updates up to the same size
EVEN_ROUNDS = 32  # within this distance from either end, checkpoints are about evenly spaced


def max_checkpoints(manifest: Manifest) -> int:
    """Returns the maximum number of round checkpoints that the host keeps."""
    if manifest.is_sync:
        return results.num_validations(manifest)
    checkpoint_bytes = COPIES_PER_CHECKPOINT * max(1, manifest.model.size.trainable_bytes)
    return max(MIN_CHECKPOINTS, min(MAX_CHECKPOINTS, int(BUDGET_BYTES / checkpoint_bytes)))


def needs_checkpoint(manifest: Manifest, number: int) -> bool:
    """Returns whether the host checkpoints this round. Round 0 is already in the run directory."""
    if manifest.is_sync:
        return number > 0 and results.is_validated(manifest, number)
    return number > 0 and number % MIN_ROUNDS_APART == 0


def rounds_to_keep(manifest: Manifest, numbers: Collection[int]) -> list[int]:
    """Returns at most `max_checkpoints` of these rounds, sorted, always including the newest."""
    kept = sorted(numbers)
    if manifest.is_sync:
        validated = [number for number in kept[:-1] if needs_checkpoint(manifest, number)]
        return (validated + kept[-1:])[-max_checkpoints(manifest) :]
    while len(kept) > max_checkpoints(manifest):
        kept.remove(_most_crowded(kept, may_overfit=manifest.dataset is None))
    return kept


def _most_crowded(numbers: list[int], *, may_overfit: bool) -> int:
    """Returns the round whose neighbours are closest, on a logarithmic scale."""
    newest = numbers[-1]

    def position(number: int) -> float:
        from_start = math.log(number + EVEN_ROUNDS) if may_overfit else 0.0
        return from_start - math.log(newest - number + EVEN_ROUNDS)

    gaps = {}
    for before, number, after in zip([0, *numbers], numbers, numbers[1:], strict=False):
        gaps[number] = position(after) - position(before)
    return min(gaps, key=gaps.__getitem__)
