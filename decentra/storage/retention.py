"""The retention policy for the host's checkpoints. This module performs no I/O.

A synchronous run keeps the rounds at which peers compute validation losses, because one of these
rounds is selected as the final model. An asynchronous run keeps checkpoints most densely near the
newest round, so that it can be rolled back after a loss spike. If peers train on their own data
rather than a public dataset, the model may overfit, so equally many early checkpoints are kept.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from decentra.config import Manifest
from decentra.protocol import results

MIN_ROUNDS_APART = 4  # The checkpoint interval of an asynchronous run, before old ones are pruned.
MIN_CHECKPOINTS = 6
MAX_CHECKPOINTS = 32
BUDGET_BYTES = 4e9  # The disk budget. It sets the number of checkpoints, within the limits above.
# A checkpoint takes up to twice the size of the weights: one full copy, plus later updates.
COPIES_PER_CHECKPOINT = 2
# Checkpoint spacing is roughly uniform within this many rounds of the newest (or first) round, and
# grows with the distance beyond that.
EVEN_ROUNDS = 32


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
    """Returns the checkpoint to prune: the one that leaves the smallest gap on a log scale."""
    newest = numbers[-1]

    def position(number: int) -> float:
        from_start = math.log(number + EVEN_ROUNDS) if may_overfit else 0.0
        return from_start - math.log(newest - number + EVEN_ROUNDS)

    gaps = {}
    for before, number, after in zip([0, *numbers], numbers, numbers[1:], strict=False):
        gaps[number] = position(after) - position(before)
    return min(gaps, key=gaps.__getitem__)
