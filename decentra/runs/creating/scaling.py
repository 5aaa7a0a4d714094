"""Derives pretraining hyperparameters from the model size and peer count, using scaling laws.

`decentra init` uses these values unless the organiser overrides them. They are stored in the
manifest. A round consists of local optimizer steps on each peer, followed by synchronisation.

N is the number of parameters, D the number of training tokens, and C the training compute in FLOPs.

| setting | rule | source |
|---|---|---|
| D | 20 N, and at least 100 rounds | Chinchilla, arXiv 2203.15556, table 3 |
| C | 6 D per active parameter | arXiv 2001.08361, section 2.1 |
| optimal batch size in tokens | 0.2920 C^0.3271 | DeepSeek LLM, arXiv 2401.02954, equation 1 |
| optimal learning rate | 0.3118 C^-0.125 | DeepSeek LLM, equation 1 |
| peer learning rate | scaled by sqrt(peer batch size / optimal batch size) | arXiv 2205.10287 |
| Muon from scratch | 3 times the learning rate | `tests/bench/pretraining.py` |
| a crowd in short rounds | up to 1.8 times that | `outer_step` |
| continued pretraining | 0.1 times the learning rate | Parmar et al., arXiv 2407.07263 |
| warm-up | 1 % of the steps | Pythia, arXiv 2304.01373 |
| sequence length | at most 2,048 tokens | GPT-3, arXiv 2005.14165, section 2.1 |

The DeepSeek laws were fitted to dense models with C above 1e17. For smaller runs and for runs with
many peers, the constants in this module restrict the settings to the range that
`tests/bench/pretraining.py` benchmarks. This module performs no I/O.
"""

import math
from dataclasses import dataclass

from decentra.config import Manifest, Settings
from decentra.config.sft import MAX_BATCH_SIZE, MEASURED_ROUND_STEPS
from decentra.devices.forecast import (
    FLOPS_PER_TOKEN_AND_PARAMETER,
    GPU_FLOPS_PER_S,
    GPU_MIN_STEP_S,
    expected_peers,
)
from decentra.devices.round_costs import RoundCosts
from decentra.runs.creating.outer_step import OuterStep, plan_outer_step

TOKENS_PER_PARAMETER = 20
# Lower bound on C, a third of the compute needed for decentra's tiny default model. The optimal
# learning rate grows as C shrinks, and below this bound the formula gives rates that are too high.
MIN_FLOPS = 3 * 10**13
# The laws were fitted to AdamW, whose steps are smaller than Muon's best ones.
MUON_LR_FACTOR = 3.0
# The global batch size is capped so that a run has at least this many optimizer steps. For a fixed
# token budget, small models do better with more steps than with larger batches.
TYPICAL_RUN_STEPS = 10_000
# A fast GPU could take more than `MAX_ROUND_STEPS` local steps per round. The batch size is then
# increased to prevent that, but only as long as the run keeps at least this many steps in total.
MIN_RUN_STEPS = 3000
# The batch size is also increased until Muon adds at most this fraction to a step's FLOPs, as long
# as a round keeps `MIN_ROUND_STEPS`. For the same tokens per round, 25 steps are as good as 100.
# A short round thus keeps the small batch, and no larger batch ever lengthens a round.
MAX_MUON_OVERHEAD = 0.05
MIN_ROUND_STEPS = 20
MIN_PEER_TOKENS = 512  # Minimum tokens per step on each peer.
MIN_LENGTH = 128  # Bounds on the sequence length, in tokens.
MAX_LENGTH = 2048
MIN_WINDOWS = 16  # Minimum sequences per global batch. `MIN_LENGTH` takes precedence.
MAX_ROUND_STEPS = MEASURED_ROUND_STEPS[-1]  # The most local steps per round that were benchmarked.
WARMUP_FRACTION = 0.01
MIN_WARMUP_STEPS = 20
# Parmar et al. continue pretraining at the final learning rate of the original run. A checkpoint
# does not record that value, so assume the usual tenth of AdamW's peak learning rate.
CONTINUED_LR_FACTOR = 0.1


