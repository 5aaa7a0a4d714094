"""Warns if a planned run is too demanding for volunteers with gaming GPUs and home internet.

`decentra init` calls `find_problems` for runs that use the built-in training script. From the run's
configuration (its manifest), the checks estimate each peer's memory use, the host's bandwidth and
CPU load, the training time, and the numbers of epochs, rounds and local steps per round.

The estimates assume typical hardware instead of measuring it, so problems are reported as warnings
and never as errors. Each warning states the problem and suggests a remedy.
"""

import math
from dataclasses import replace

from decentra.config import Manifest, bytes_per_s
from decentra.config.sections import MAX_COUNT
from decentra.config.sft import MEASURED_ROUND_STEPS
from decentra.config.stages import few_rounds_warning
from decentra.devices import footprint, forecast
from decentra.devices.plan import PlanRequest, allowed_bits
from decentra.devices.run_forecast import GAMING_GPU_BYTES, count_passes, forecast_run
from decentra.runtime.units import (
    DAY_S,
    GIB,
    format_bytes,
    format_count,
    format_duration,
    format_gib,
)

USUAL_GPU_BYTES, LARGE_GPU_BYTES = GAMING_GPU_BYTES
LARGE_MEMORY_BYTES = 28 * GIB  # Typical free memory on a PC with 32 GiB of RAM.
# A volunteer who joins for a few hours should be able to download the weights and contribute to
# several rounds.
MAX_DOWNLOAD_S = forecast.HOUR_S
MAX_ROUND_S = forecast.HOUR_S / 2
MAX_TRAINING_S = 30 * DAY_S
# Repeating data for up to four epochs is almost as good as using new data (arXiv 2305.16264).
MAX_USEFUL_PASSES = 4


def find_problems(manifest: Manifest) -> list[str]:
    """Returns one warning per feasibility problem of the run, each with a suggested fix."""
    checks = (
        _check_gpu,
        _check_memory,
        _check_uplink,
        _check_cpu,
        _check_duration,
        _check_passes,
        _check_round_steps,
        _check_num_rounds,
        _check_slots,
    )
    return [problem for check in checks if (problem := check(manifest))]


def _smallest_workload(manifest: Manifest, num_experts: int) -> footprint.Workload:
    is_eager = manifest.model.size.has_eager_attention
    return footprint.Workload(
        num_experts,
        scores_per_token=manifest.max_length if is_eager else 0,
        has_eager_attention=is_eager,
        step_tokens=manifest.max_length,
        bits=min(allowed_bits(manifest, PlanRequest(), has_accelerator=True)),
        place="host",
        is_checkpointed=True,
        has_accelerator=True,
    )


def min_gpu_bytes(manifest: Manifest, num_experts: int) -> float:
    """Returns the minimum GPU memory to train `num_experts` experts on one max-length sequence."""
    workload = _smallest_workload(manifest, num_experts)
    return footprint.peer_memory(manifest, workload).device_bytes / forecast.USABLE_DEVICE_FRACTION


def least_memory(manifest: Manifest) -> footprint.Memory:
    """Returns the least memory with which a peer that has a GPU can train max-length sequences."""
    is_movable = not manifest.placement.has_fixed_shares
    share = len(manifest.expert_groups()[0]) if is_movable else manifest.experts_per_peer
    memory = footprint.peer_memory(manifest, _smallest_workload(manifest, share))
    return replace(memory, device_bytes=min_gpu_bytes(manifest, share))


def min_share(manifest: Manifest) -> int:
    """Returns the number of experts per peer if they are split evenly among the expected peers."""
    return math.ceil(manifest.model.num_experts / forecast.expected_peers(manifest))


def expected_share(manifest: Manifest) -> int:
    """Returns the number of experts that a peer is expected to train.

    Unless experts are assigned permanently, peers take on extra experts until all are covered.
    """
    if manifest.placement.has_fixed_shares:
        return manifest.experts_per_peer
    return max(manifest.experts_per_peer, min_share(manifest))


