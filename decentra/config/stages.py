"""Defines stages: phases of a run with their own training budget, learning rate and dataset.

Only asynchronous runs of the built-in training script have stages. The budget is a number of tokens
or rounds. A cooldown is a stage that only decays the learning rate.

The manifest defines the first stage, and the organiser signs each later stage. Peers parse a stage
as untrusted input, because the organiser may be malicious. This module performs no I/O.
"""

import math
import zlib
from collections.abc import Iterable
from functools import lru_cache
from typing import Annotated

from pydantic import Field, ValidationError, model_validator

from decentra.config.dataset import DatasetSpec
from decentra.config.formats import IMPLIED
from decentra.config.manifest import Manifest
from decentra.config.sections import MIN_PRETRAINING_ROUNDS, FrozenConfig, StopSpec
from decentra.errors import ConfigError
from decentra.runtime.units import pluralise

MAX_STAGES = 100  # Bounds the size of a snapshot of the run's state, which lists all stages.
MAX_ENCODED_BYTES = 12_000  # Fits in a signed organiser command and can list about 1,000 files.
MAX_DECODED_BYTES = 1 << 20
DEFAULT_SCHEDULER = IMPLIED.scheduler
# During warm-up, the learning rate is multiplied by this factor per round, and updates grow with
# it. The limit on an update's norm can grow slightly faster, by 3/8 per round (`protocol.limits`),
# so the warm-up does not cause clipping.
WARMUP_GROWTH = 4 / 3
# A cooldown lasts at least this many rounds. Otherwise, one peer could use up the cooldown's token
# budget in a single round by reporting a large or false token count.
MIN_COOLDOWN_ROUNDS = 10
MAX_WARMUP_ROUNDS = 100
# The learning rate is at least this fraction of its peak. Steps at zero would only waste data.
MIN_LR_FACTOR = 0.01

_LearningRate = Annotated[float, Field(ge=0, le=10)]


class StageSpec(FrozenConfig):
    """The budget, learning rate schedule and dataset of one stage.

    Attributes:
        number: The 1-based stage number. The manifest defines stage 1.
        stop: The training budget, counted from the start of the stage.
        start_lr: The learning rate before the stage. If `peak_lr` is higher, the stage starts
            with a warm-up.
        peak_lr: The learning rate between the warm-up and the decay.
        final_lr: The learning rate at the end of the budget.
        stable_lr: The peak learning rate of the most recent stage that is not a cooldown.
            Extending the run restores this learning rate.
        lr_decay: The final fraction of the budget, during which the learning rate decays linearly.
        dataset: The public dataset for this stage, or None to keep the previous dataset.
    """

    number: int = Field(ge=1, le=MAX_STAGES)
    stop: StopSpec
    start_lr: _LearningRate
    peak_lr: _LearningRate
    final_lr: _LearningRate
    stable_lr: _LearningRate
    lr_decay: float = Field(ge=0, le=1)
    dataset: DatasetSpec | None = None

    @model_validator(mode="after")
    def _check(self) -> StageSpec:
        if self.stop != self.stop.limits_only():
            raise ValueError("stop: a stage can only set tokens, rounds and min_rounds")
        return self

    def learning_rate(self, progress: float, num_rounds: int) -> float:
        """Returns the learning rate at the given point in the stage.

        Args:
            progress: The fraction of the stage's budget that has been used.
            num_rounds: The number of rounds since the start of the stage.
        """
        min_lr = MIN_LR_FACTOR * self.peak_lr
        growth = WARMUP_GROWTH ** min(num_rounds + 1, MAX_WARMUP_ROUNDS)
        warmup_lr = growth * max(self.start_lr, min_lr)
        remaining = min(1.0, (1 - progress) / self.lr_decay) if self.lr_decay else 1.0
        decayed_lr = remaining * self.peak_lr + (1 - remaining) * self.final_lr
        return min(warmup_lr, max(decayed_lr, min_lr))

    def encode(self) -> bytes:
        """Serializes and compresses the stage into the bytes that the organiser signs.

        Raises:
            ConfigError: If the dataset has too many files to fit in `MAX_ENCODED_BYTES`.
        """
        encoded = zlib.compress(self.model_dump_json().encode(), level=9)
        if len(encoded) > MAX_ENCODED_BYTES:
            raise ConfigError(
                f"--dataset: the file list takes {len(encoded):,} bytes, but the limit is "
                f"{MAX_ENCODED_BYTES:,}, or about 1,000 files. Choose a smaller --dataset-config"
            )
        return encoded


@lru_cache(maxsize=MAX_STAGES)
def decode_stage(encoded: bytes) -> StageSpec:
    """Parses the output of `StageSpec.encode`. Raises ConfigError if the data is malformed."""
    try:
        decoded = zlib.decompressobj().decompress(encoded, MAX_DECODED_BYTES)
        return StageSpec.model_validate_json(decoded, extra="ignore")
    except (zlib.error, ValidationError) as error:
        raise ConfigError(f"expected a stage specification: {str(error)!r:.300}") from None


def list_datasets(manifest: Manifest, encoded_stages: Iterable[bytes]) -> list[DatasetSpec]:
    """Returns the public datasets of all stages, ordered from the oldest to the current one."""
    datasets = [manifest.dataset, *(decode_stage(encoded).dataset for encoded in encoded_stages)]
    return [dataset for dataset in datasets if dataset is not None]


def few_rounds_warning(num_rounds: int, budget: StopSpec) -> str:
    """Returns a warning if a pretraining run's tokens last for only few rounds, or "".

    A budget in rounds is no surprise to the organiser who set it.
    """
    if budget.tokens is None or num_rounds >= min(
        budget.rounds or math.inf, MIN_PRETRAINING_ROUNDS
    ):
        return ""
    return (
        f"the budget lasts about {pluralise(num_rounds, 'round')}, but pretraining is less "
        f"token-efficient with fewer than {MIN_PRETRAINING_ROUNDS}. To extend the run: "
        f"decentra stage RUN_DIR --extend --rounds {MIN_PRETRAINING_ROUNDS - num_rounds}"
    )