@dataclass(frozen=True)
class ModelScale:
    """The model dimensions that determine the pretraining hyperparameters.

    Attributes:
        num_parameters: The total number of parameters.
        num_active_parameters: The number of parameters that are active per token.
        num_positions: The maximum sequence length, or None if the model has no limit.
        muon_flops: The FLOPs of one step of Muon, which do not depend on the batch size.
    """

    num_parameters: int
    num_active_parameters: int
    num_positions: int | None
    muon_flops: int = 0

    @property
    def default_tokens(self) -> int:
        """The default token budget."""
        return TOKENS_PER_PARAMETER * self.num_parameters

    @property
    def flops_per_token(self) -> int:
        """The FLOPs per token for the forward and backward passes."""
        return FLOPS_PER_TOKEN_AND_PARAMETER * self.num_active_parameters

    @property
    def max_length(self) -> int:
        """The longest default sequence length."""
        return min(MAX_LENGTH, self.num_positions or MAX_LENGTH)


def pretraining_settings(
    model: ModelScale, request: Manifest, given: Settings, costs: RoundCosts
) -> Settings:
    """Returns the default trainer arguments (`sft`), training budget (`stop`) and `outer` step.

    Args:
        model: The model dimensions.
        request: The preset and the organiser's settings. The defaults adapt to them.
        given: The organiser's settings alone.
        costs: The costs of the run's rounds.
    """
    num_peers = costs.num_peers
    round_s = 0.0 if request.is_sync else costs.cycle_s
    round_tokens = _gpu_round_tokens(model, round_s)
    # In very short rounds, GPU throughput is limited by the minimum step time instead of FLOPs.
    peer_round_tokens = round_tokens or MIN_PEER_TOKENS * round_s / GPU_MIN_STEP_S
    min_cycles = (request.stop.min_rounds or 0) / costs.rounds_per_cycle
    min_tokens = round(min_cycles * num_peers * peer_round_tokens)
    num_tokens = max(request.stop.tokens or model.default_tokens, min_tokens)

    step_tokens = _global_batch_tokens(model, num_tokens)
    length = _sequence_length(model, request, step_tokens)
    gpu_tokens = 0.0 if request.is_sync else _gpu_step_tokens(model, request, costs)
    gpu_tokens = min(gpu_tokens, num_tokens / num_peers / MIN_RUN_STEPS)
    target_tokens = max(step_tokens / num_peers, MIN_PEER_TOKENS, gpu_tokens)
    row_tokens = _row_tokens(request, length)
    batch_size = min(math.ceil(target_tokens / row_tokens), MAX_BATCH_SIZE)
    batch_size = int(given.get("sft", {}).get("per_device_train_batch_size", batch_size))

    peer_tokens = batch_size * row_tokens
    num_steps = num_tokens / (num_peers * peer_tokens)
    if request.stop.rounds:
        round_steps = max(request.rounds.inner_steps, round_tokens / peer_tokens)
        num_steps = min(num_steps, request.stop.rounds * round_steps)
    outer_step = OuterStep({})
    if not request.is_sync:
        steps_in_time = round_s / _gpu_step_s(model, peer_tokens)
        outer_step = plan_outer_step(request, costs, max(request.rounds.inner_steps, steps_in_time))
    learning_rate = _learning_rate(model, request, num_tokens, peer_tokens, outer_step.lr_factor)
    return {
        "outer": outer_step.outer,
        "sft": {
            "max_length": length,
            "per_device_train_batch_size": batch_size,
            "learning_rate": learning_rate,
            "warmup_steps": max(MIN_WARMUP_STEPS, round(WARMUP_FRACTION * num_steps)),
        },
        "stop": {} if request.stop.has_budget else {"tokens": model.default_tokens},
    }


