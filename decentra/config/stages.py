"""The stages of an async recipe run: its budget, its learning rate and its public dataset. No I/O.

The manifest gives the first stage, and the organiser signs each further one. The organiser may be
hostile, so a stage is parsed like a manifest.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from functools import lru_cache
from typing import Annotated

from pydantic import Field, ValidationError, model_validator

from decentra.config.dataset import DatasetSpec
from decentra.config.manifest import Manifest
from decentra.config.sections import FrozenConfig, StopSpec
from decentra.errors import ConfigError

MAX_STAGES = 100  # every snapshot of the log contains all of them
MAX_ENCODED_BYTES = 12_000  # this fits into an order, and holds a list of about 1,000 files
MAX_DECODED_BYTES = 1 << 20
DEFAULT_SCHEDULER = "warmup_stable_decay"
# The limit on updates grows by at most 3/8 in a round (`protocol.limits`), so it keeps up.
WARMUP_GROWTH = 4 / 3  # A rising learning rate is multiplied by this in each round.
MIN_COOLDOWN_ROUNDS = 10  # so that one large or false claim of tokens cannot use it up
MAX_WARMUP_ROUNDS = 100
# The learning rate stays above this fraction of its peak, because a step at 0 wastes its rows.
MIN_LR_FACTOR = 0.01

_LearningRate = Annotated[float, Field(ge=0, le=10)]


class StageSpec(FrozenConfig):
    """The plan of one stage.

    Attributes:
        number: 1 for the manifest's stage, and one more for each further stage.
        stop: The budget, counted from the start of the stage.
        start_lr: The learning rate before the stage. If the peak is higher, it is warmed up.
        peak_lr: The learning rate between the warm-up and the decay.
        final_lr: The learning rate at the end of the budget.
        stable_lr: The peak to which an extension returns: the newest one outside a cooldown.
        lr_decay: The last fraction of the budget, in which the learning rate falls linearly.
        dataset: The public dataset from now on. None keeps the previous one.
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

    @staticmethod
    def first_of(manifest: Manifest) -> StageSpec:
        """Returns the manifest's stage. Its `lr_decay` is 1 for schedulers such as "cosine"."""
        peak_lr = manifest.inner_lr or 0.0
        scheduler = str((manifest.sft or {}).get("lr_scheduler_type", DEFAULT_SCHEDULER))
        lr_decay = manifest.inner.decay_fraction
        if scheduler != DEFAULT_SCHEDULER:
            lr_decay = 0.0 if scheduler.startswith("constant") else 1.0
        return StageSpec(
            number=1,
            stop=manifest.stop.limits_only(),
            start_lr=peak_lr,
            peak_lr=peak_lr,
            final_lr=peak_lr * manifest.inner.floor_fraction if lr_decay else peak_lr,
            stable_lr=peak_lr,
            lr_decay=lr_decay,
            dataset=manifest.dataset,
        )

    def learning_rate(self, progress: float, num_rounds: int) -> float:
        """Returns the learning rate after this fraction of the budget and rounds of the stage."""
        min_lr = MIN_LR_FACTOR * self.peak_lr
        growth = WARMUP_GROWTH ** min(num_rounds + 1, MAX_WARMUP_ROUNDS)
        warmup_lr = growth * max(self.start_lr, min_lr)
        remaining = min(1.0, (1 - progress) / self.lr_decay) if self.lr_decay else 1.0
        decayed_lr = remaining * self.peak_lr + (1 - remaining) * self.final_lr
        return min(warmup_lr, max(decayed_lr, min_lr))

    def encode(self) -> bytes:
        """Returns the bytes that the organiser signs.

        Raises:
            ConfigError: The dataset has too many files.
        """
        encoded = zlib.compress(self.model_dump_json().encode(), level=9)
        if len(encoded) > MAX_ENCODED_BYTES:
            raise ConfigError(
                f"--dataset: its list of files takes {len(encoded):,} bytes, and a stage holds "
                f"{MAX_ENCODED_BYTES:,}, or about 1,000 files. Choose a smaller --dataset-config"
            )
        return encoded

    def check_fits(self, manifest: Manifest) -> None:
        """Raises ConfigError if the stage would change what the peers of this run agreed to."""
        check_has_stages(manifest)
        if self.dataset is None:
            return
        if manifest.dataset is None:
            raise ConfigError(
                "--dataset: the peers of this run train on their own files, and it cannot switch "
                "to public data. Start a new run from the pulled model instead"
            )
        if self.dataset.is_plain_text != manifest.dataset.is_plain_text:
            expected = "plain text" if manifest.dataset.is_plain_text else "chats or questions"
            raise ConfigError(f"--dataset: expected {expected}, like the run's first dataset")


def check_has_stages(manifest: Manifest) -> None:
    """Raises ConfigError unless the organiser can start a new stage of this run."""
    if not manifest.has_stages:
        raise ConfigError(
            "only async runs of 'decentra init' have stages. When this run has ended, "
            "'decentra resume' adds its budget again"
        )


@lru_cache(maxsize=MAX_STAGES)
def decode_stage(encoded: bytes) -> StageSpec:
    """Parses the result of `StageSpec.encode`. Raises ConfigError for anything else."""
    try:
        decoded = zlib.decompressobj().decompress(encoded, MAX_DECODED_BYTES)
        return StageSpec.model_validate_json(decoded)
    except (zlib.error, ValidationError) as error:
        raise ConfigError(f"expected the plan of a stage: {str(error)!r:.300}") from None


def datasets_of(manifest: Manifest, encoded_stages: Iterable[bytes]) -> list[DatasetSpec]:
    """Returns the public datasets of a run, oldest first. The last one is the present one."""
    datasets = [manifest.dataset, *(decode_stage(encoded).dataset for encoded in encoded_stages)]
    return [dataset for dataset in datasets if dataset is not None]
