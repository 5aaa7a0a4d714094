"""Chooses how many experts a peer adapts in a sync run. No I/O.

With LoRA, a smaller share saves little memory and costs accuracy, most of all for the peer with the
fewest rows. Every peer downloads all updates anyway, so a share is as large as its uploads allow.
"""

from __future__ import annotations

from decentra.config import Manifest
from decentra.runs.creating import defaults
from decentra.runtime.units import format_duration


def upload_s(manifest: Manifest, num_experts: int) -> float:
    """Returns the seconds for which a peer with this share uploads, in all rounds."""
    size = manifest.model.size
    num_in_share = size.trainable_experts * num_experts // manifest.model.num_experts
    experts_s = defaults.sliced_upload_s(num_in_share, manifest, manifest.codec.experts)
    return defaults.sliced_upload_s(size.trainable_dense, manifest) + experts_s


def choose_share(manifest: Manifest) -> tuple[int | None, str]:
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
