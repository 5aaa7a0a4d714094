"""Chooses how many experts a peer trains: as many as memory and the uplink allow. No I/O.

A share exists so that a model may be larger than one peer could train. Every peer downloads all
updates anyway, and a smaller share costs accuracy.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable

from decentra.config import Manifest
from decentra.devices import feasibility, forecast
from decentra.devices.plan import Machine, PlanRequest, preferred_shares
from decentra.runs.creating import defaults, scaling
from decentra.runtime.devices import Accelerator
from decentra.runtime.units import format_bytes, format_duration, format_gib

# Its main memory is no limit here: `feasibility` warns of that.
USUAL_MACHINE = Machine(
    free_bytes=1 << 60,
    accelerators=(Accelerator("cuda:0", "a gaming GPU", feasibility.USUAL_GPU_BYTES),),
)

# ---------------------------------------------------------------- pretraining


def choose_pretraining_share(
    model: scaling.ModelScale, with_share: Callable[[int | None], Manifest]
) -> tuple[int, str]:
    """Returns the largest share that a usual GPU trains without offloading, on the run's uplink.

    A larger share makes a round longer. The uplink allows that while a GPU's round has no more
    steps than were measured, or than it has with an even share.

    Args:
        model: The model.
        with_share: Returns the run with this share, or with all experts, and with the batch and the
            rounds that follow from it.

    Returns:
        Its size, and the reason for the organiser.
    """
    whole = with_share(None)
    num_all = whole.model.num_experts
    num_even = feasibility.min_share(whole)
    group_size = len(whole.expert_groups()[0])
    sizes = [*range(1, group_size), *whole.share_sizes(group_size, num_all)]
    workloads = preferred_shares(USUAL_MACHINE, whole, PlanRequest(), sizes)
    fitting = [size for size, workload in workloads.items() if workload.place == "device"]
    gpu = f"a GPU of {format_gib(feasibility.USUAL_GPU_BYTES)}"
    if not fitting:
        return num_even, f"each peer trains {num_even} of {num_all} experts; no share fits {gpu}"

    def round_steps(size: int) -> float:
        manifest = with_share(size)
        return scaling.gpu_round_steps(model, manifest, forecast.round_s(manifest))

    max_steps = max(scaling.MAX_ROUND_STEPS, round_steps(num_even))
    num_small = sum(size <= num_even for size in fitting)
    num_allowed = bisect_right(fitting, max_steps, lo=max(1, num_small), key=round_steps)
    share = fitting[num_allowed - 1]

    if share == num_all:
        reason = f"each peer trains all {num_all} experts, since they fit {gpu}"
    elif share == fitting[-1]:
        reason = f"each peer trains {share} of {num_all} experts, the most that fit {gpu}"
    else:
        reason = (
            f"each peer trains {share} of {num_all} experts, since more would make the rounds too "
            f"long at {whole.rounds.up} (--upload)"
        )
    traffic = forecast.forecast_resources(with_share(share))
    reason += (
        f". In a round it sends {format_bytes(traffic['up_bytes_per_round'])}, "
        f"and receives {format_bytes(traffic['down_bytes_per_round'])}"
    )
    if share < num_even:
        num_peers = math.ceil(num_all / share)
        reason += f". With fewer than {num_peers} such peers, some experts rest"
    return share, reason


# ---------------------------------------------------------------- an adapter in a sync run


def upload_s(manifest: Manifest, num_experts: int) -> float:
    """Returns the seconds for which a peer with this share uploads, in all rounds."""
    size = manifest.model.size
    num_in_share = size.trainable_experts * num_experts // manifest.model.num_experts
    experts_s = defaults.sliced_upload_s(num_in_share, manifest, manifest.codec.experts)
    return defaults.sliced_upload_s(size.trainable_dense, manifest) + experts_s


def choose_adapter_share(manifest: Manifest) -> tuple[int | None, str]:
    """Returns the largest share whose uploads take at most `defaults.TRANSFER_BUDGET_S`.

    Args:
        manifest: A sync run with an adapter, with its sizes. No share is smaller than its own.

    Returns:
        Its size, or None if the experts are split evenly. And the reason for the organiser, which
        is empty if there was no choice.
    """
    num_all = manifest.model.num_experts
    num_least = manifest.experts_per_peer
    if num_least == num_all:
        return None, ""
    _, *larger = manifest.share_sizes(num_least, num_all)
    fitting = [size for size in larger if upload_s(manifest, size) <= defaults.TRANSFER_BUDGET_S]
    share = max(fitting, default=None)

    duration = format_duration(max(1, upload_s(manifest, num_all)))
    uploads = f"at {manifest.rounds.up}, a peer with all of them uploads for {duration} in the run"
    if share == num_all:
        reason = f"each peer trains all {num_all} experts, which gives the best model: {uploads}"
    else:
        reason = (
            f"each peer trains {share or num_least} of {num_all} experts, because {uploads}. "
            "A faster --upload or --num-experts makes the shares larger, and the model better"
        )
    if share is not None and manifest.placement.has_fixed_shares:
        reason += (
            ". The shares overlap, so 'pull --without' cannot take out one peer's experts alone; "
            "--no-shared gives each expert one owner"
        )
    return share, reason
