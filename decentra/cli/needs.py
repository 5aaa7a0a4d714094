"""Sentences about a run's model and what it takes, for `init` and `show`."""

from __future__ import annotations

from decentra.compression.codec import SPARSE
from decentra.config import Manifest, RunKind
from decentra.doctor.finding import gib
from decentra.doctor.forecast import describe_memory, needs, peer_memory, usual_workload
from decentra.monitoring.terminal import count, size


def describe_model(manifest: Manifest, base: str | None = None) -> str:
    """Says what the run trains, and how much of it a peer trains. `base` names its model."""
    sizes = manifest.model.size
    num_experts = manifest.model.num_experts
    num_logged = sizes.logged_dense + sizes.logged_experts
    base = base or manifest.hub or "a model that the host has"
    what = "LoRA adapters" if manifest.is_adapter else "whole weights"
    if manifest.kind is RunKind.CUSTOM:
        text = "peers bring their own model"
    elif manifest.kind is RunKind.PRETRAIN:
        start = "further" if manifest.model.is_pretrained else "from scratch"
        text = f"pretrains a model of {sizes.num_layers} layers {start}"
    elif manifest.kind is not RunKind.FINETUNE_EXPERTS:
        text = f"fine-tunes {base} with {what}"
    elif sizes.logged_dense:
        shared = "attention" if manifest.is_adapter else "shared weights"
        text = f"fine-tunes the experts and the {shared} of {base} with {what}"
    else:
        text = f"fine-tunes the experts of {base} with {what}, and nothing else"
    text += f": {count(num_logged)} parameters are trained"
    if num_experts == 1:
        return text

    num_own = sizes.logged_dense + sizes.logged_experts * manifest.experts_per_peer // num_experts
    text += f". A peer trains {manifest.experts_per_peer} of {num_experts} experts"
    text += f", {count(num_own)} parameters"
    if manifest.placement.has_fixed_shares:
        text += f", and keeps them; the run expects {manifest.placement.num_shares} peers"
    return text


def describe_needs(manifest: Manifest) -> dict[str, str]:
    """Says what a peer and the host need, by topic."""
    figures = needs(manifest)
    traffic = (
        f"every {manifest.rounds.inner_steps} steps a peer sends about "
        f"{size(figures['up_bytes_per_round'])} and receives "
        f"{size(figures['down_bytes_per_round'])}"
    )
    if manifest.rounds.every_s:
        traffic += (
            f". Rounds are at least {manifest.rounds.every_s:g} s apart for an uplink of "
            f"{manifest.rounds.up} (--upload): at most {figures['up_mb_per_hour']:.0f} MB an hour"
        )
    if manifest.codec_name in SPARSE:
        traffic += ". The largest changes are sent first"
    first_download = size(figures["first_download_bytes"])
    disk = (
        f"a peer downloads {first_download} at first and keeps up to {size(figures['disk_bytes'])}"
    )
    if manifest.hub is not None:
        disk += ", beside the base model from the Hub"
    host = (
        f"{gib(figures['host_memory_bytes'])} of memory and up to "
        f"{size(figures['host_disk_bytes'])} of disk; it receives "
        f"{size(figures['host_down_bytes_per_round'])} a round, "
        f"and sends {first_download} to a new peer"
    )
    topics = {"traffic": traffic, "disk": disk, "host": host}
    if manifest.kind is RunKind.CUSTOM:
        return topics
    return {"memory": _describe_memory(manifest)} | topics


def _describe_memory(manifest: Manifest) -> str:
    text = describe_memory(manifest, usual_workload(manifest))
    if manifest.model.size.expert_parameters:
        fewer_bits = [16, 8, 4]
    else:
        fewer_bits = [4] if manifest.is_adapter else []
    options = [
        f"{gib(peer_memory(manifest, usual_workload(manifest, bits)).total_bytes)} in {bits} bits"
        for bits in fewer_bits
        if manifest.kind.is_finetuning
    ]
    if options:
        text += f"; {', '.join(options)}"
    if manifest.kind.is_finetuning:
        text += ". That is on a CPU with rows of full length; 'join' computes it for its machine"
    return text
