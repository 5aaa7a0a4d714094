"""Forecasts the rounds, the tokens and the duration of an async pretraining run. No I/O.

It assumes the expected number of peers, each with a gaming GPU and without an open port.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from decentra.config import Manifest
from decentra.devices import forecast

# Rough, for compressed text. A smaller vocabulary is taken to read bytes.
MIN_SUBWORD_VOCAB = 1024
PARQUET_BYTES_PER_SUBWORD = 2.5
PARQUET_BYTES_PER_BYTE = 0.5


@dataclass(frozen=True)
class RunForecast:
    """The course of a run. Its tokens are the product of its rounds, peers, steps and batch.

    Attributes:
        num_rounds: The rounds until the budget is used up.
        round_s: The duration of a round.
        round_steps: The local steps of each peer in a round.
        num_tokens: The tokens of all peers.
        num_passes: How often these tokens cover the public dataset; None if there is none.
    """

    num_rounds: int
    round_s: float
    round_steps: float
    num_tokens: int
    num_passes: float | None

    @property
    def duration_s(self) -> float:
        """The duration of the whole run, without pauses."""
        return self.num_rounds * self.round_s


def forecast_run(manifest: Manifest) -> RunForecast | None:
    """Returns the forecast of an async pretraining run with a budget, and None for other runs."""
    if manifest.is_sync or not manifest.is_pretraining or not manifest.stop.has_budget:
        return None
    token_flops = forecast.FLOPS_PER_TOKEN_AND_PARAMETER * manifest.model.size.active_parameters
    step_flops = manifest.step_tokens * token_flops
    step_s = max(forecast.GPU_MIN_STEP_S, step_flops / forecast.GPU_FLOPS_PER_S)
    delta_interval_s = max(forecast.round_s(manifest), manifest.rounds.inner_steps * step_s)
    round_s = delta_interval_s / forecast.num_turns(manifest)

    round_steps = round_s / step_s
    round_tokens = forecast.expected_peers(manifest) * round_steps * manifest.step_tokens
    num_rounds = math.ceil(manifest.stop.expected_rounds(round_tokens))
    num_tokens = round(num_rounds * round_tokens)
    num_passes = count_passes(manifest, num_tokens)
    return RunForecast(num_rounds, round_s, round_steps, num_tokens, num_passes)


def count_passes(manifest: Manifest, num_tokens: int) -> float | None:
    """Returns roughly how often these tokens cover the public dataset; None if there is none."""
    if manifest.dataset is None:
        return None
    has_subwords = manifest.model.size.vocab_size >= MIN_SUBWORD_VOCAB
    token_bytes = PARQUET_BYTES_PER_SUBWORD if has_subwords else PARQUET_BYTES_PER_BYTE
    return num_tokens * token_bytes / sum(file.num_bytes for file in manifest.dataset.files)