def _largest_share(manifest: Manifest, gpu_bytes: float) -> int:
    """Returns the largest number of experts, up to `expected_share`, that fit in `gpu_bytes`."""
    shares = range(expected_share(manifest), 0, -1)
    return next((share for share in shares if min_gpu_bytes(manifest, share) <= gpu_bytes), 0)


def _check_gpu(manifest: Manifest) -> str:
    needed_bytes = min_gpu_bytes(manifest, expected_share(manifest))
    if needed_bytes <= LARGE_GPU_BYTES:
        return ""
    hint = "Use a smaller model"
    if share := _largest_share(manifest, LARGE_GPU_BYTES):
        num_peers = math.ceil(manifest.model.num_experts / share)
        hint = f"Use --num-experts {share} with --peers {num_peers} or more"
    elif manifest.model.is_pretrained and not manifest.is_adapter:
        hint += ", or omit --full to train an adapter"
    elif _smallest_workload(manifest, 0).bits > 4 and not manifest.model.size.possible_bits:
        hint += ", or --bits 4"
    return (
        f"the model is too large for gaming GPUs: each peer needs {format_gib(needed_bytes)} of "
        f"GPU memory, but even a large one has only {format_gib(LARGE_GPU_BYTES)}. {hint}"
    )


def _check_memory(manifest: Manifest) -> str:
    share = expected_share(manifest)
    others_bytes = footprint.mappable_bytes(manifest, share)
    required = footprint.peer_memory(manifest, _smallest_workload(manifest, share))
    needed_bytes = required.host_bytes + others_bytes
    if not others_bytes or needed_bytes <= LARGE_MEMORY_BYTES:
        return ""
    return (
        f"the experts may not fit in RAM: peers with less than {format_gib(needed_bytes)} free "
        "must offload them to disk, which causes heavy disk writes "
        f"(up to {forecast.describe_writes(manifest, others_bytes)}). "
        f"Find peers with that much memory, or {_shrink(needed_bytes / LARGE_MEMORY_BYTES)}"
    )


def _check_uplink(manifest: Manifest) -> str:
    download_s = forecast.newcomer_download_s(manifest)
    sending_s = forecast.round_costs(manifest).host_upload_s
    delays = []
    if download_s > MAX_DOWNLOAD_S:
        size = format_bytes(forecast.initial_download_bytes(manifest))
        delays.append(f"{format_duration(download_s)} to send {size} to each new peer")
    if sending_s > MAX_ROUND_S:
        delays.append(f"{format_duration(sending_s)} to send each round's update to all peers")
    if not delays:
        return ""
    excess = max(download_s / MAX_DOWNLOAD_S, sending_s / MAX_ROUND_S)
    needed_mbit = math.ceil(excess * 8 * bytes_per_s(manifest.rounds.host_uplink) / 1e6)
    return (
        f"the host's uplink is too slow: at {manifest.rounds.host_uplink} (--host-upload), "
        "it needs "
        f"{', and '.join(delays)}. "
        f"Host the run on an uplink of {needed_mbit} Mbit/s or more, or {_shrink(excess)}"
    )


def _check_cpu(manifest: Manifest) -> str:
    cpu_s = forecast.round_costs(manifest).host_cpu_s
    if cpu_s <= MAX_ROUND_S:
        return ""
    return (
        f"rounds would be too slow: the host's CPU needs about {format_duration(cpu_s)} per round, "
        "regardless of bandwidth. "
        f"Use fewer peers, or {_shrink(cpu_s / MAX_ROUND_S)}"
    )


def _shrink(excess: float) -> str:
    return f"use a model of at most {math.floor(1000 / excess) / 10:g} % of this size"


def training_s(manifest: Manifest) -> float:
    """Returns the estimated seconds to train on the token budget, or 0 if no budget is set."""
    if manifest.stop.tokens is None:
        return 0.0
    if (run := forecast_run(manifest)) is not None:
        return run.duration_s
    return forecast.compute_s(manifest, manifest.stop.tokens)