def shortest_step_s(model: ModelScale, request: Manifest, given: Settings) -> float:
    """Returns the time of a GPU's step with the organiser's batch, or with the smallest default."""
    step_tokens = _global_batch_tokens(model, request.stop.tokens or model.default_tokens)
    row_tokens = _row_tokens(request, _sequence_length(model, request, step_tokens))
    if batch_size := given.get("sft", {}).get("per_device_train_batch_size"):
        peer_tokens = batch_size * row_tokens
    else:
        peer_tokens = max(row_tokens, step_tokens / expected_peers(request))
    return _gpu_step_s(model, peer_tokens)


def _gpu_step_s(model: ModelScale, peer_tokens: float) -> float:
    return max(GPU_MIN_STEP_S, model.flops_per_token * peer_tokens / GPU_FLOPS_PER_S)


def _sequence_length(model: ModelScale, request: Manifest, step_tokens: int) -> int:
    """Returns `sft.max_length` for a global batch of `step_tokens`."""
    length = min(max(step_tokens // MIN_WINDOWS, MIN_LENGTH), model.max_length)
    return int(request.sft_arguments["max_length"] or length)


def _row_tokens(request: Manifest, length: int) -> int:
    """Returns the tokens in a step for each row of the batch."""
    return length * int(request.sft_arguments["gradient_accumulation_steps"])


def _global_batch_tokens(model: ModelScale, num_tokens: int) -> int:
    """Returns the tokens that all peers together should process in a step, a power of two."""
    best_tokens = round(min(_optimum(model, num_tokens)[0], num_tokens / TYPICAL_RUN_STEPS))
    return 1 << max(0, best_tokens.bit_length() - 1)


def _learning_rate(
    model: ModelScale, request: Manifest, num_tokens: int, peer_tokens: int, crowd_factor: float
) -> float:
    best_step_tokens, best_lr = _optimum(model, num_tokens)
    learning_rate = best_lr * math.sqrt(min(1.0, peer_tokens / best_step_tokens))
    if request.model.is_pretrained:
        learning_rate *= CONTINUED_LR_FACTOR
    elif request.inner.optimizer == "muon":
        learning_rate *= MUON_LR_FACTOR * crowd_factor
    return float(f"{learning_rate:.2g}")


def _optimum(model: ModelScale, num_tokens: int) -> tuple[float, float]:
    """Returns the optimal batch size in tokens, and the optimal learning rate for that batch."""
    # The scaling laws were not fitted to runs with fewer tokens than the default.
    flops = max(model.flops_per_token * max(num_tokens, model.default_tokens), MIN_FLOPS)
    return 0.2920 * flops**0.3271, 0.3118 * flops**-0.125


def _gpu_step_tokens(model: ModelScale, request: Manifest, costs: RoundCosts) -> float:
    """Returns the fewest tokens in a step with which a GPU uses a round well.

    The limit on a round's steps also holds for the longer rounds of a run with few members.
    """
    round_tokens = _gpu_round_tokens(model, costs.cycle_s)
    most_tokens = _gpu_round_tokens(model, costs.with_few_members().cycle_s)
    muon_flops = 0 if request.inner.optimizer == "adamw" else costs.share * model.muon_flops
    muon_tokens = muon_flops / (MAX_MUON_OVERHEAD * model.flops_per_token)
    return max(most_tokens / MAX_ROUND_STEPS, min(muon_tokens, round_tokens / MIN_ROUND_STEPS))


def _gpu_round_tokens(model: ModelScale, round_s: float) -> float:
    """Returns the number of tokens that a GPU processes per round.

    Returns 0 if a round is so short that even the fastest steps cannot exceed `MAX_ROUND_STEPS`.
    """
    if round_s <= MAX_ROUND_STEPS * GPU_MIN_STEP_S:
        return 0.0
    return round_s * GPU_FLOPS_PER_S / model.flops_per_token
