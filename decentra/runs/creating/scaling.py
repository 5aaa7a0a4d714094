"""Derives the training settings of a pretraining run from its model and its peers. No I/O.

N is the number of parameters, D the tokens of the run, and C its floating-point operations.

| setting | rule | source |
|---|---|---|
| D | 20 N; on a public dataset, at least 100 rounds | Chinchilla, arXiv 2203.15556, table 3 |
| C | 6 D for each parameter that a token uses | arXiv 2001.08361, section 2.1 |
| best tokens of a step | 0.2920 C^0.3271 | DeepSeek LLM, arXiv 2401.02954, equation 1 |
| best learning rate | 0.3118 C^-0.125 | the same |
| a peer's learning rate | falls with the root of its part of those tokens | arXiv 2205.10287 |
| that of a pretrained model | a tenth: where pretraining ends | Parmar et al., arXiv 2407.07263 |
| warm-up | 1 % of the steps | Pythia, arXiv 2304.01373 |
| length | at most 2,048 tokens | GPT-3, arXiv 2005.14165, section 2.1 |

DeepSeek fitted dense models with C above 1e17. The constants of this module keep smaller runs and
large crowds within what `tests/bench/pretraining.py` measures.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from decentra.config import Manifest, Settings
from decentra.config.sections import MIN_PRETRAINING_ROUNDS
from decentra.config.sft import MAX_BATCH_SIZE, MEASURED_ROUND_STEPS
from decentra.devices.forecast import (
    FLOPS_PER_TOKEN_AND_PARAMETER,
    GPU_FLOPS_PER_S,
    GPU_MIN_STEP_S,
    expected_peers,
    num_turns,
)

TOKENS_PER_PARAMETER = 20
# The compute of the default model. Below it, the fit extrapolates to learning rates that are too
# high (tests/bench/LOG.md, "a second set of languages").
MIN_FLOPS = 10**14
USUAL_RUN_STEPS = 10_000  # at least; a small model needs steps more than it needs a large batch
MIN_RUN_STEPS = 3000  # are left where a GPU's steps are made larger to fit into a round
MIN_PEER_TOKENS = 512  # in a step
MIN_LENGTH = 128
MAX_LENGTH = 2048
MIN_WINDOWS = 16  # in a step of all peers, unless they would be shorter than `MIN_LENGTH`
MAX_ROUND_STEPS = MEASURED_ROUND_STEPS[-1]
WARMUP_FRACTION = 0.01
MIN_WARMUP_STEPS = 20
# Parmar et al. continue at the rate with which pretraining ended. A checkpoint does not name that
# rate, and our own schedule ends at a tenth of its peak.
CONTINUED_LR_FACTOR = 0.1


@dataclass(frozen=True)
class ModelScale:
    """The counts of a model that its training settings follow.

    Attributes:
        num_parameters: All of them.
        num_active_parameters: Those that one token uses.
        num_positions: The longest sequence that it is made for; None if it has no such limit.
    """

    num_parameters: int
    num_active_parameters: int
    num_positions: int | None

    @property
    def flops_per_token(self) -> int:
        """The operations of the forward and the backward pass."""
        return FLOPS_PER_TOKEN_AND_PARAMETER * self.num_active_parameters


def pretraining_settings(model: ModelScale, manifest: Manifest, round_s: float) -> Settings:
    """Returns defaults for the sections `sft` and `stop`. They adapt to what the organiser chose.

    Args:
        model: The model.
        manifest: What the organiser chose.
        round_s: The seconds that the uplinks need for a round; 0 if steps do not fill that time.
    """
    chosen = manifest.sft or {}
    usual_tokens = TOKENS_PER_PARAMETER * model.num_parameters
    budget = _default_budget(manifest, usual_tokens)
    min_rounds = manifest.stop.min_rounds or budget.get("min_rounds", 0)
    num_peers = expected_peers(manifest)
    round_tokens = _gpu_round_tokens(model, round_s)
    # With very short rounds, a GPU is limited by the number of its steps.
    peer_round_tokens = round_tokens or MIN_PEER_TOKENS * round_s / GPU_MIN_STEP_S
    min_tokens = round(min_rounds * num_peers * peer_round_tokens / num_turns(manifest))
    num_tokens = max(manifest.stop.tokens or usual_tokens, min_tokens)
    flops = model.flops_per_token * max(num_tokens, usual_tokens)  # the fit has no shorter runs
    flops = max(flops, MIN_FLOPS)
    best_step_tokens = 0.2920 * flops**0.3271
    best_lr = 0.3118 * flops**-0.125

    step_tokens = _power_of_two(min(best_step_tokens, num_tokens / USUAL_RUN_STEPS))
    length = min(max(step_tokens // MIN_WINDOWS, MIN_LENGTH), MAX_LENGTH)
    length = int(chosen.get("max_length") or min(length, model.num_positions or length))
    gpu_tokens = min(round_tokens / MAX_ROUND_STEPS, num_tokens / num_peers / MIN_RUN_STEPS)
    wanted_tokens = max(step_tokens / num_peers, MIN_PEER_TOKENS, gpu_tokens)
    num_micro_batches = int(chosen.get("gradient_accumulation_steps") or 1)
    batch_size = min(math.ceil(wanted_tokens / (length * num_micro_batches)), MAX_BATCH_SIZE)
    batch_size = int(chosen.get("per_device_train_batch_size") or batch_size)

    peer_tokens = batch_size * num_micro_batches * length
    learning_rate = best_lr * math.sqrt(min(1.0, peer_tokens / best_step_tokens))
    if manifest.model.is_pretrained:
        learning_rate *= CONTINUED_LR_FACTOR
    num_steps = num_tokens / (num_peers * peer_tokens)
    if manifest.stop.rounds or manifest.is_sync:
        round_steps = max(manifest.rounds.inner_steps, round_tokens / peer_tokens)
        num_steps = min(num_steps, manifest.stop.num_slices * round_steps)
    return {
        "sft": {
            "max_length": length,
            "per_device_train_batch_size": batch_size,
            "learning_rate": float(f"{learning_rate:.2g}"),
            "warmup_steps": max(MIN_WARMUP_STEPS, round(WARMUP_FRACTION * num_steps)),
            "weight_decay": 0.1,
            "adam_beta2": 0.95,
        },
        "stop": budget,
    }


def _default_budget(manifest: Manifest, num_tokens: int) -> dict[str, int]:
    """Returns no minimum of rounds for the peers' own files, which it could make them repeat."""
    if manifest.stop.has_budget:
        return {}
    if manifest.dataset is None:
        return {"tokens": num_tokens}
    return {"tokens": num_tokens, "min_rounds": MIN_PRETRAINING_ROUNDS}


def gpu_round_steps(model: ModelScale, manifest: Manifest, round_s: float) -> float:
    """Returns the steps that a gaming GPU makes in a round; 0 if rounds are too short to matter."""
    return _gpu_round_tokens(model, round_s) / manifest.step_tokens


def _gpu_round_tokens(model: ModelScale, round_s: float) -> float:
    """Returns a GPU's tokens in a round; 0 if even the smallest steps would not be too many."""
    if round_s <= MAX_ROUND_STEPS * GPU_MIN_STEP_S:
        return 0.0
    return round_s * GPU_FLOPS_PER_S / model.flops_per_token


def _power_of_two(value: float) -> int:
    """Rounds down, but not below 1."""
    return 1 << max(0, math.floor(math.log2(value)))