def _check_duration(manifest: Manifest) -> str:
    duration_s = training_s(manifest)
    if duration_s <= MAX_TRAINING_S or manifest.stop.tokens is None:
        return ""
    excess = duration_s / MAX_TRAINING_S
    num_peers = forecast.expected_peers(manifest)
    return (
        f"the run would take too long: about {format_duration(duration_s)} of continuous training "
        f"on {num_peers} gaming GPUs. "
        f"To finish within {format_duration(MAX_TRAINING_S)}, use a smaller model, "
        f"--peers {math.ceil(excess * num_peers)}, "
        f"or --set stop.tokens={_round_down(manifest.stop.tokens / excess)}"
    )


def _check_passes(manifest: Manifest) -> str:
    """Returns a warning if the run would train for too many epochs on its public dataset.

    The check is needed because default token and round budgets do not scale with the dataset size.
    """
    dataset = manifest.dataset
    stop = manifest.stop
    if dataset is None:
        return ""
    num_tokens = 0 if stop.rounds else min(stop.tokens or 0, MAX_COUNT)
    run = forecast_run(manifest)
    if run is not None and dataset.is_plain_text and (stop.rounds or stop.min_rounds):
        num_tokens = run.num_tokens
    if num_tokens:
        num_passes = count_passes(manifest, num_tokens) or 0.0
        hint = (
            f"--set stop.tokens={_round_down(num_tokens * MAX_USEFUL_PASSES / max(1, num_passes))}"
        )
    elif stop.rounds and not stop.tokens and not dataset.is_plain_text:
        round_steps = forecast.expected_peers(manifest) * manifest.rounds.inner_steps
        num_passes = stop.rounds * round_steps * manifest.batch_size / dataset.num_training_rows
        hint = f"--rounds {_round_down(stop.rounds * MAX_USEFUL_PASSES / num_passes)}"
    else:
        return ""
    if num_passes <= MAX_USEFUL_PASSES:
        return ""
    return (
        "the model may overfit, because the run would train on the dataset for roughly "
        f"{_round_down(num_passes):,} epochs. "
        f"Use more data, or {hint}"
    )


def describe_repetition(manifest: Manifest, num_rows: int) -> str:
    """Returns how often pretraining would read a peer's own rows, or "" if at most once."""
    run = forecast_run(manifest)
    if run is None:
        return ""
    peer_tokens = run.num_tokens / forecast.expected_peers(manifest)
    num_passes = peer_tokens / manifest.max_length / num_rows
    if num_passes <= 1:
        return ""
    text = (
        f"this run plans {format_count(round(peer_tokens))} tokens for each peer with a gaming "
        f"GPU, which would read your files about {num_passes:,.1f} times"
    )
    if num_passes > MAX_USEFUL_PASSES:
        text += f". Beyond {MAX_USEFUL_PASSES} times, the model mostly memorises them; add files"
    return text


def _check_round_steps(manifest: Manifest) -> str:
    run = forecast_run(manifest)
    max_steps = MEASURED_ROUND_STEPS[-1]
    if run is None or round(run.round_steps) <= max_steps:
        return ""
    return (
        "peers would synchronise too rarely: a gaming GPU would take about "
        f"{run.round_steps:,.0f} steps per round, but the default hyperparameters were only tested "
        f"with up to {max_steps}. Use a larger batch size"
    )


def _check_slots(manifest: Manifest) -> str:
    num_slots = manifest.admission.max_peers
    if (manifest.stop.peers or 0) <= num_slots:
        return ""
    return (
        f"the run would never begin, because it waits for {manifest.stop.peers} peers and admits "
        f"only {num_slots}. Lower --peers, or raise admission.max_peers"
    )


def _check_num_rounds(manifest: Manifest) -> str:
    run = forecast_run(manifest)
    return "" if run is None else few_rounds_warning(run.num_rounds, manifest.stop)


def _round_down(value: float) -> int:
    """Rounds `value` down to two significant digits, with a minimum of 1."""
    number = max(1, int(value))
    unit: int = 10 ** max(0, len(str(number)) - 2)
    return number - number % unit
