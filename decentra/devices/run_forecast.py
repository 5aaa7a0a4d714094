"""Estimates the number of rounds, number of tokens and duration of an async pretraining run.

The estimate is computed from the manifest. It assumes that the expected number of peers take part,
each with a gaming GPU. It also assumes that no peer accepts incoming connections, so the host must
send every update to every peer.
"""

import math
from dataclasses import dataclass

from decentra.config import Manifest
from decentra.config.sections import MAX_COUNT
from decentra.devices import forecast
from decentra.devices.plan import Machine, PlanRequest, best_workload
from decentra.devices.round_costs import RoundCosts
from decentra.runtime.devices import Accelerator
from decentra.runtime.units import GIB

# Rough bytes-per-token estimates for compressed text. A model whose vocabulary is smaller than
# `MIN_SUBWORD_VOCAB` is assumed to use byte-level tokens.
MIN_SUBWORD_VOCAB = 1024
PARQUET_BYTES_PER_SUBWORD = 2.5
PARQUET_BYTES_PER_BYTE = 0.5

GAMING_GPU_BYTES = (12 * GIB, 24 * GIB)  # A usual and a large one.
AMPLE_MEMORY_BYTES = 1 << 50  # `feasibility` checks main memory separately.
# A micro-batch of Qwen3-MoE launches about 440 kernels per layer. Each is assumed to take 8 us.
LAUNCH_S_PER_LAYER = 440 * 8e-6
CHECKPOINTING_FACTOR = 4 / 3  # The forward pass, a third of the work, runs twice.


@dataclass(frozen=True)
class RunForecast:
    """The estimated length of a run.

    The total token count is the product of rounds, peers, local steps and tokens per batch.

    Attributes:
        num_rounds: Number of rounds until the training budget is exhausted.
        round_s: Duration of one round in seconds.
        round_steps: Number of local steps per peer and round.
        num_tokens: Total number of tokens processed by all peers.
        num_passes: Number of epochs over the public dataset, or None without a public dataset.
    """

    num_rounds: int
    round_s: float
    round_steps: float
    num_tokens: int
    num_passes: float | None

    @property
    def duration_s(self) -> float:
        """The total duration of the run in seconds, assuming no interruptions."""
        return self.num_rounds * self.round_s


def forecast_run(manifest: Manifest, costs: RoundCosts | None = None) -> RunForecast | None:
    """Returns the estimate for an async pretraining run with a budget, or None otherwise.

    `costs` defaults to those of a round with the expected peers.
    """
    if manifest.is_sync or not manifest.is_pretraining or not manifest.stop.has_budget:
        return None
    costs = costs or forecast.round_costs(manifest)
    step_s = gpu_step_s(manifest)
    round_s = max(costs.cycle_s, manifest.rounds.inner_steps * step_s) / costs.rounds_per_cycle

    round_steps = round_s / step_s
    round_tokens = costs.num_peers * round_steps * manifest.step_tokens
    num_rounds = math.ceil(manifest.stop.expected_rounds(round_tokens))
    num_tokens = round(num_rounds * round_tokens)
    num_passes = count_passes(manifest, num_tokens)
    return RunForecast(num_rounds, round_s, round_steps, num_tokens, num_passes)


def host_traffic(manifest: Manifest) -> dict[str, float]:
    """Returns the bytes that the host sends and receives in the whole run, if its length is known.

    Each peer downloads the initial weights once, and no peer forwards updates.
    """
    run = forecast_run(manifest)
    num_rounds = manifest.stop.rounds if run is None else run.num_rounds
    if num_rounds is None and not manifest.is_sync:
        return {}
    peer = forecast.forecast_resources(manifest)
    costs = forecast.round_costs(manifest)
    num_rounds = min(num_rounds or 0, MAX_COUNT)
    num_deltas = num_rounds / costs.rounds_per_cycle
    update_bytes = peer.get("total_down_bytes", num_rounds * costs.update_bytes)
    delta_bytes = peer.get("total_up_bytes", num_deltas * costs.delta_bytes)
    num_peers = costs.num_peers
    return {
        "host_total_up_bytes": num_peers * (peer["first_download_bytes"] + update_bytes),
        "host_total_down_bytes": num_peers * delta_bytes,
    }


def gpu_step_s(manifest: Manifest) -> float:
    """Returns the seconds per step with the plan that `join` chooses on a gaming GPU.

    A micro-batch takes as long as its arithmetic or its kernel launches, whichever is slower.
    """
    micro_batch_tokens, is_checkpointed = _plan_micro_batch(manifest)
    size = manifest.model.size
    token_flops = forecast.FLOPS_PER_TOKEN_AND_PARAMETER * size.active_parameters
    num_micro_batches = math.ceil(manifest.step_tokens / micro_batch_tokens)
    launch_s = num_micro_batches * size.num_layers * LAUNCH_S_PER_LAYER
    step_s = max(manifest.step_tokens * token_flops / forecast.GPU_FLOPS_PER_S, launch_s)
    return max(forecast.GPU_MIN_STEP_S, step_s * (CHECKPOINTING_FACTOR if is_checkpointed else 1))


def _plan_micro_batch(manifest: Manifest) -> tuple[int, bool]:
    """Returns the tokens per micro-batch, and whether activations are checkpointed.

    The plan is for the smallest gaming GPU that can train the model. If none can, the batch is
    assumed to stay whole.
    """
    for gpu_bytes in GAMING_GPU_BYTES:
        machine = Machine(AMPLE_MEMORY_BYTES, (Accelerator("cuda:0", "gaming GPU", gpu_bytes),))
        if workload := best_workload(machine, manifest, PlanRequest()):
            return workload.step_tokens, workload.is_checkpointed
    return manifest.step_tokens, False


def count_passes(manifest: Manifest, num_tokens: int) -> float | None:
    """Converts `num_tokens` to approximate epochs over the public dataset, or None without one."""
    if manifest.dataset is None:
        return None
    has_subwords = manifest.model.size.vocab_size >= MIN_SUBWORD_VOCAB
    token_bytes = PARQUET_BYTES_PER_SUBWORD if has_subwords else PARQUET_BYTES_PER_BYTE
    return num_tokens * token_bytes / sum(file.num_bytes for file in manifest.dataset.files)
