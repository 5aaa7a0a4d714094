"""The retention policy for the host's checkpoints. This module performs no I/O."""

import math
from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass

from decentra.config.rules import Rules, SliceRules, WeightRules
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.protocol import results

CHECKPOINT_INTERVAL_ROUNDS = (
    4  # The checkpoint interval of an asynchronous run, before old ones are pruned.
)
MIN_CHECKPOINTS = 6
MAX_CHECKPOINTS = 32
BUDGET_BYTES = 4e9  # The disk budget. It sets the number of checkpoints, within the limits above.
# A checkpoint takes up to twice the size of the weights: one full copy, plus later updates.
COPIES_PER_CHECKPOINT = 2
# Checkpoint spacing is roughly uniform within this many rounds of the newest (or first) round, and
# grows with the distance beyond that.
EVEN_ROUNDS = 32


class Retention(ABC):
    """Decides which rounds of a run the host checkpoints, and which checkpoints it keeps."""

    @abstractmethod
    def max_checkpoints(self) -> int:
        """Returns the maximum number of round checkpoints that the host keeps."""

    @abstractmethod
    def needs_checkpoint(self, number: int) -> bool:
        """Returns whether the host checkpoints this round. Round 0 is in the run directory."""

    @abstractmethod
    def rounds_to_keep(self, numbers: Collection[int]) -> list[int]:
        """Returns at most `max_checkpoints` of these rounds, sorted, including the newest."""


@dataclass(frozen=True)
class SyncRetention(Retention):
    """Keeps the rounds that peers validate, because one of them is selected as the final model."""

    rules: SliceRules

    def max_checkpoints(self) -> int:
        return results.num_validations(self.rules)

    def needs_checkpoint(self, number: int) -> bool:
        return number > 0 and results.is_validated(self.rules, number)

    def rounds_to_keep(self, numbers: Collection[int]) -> list[int]:
        retained = sorted(numbers)
        validated = [number for number in retained[:-1] if self.needs_checkpoint(number)]
        return (validated + retained[-1:])[-self.max_checkpoints() :]


@dataclass(frozen=True)
class AsyncRetention(Retention):
    """Keeps checkpoints most densely near the newest round, for a rollback after a loss spike.

    With `keeps_early_checkpoints`, equally many early checkpoints are kept.
    """

    rules: WeightRules

    def max_checkpoints(self) -> int:
        checkpoint_bytes = COPIES_PER_CHECKPOINT * max(1, FLOAT_BYTES * self.rules.num_values)
        return max(MIN_CHECKPOINTS, min(MAX_CHECKPOINTS, int(BUDGET_BYTES / checkpoint_bytes)))

    def needs_checkpoint(self, number: int) -> bool:
        return number > 0 and number % CHECKPOINT_INTERVAL_ROUNDS == 0

    def rounds_to_keep(self, numbers: Collection[int]) -> list[int]:
        retained = sorted(numbers)
        while len(retained) > self.max_checkpoints():
            retained.remove(
                _select_checkpoint_to_prune(
                    retained, keeps_early=self.rules.keeps_early_checkpoints
                )
            )
        return retained


def make_retention(rules: Rules) -> Retention:
    """Returns the retention policy for the run's mode."""
    return SyncRetention(rules.slices) if rules.is_sync else AsyncRetention(rules.weights)


def _select_checkpoint_to_prune(numbers: list[int], *, keeps_early: bool) -> int:
    """Returns the checkpoint to prune: the one that leaves the smallest gap on a log scale."""
    newest = numbers[-1]

    def position(number: int) -> float:
        log_from_start = math.log(number + EVEN_ROUNDS) if keeps_early else 0.0
        return log_from_start - math.log(newest - number + EVEN_ROUNDS)

    gaps = {}
    for before, number, after in zip([0, *numbers], numbers, numbers[1:], strict=False):
        gaps[number] = position(after) - position(before)
    return min(gaps, key=gaps.__getitem__)
