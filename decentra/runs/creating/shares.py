"""Chooses the default expert share, which is the number of MoE experts that each peer trains.

Training only a subset of the experts on each peer allows a larger model than one peer could train.
However, a smaller share reduces accuracy, and it saves no download traffic because every peer
receives the updates of all experts. In pretraining, a peer therefore trains as many experts as fit
in its memory, and a slow link gets sparser deltas. An adapter's share is limited by the upload.
"""

from decentra.config import Manifest, Settings
from decentra.devices import feasibility
from decentra.devices.plan import Machine, PlanRequest, preferred_shares
from decentra.runs.creating.adapter_settings import TRANSFER_BUDGET_S, sync_upload_s
from decentra.runs.creating.scaling import ModelScale
from decentra.runtime import activity
from decentra.runtime.devices import Accelerator
from decentra.runtime.units import format_duration

# Main memory is treated as unlimited here, because `feasibility` warns about it separately.
REFERENCE_MACHINE = Machine(
    free_bytes=1 << 60,
    accelerators=(Accelerator("cuda:0", "a gaming GPU", feasibility.USUAL_GPU_BYTES),),
)


def choose_share(request: Manifest, given: Settings, model: ModelScale | None) -> int | None:
    """Returns the number of experts per peer, or None to keep that of `request`.

    Args:
        request: The preset and the organiser's settings, with the model's sizes.
        given: The organiser's settings alone.
        model: In pretraining, the dimensions for the scaling laws.
    """
    if not request.has_experts or given["placement"].get("experts_per_peer"):
        return None
    if model is not None and request.placement.fills_memory:
        # A model whose experts do not all fit is large enough to get the longest sequences.
        length = request.sft_arguments["max_length"] or model.max_length
        sft = request.sft_arguments | {"max_length": length}
        return typical_share(request.model_copy(update={"sft": sft}))
    if not (request.is_adapter and request.is_sync and request.model.size.trainable_dense):
        return None
    num_experts, reason = choose_adapter_share(request)
    if reason:
        activity.print_line(reason)
    return num_experts


# ---------------------------------------------------------------- pretraining


def typical_share(manifest: Manifest) -> int:
    """Returns the most experts that a usual GPU trains without offloading, if it can train any.

    The forecasts and the size of the expert groups assume this share. If nothing fits that GPU, it
    is an even split of the experts.
    """
    group_size = len(manifest.expert_groups()[0])
    sizes = [*range(1, group_size), *manifest.share_sizes(group_size, manifest.model.num_experts)]
    workloads = preferred_shares(REFERENCE_MACHINE, manifest, PlanRequest(), sizes)
    feasible_sizes = [size for size, workload in workloads.items() if workload.place == "device"]
    return max(feasible_sizes, default=feasibility.min_share(manifest))


# ---------------------------------------------------------------- adapters in sync runs


def upload_s(manifest: Manifest, num_experts: int) -> float:
    """Returns the total upload time in seconds for a peer that trains `num_experts` experts."""
    size = manifest.model.size
    num_in_share = size.trainable_experts * num_experts // manifest.model.num_experts
    experts_s = sync_upload_s(num_in_share, manifest, manifest.codec.experts)
    return sync_upload_s(size.trainable_dense, manifest) + experts_s


def choose_adapter_share(manifest: Manifest) -> tuple[int | None, str]:
    """Returns the largest expert share whose upload time is within `TRANSFER_BUDGET_S`.

    Args:
        manifest: The manifest of a sync adapter run, including the model sizes. Its
            `experts_per_peer` is the minimum share.

    Returns:
        A tuple of the number of experts per peer (None for an even split) and an explanation to
        show to the organiser. The explanation is empty if only one share size is possible.
    """
    total_experts = manifest.model.num_experts
    min_experts = manifest.experts_per_peer
    if min_experts == total_experts:
        return None, ""
    _, *larger_sizes = manifest.share_sizes(min_experts, total_experts)
    feasible_sizes = [
        size for size in larger_sizes if upload_s(manifest, size) <= TRANSFER_BUDGET_S
    ]
    share = max(feasible_sizes, default=None)

    duration = format_duration(max(1, upload_s(manifest, total_experts)))
    uploads = (
        f"at {manifest.rounds.up}, training all experts takes {duration} of upload time per peer "
        "over the whole run"
    )
    if share == total_experts:
        reason = (
            f"each peer trains all {total_experts} experts, which gives the best model: {uploads}"
        )
    else:
        reason = (
            f"each peer trains {share or min_experts} of {total_experts} experts, "
            f"because {uploads}. "
            "Raise --upload or --num-experts to train more experts per peer, which improves the "
            "model"
        )
    if share is not None and manifest.placement.has_fixed_shares:
        reason += (
            ". The peers' expert assignments overlap, so 'pull --without' cannot remove a single "
            "peer's experts; --no-shared gives each expert one owner"
        )
    return share, reason
