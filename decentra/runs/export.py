"""``pull``: a run's model as a folder. Changes nothing in the run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from decentra.auth.invite import Invite
from decentra.compression.packet import decode_packet, max_packet_bytes
from decentra.config import Manifest, RunKind
from decentra.doctor.machine import check_room
from decentra.errors import ConfigError, RejectedPayload, Unreachable
from decentra.fragments.layout import Fragment, Layout, unpack_layout
from decentra.gossip.messages import Get
from decentra.hf.hub import weights_folder
from decentra.hf.pretrained import config_of
from decentra.hf.result import FROZEN, copy_model, merge_adapter, write_result
from decentra.hf.tokenizer import try_template_files
from decentra.ids import FragmentId, experts_of
from decentra.models.ensemble import PEERS
from decentra.protocol import log
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import Role
from decentra.protocol.names import Subject
from decentra.protocol.removal import Removal, plan_removal
from decentra.runs.access import patiently
from decentra.runs.export_experts import (
    Trained,
    write_merged_mixture,
    write_mixture,
    write_pretrained,
)
from decentra.runs.fetch import PATIENCE_S, Reader, fetch_model, reading
from decentra.runs.size_check import check_size, max_weights_bytes
from decentra.runs.weight_average import NUM_LINES, mean_of_last, state_of, updates_before
from decentra.storage.fragment_store import decode_weights
from decentra.storage.output_folder import OutputFolder
from decentra.storage.personalised import PersonalisedWeights


async def pull(
    invite: Invite,
    target: Path,
    *,
    is_merged: bool = False,
    is_last: bool = False,
    peer: str | None = None,
    is_whole: bool = False,
    without: Sequence[str] = (),
) -> dict[str, Any]:
    """Writes a run's model as a folder. Every byte that comes is verified against its digest.

    Args:
        invite: Leads to the run.
        target: A folder that is new or empty, or that an earlier pull wrote.
        is_merged: Write one whole model instead of an adapter.
        is_last: Take the newest weights. A run that pretrains otherwise gives the mean of the last.
        peer: Take the version of this peer, given by its name or id.
        is_whole: Also write the versions of all peers.
        without: Peers whose experts are set back to those of the base model.

    Raises:
        ConfigError: The options do not fit the run, or files of the user are in the way.
        Unreachable: The host does not answer.
    """
    output = OutputFolder(target, "pull")
    async with reading(invite) as run:
        manifest = run.manifest
        _check_options(manifest, is_merged, peer is not None, is_whole, bool(without))
        versions = await _versions(run, peer) if peer is not None or is_whole else {}
        weights_bytes = manifest.model.size.logged_bytes
        num_models = 1 + len(versions) if is_whole else 1
        disk_bytes = num_models * (weights_bytes + manifest.file_bytes)
        check_room(manifest, target, disk_bytes, weights_bytes)
        absolute = await asyncio.to_thread(target.absolute)
        with output.replacing() as folder:
            await _last_rounds(run)
            layout = unpack_layout(await run.file(manifest.layout_digest), manifest)
            vectors, fragment_states = await _newest_weights(run, layout)
            about: dict[str, Any] = {
                "num_rounds": log.num_rounds(fragment_states.values()),
                "rounds": {fragment: one.num_updates for fragment, one in fragment_states.items()},
                "weights": {fragment: one.weights for fragment, one in fragment_states.items()},
            }
            num_averaged = 1
            if manifest.kind is RunKind.PRETRAIN and not is_last:
                num_averaged = await _average(run, layout, vectors, fragment_states)
            if peer is not None:
                (chosen,) = versions.values()
                changes = await _changes(run, layout, fragment_states, chosen)
                for fragment, change_N in changes.items():
                    vectors[fragment].add_(change_N)
            if without:
                about["without"] = asdict(await _set_back(run, layout, vectors, without))

            trained = await _trained(run, folder, state_of(layout, vectors))
            if manifest.kind is RunKind.PRETRAIN:
                # In this thread, where Ctrl-C arrives.
                write_pretrained(folder, trained, await _lineage(run, about))
            elif is_merged:
                await _write_merged(invite, folder, trained)
                about["base"] = None
            else:
                base = await _base_of_adapter(invite, manifest, folder, absolute)
                about["base"] = _write_trained(folder, trained, base)

            for name, version in versions.items() if is_whole else ():
                try:
                    changes = await _changes(run, layout, fragment_states, version)
                except (RejectedPayload, Unreachable) as error:
                    what = f"reading the version of {name}, which is left out"
                    run.events.emit("operation-failed", what=what, reason=str(error))
                    continue
                _write_version(folder, name, trained, layout, vectors, changes, absolute)
    return {
        "ok": True,
        "dir": str(target),
        "versions": sorted(versions),
        "run": manifest.run_id(),
        "num_parameters": layout.num_elements,
        "num_averaged": num_averaged,
        "is_adapter": manifest.is_adapter and not is_merged,
        "num_bytes": 4 * layout.num_elements,
        **about,
    }


def _check_options(
    manifest: Manifest, is_merged: bool, has_peer: bool, is_whole: bool, has_without: bool
) -> None:
    if is_merged and not (manifest.is_adapter and manifest.kind.is_finetuning):
        reason = "the run's model is whole"
        if manifest.is_adapter:
            reason = "the run does not have the base model"
        raise ConfigError(
            f"--merge joins an adapter with its base model, and {reason}; leave it out"
        )
    if is_merged and is_whole:
        raise ConfigError(
            "--ensemble gives adapters for the base model, not for a merged one: leave out --merge"
        )
    if has_peer and is_whole:
        raise ConfigError("--peer gives one version and --ensemble all of them: leave one out")
    if has_without and not manifest.placement.has_fixed_shares:
        raise ConfigError(
            "--without sets back a peer's own experts, and in this run no peer owns any. "
            "'decentra rollback --before NAME' takes a run back to before a peer's first delta"
        )
    if has_without and (has_peer or is_whole):
        raise ConfigError("--without is for the common model: leave out --peer and --ensemble")


async def _newest_weights(
    run: Reader, layout: Layout
) -> tuple[dict[FragmentId, Tensor], dict[FragmentId, FragmentState]]:
    vectors = {}
    fragment_states = {}
    for fragment in layout.fragments:
        vectors[fragment.id], fragment_states[fragment.id] = await _newest(run, fragment)
    return vectors, fragment_states


async def _set_back(
    run: Reader, layout: Layout, vectors: dict[FragmentId, Tensor], names: Sequence[str]
) -> Removal:
    """Gives the experts of these peers the weights with which the run began."""
    swarm, _ = await run.client.status(with_figures=False)
    removal = plan_removal(
        swarm.shares, names, has_shared_weights=run.manifest.model.size.logged_dense > 0
    )
    for fragment in layout.fragments:
        if set(experts_of(fragment.module)) & set(removal.experts):
            first = Get(run.manifest.genesis[fragment.id])
            fetch = partial(run.host.fetch, first, 4 * fragment.num_elements)
            vectors[fragment.id] = decode_weights(
                fragment, await patiently(fetch, PATIENCE_S, run.events)
            )
    return removal


async def _trained(run: Reader, folder: Path, state: Mapping[str, Tensor]) -> Trained:
    """Fetches what goes with the trained tensors. Large files are put beside `folder`."""
    files = await run.small_files()
    try_template_files(files)
    frozen = None
    if FROZEN in run.manifest.files:
        frozen = folder.with_name(FROZEN)
        await run.save(FROZEN, frozen)
    return Trained(run.manifest, files, state, frozen)


async def _lineage(run: Reader, about: Mapping[str, Any]) -> dict[str, Any]:
    swarm, counts = await run.client.status(with_figures=False)
    of_run = {
        "id": run.manifest.run_id(),
        "name": run.manifest.name,
        "num_peers": sum(peer.role is Role.TRAINER for peer in swarm.peers),
        "num_tokens": log.num_tokens(counts.fragment_states),
    }
    return {"made_by": "swarm", "run": of_run | dict(about)}


async def _base_of_adapter(
    invite: Invite, manifest: Manifest, folder: Path, target: Path
) -> str | None:
    """Returns where an adapter's base model is. One that only the host has is put into `folder`."""
    if manifest.hub is not None or not (manifest.is_adapter and manifest.kind.is_finetuning):
        return manifest.hub
    (folder / "base").mkdir()
    copy_model(await fetch_model(invite, with_weights=True), folder / "base")
    return f"{target}/base"


def _write_trained(folder: Path, trained: Trained, base: str | None) -> str | None:
    """Writes the model as its peers have it. Returns the name of an adapter's base model."""
    if trained.manifest.kind is RunKind.FINETUNE_EXPERTS:
        return write_mixture(folder, trained, base)
    return write_result(folder, trained.files, trained.state, trained.frozen, base)


async def _write_merged(invite: Invite, folder: Path, trained: Trained) -> None:
    manifest = trained.manifest
    size = manifest.model.size
    model_bytes = 2 * (size.dense_parameters + size.expert_parameters)  # in 16 bits
    is_written_by_layer = manifest.kind is RunKind.FINETUNE_EXPERTS
    check_room(manifest, folder, model_bytes, 0 if is_written_by_layer else model_bytes)
    base = manifest.hub or str(await fetch_model(invite, with_weights=True))
    check_size(manifest, config_of(base))
    if is_written_by_layer:
        write_merged_mixture(folder, trained, base)
        return
    weights_folder(base, max_weights_bytes(manifest))
    adapter = folder.with_name("adapter")
    adapter.mkdir()
    _write_trained(adapter, trained, base)
    merge_adapter(adapter, base, folder)


async def _versions(run: Reader, member: str | None) -> dict[str, PersonalisedWeights]:
    """Returns the versions that the host has by name; with `peer`, only that peer's.

    Raises ConfigError where the host lacks that one.
    """
    versions = await run.versions()
    names = {peer: version.name for peer, version in versions.items()}
    if member is None:
        return {version.name: version for version in versions.values()}
    peer = Subject.parse(member).find(names)
    if peer is None:
        raise ConfigError(
            f"the host has no version of {member}: it has those of "
            f"{', '.join(names.values()) or 'no member'}; peers that train experts or an adapter "
            "hand in theirs when they leave"
        )
    return {names[peer]: versions[peer]}


async def _changes(
    run: Reader,
    layout: Layout,
    fragment_states: Mapping[FragmentId, FragmentState],
    version: PersonalisedWeights,
) -> dict[FragmentId, Tensor]:
    """The difference from the common weights, fp32 [N], for each fragment that has not gone back
    since. Raises RejectedPayload, Unreachable.
    """
    found = {}
    for part in version.parts:
        if (
            fragment_state := fragment_states.get(part.fragment)
        ) is not None and fragment_state.num_resets == part.num_resets:
            fragment = layout[part.fragment]
            packet = await run.host.fetch(Get(part.packet), max_packet_bytes(fragment, "int8"))
            found[part.fragment] = decode_packet(packet, fragment).dense()
    return found


def _write_version(
    folder: Path,
    name: str,
    trained: Trained,
    layout: Layout,
    common: Mapping[FragmentId, Tensor],
    changes: Mapping[FragmentId, Tensor],
    target: Path,
) -> None:
    """Writes a peer's version beside the model: of a run that pretrains, only the differences."""
    place = folder / PEERS
    place.mkdir(exist_ok=True)
    if trained.manifest.kind is RunKind.PRETRAIN:
        differences = {
            fragment: changes.get(fragment, torch.zeros_like(vector_N))
            for fragment, vector_N in common.items()
        }
        changed = {slot.name for fragment in changes for slot in layout[fragment].slots}
        state = state_of(layout, differences)
        added = {key: state[key].bfloat16() for key in changed}
        safetensors.torch.save_file(added, place / f"{name}.safetensors")
        return
    (place / name).mkdir()
    base = f"{target}/base" if (folder / "base").is_dir() else trained.manifest.hub
    vectors = {fragment: common[fragment] + changes.get(fragment, 0.0) for fragment in common}
    _write_trained(place / name, replace(trained, state=state_of(layout, vectors)), base)


async def _newest(run: Reader, fragment: Fragment) -> tuple[Tensor, FragmentState]:
    """Weights fp32 [N]. A running swarm moves on meanwhile, so it is asked again where they are."""

    async def ask() -> tuple[bytes, FragmentState]:
        fragment_state = next(
            one
            for one in (await run.client.status(with_figures=False))[1].fragment_states
            if one.fragment == fragment.id
        )
        return await run.host.fetch(
            Get(fragment_state.weights, fragment.id), 4 * fragment.num_elements
        ), fragment_state

    blob, fragment_state = await patiently(ask, PATIENCE_S, run.events)
    return decode_weights(fragment, blob), fragment_state


async def _average(
    run: Reader,
    layout: Layout,
    vectors: Mapping[FragmentId, Tensor],
    fragment_states: Mapping[FragmentId, FragmentState],
) -> int:
    """Turn the newest weights into the mean of them and those before, as far back as the host has
    the updates. Returns the number of weights in it.
    """
    newest, num_averaged = max(one.entry for one in fragment_states.values()), 1
    lines = [
        log.parse(log.line_of(signed))
        for signed in await run.client.log(max(0, newest - NUM_LINES), NUM_LINES)
    ]
    for fragment in layout.fragments:
        packets = list[bytes]()
        with suppress(Unreachable):
            for update in updates_before(fragment_states[fragment.id], lines):
                packets.append(
                    await run.host.fetch(Get(update), max_packet_bytes(fragment, "fp32"))
                )
        mean_of_last(vectors[fragment.id], packets, fragment)
        num_averaged = max(num_averaged, len(packets) + 1)
    return num_averaged


async def _last_rounds(run: Reader) -> None:
    """Wait for the end of a run that is ending, so that the model has its last rounds."""
    deadline, is_said = time.monotonic() + PATIENCE_S, False
    while time.monotonic() < deadline:
        swarm, _ = await run.client.status(with_figures=False)
        if not swarm.is_stopping or swarm.is_over:
            return
        if not is_said:
            run.events.emit("waiting", reason="the run is ending; waiting for its last rounds")
        is_said = True
        await asyncio.sleep(1.0)
    run.events.emit(
        "waiting",
        reason="the run's last rounds take longer; this is its newest model, pull again for the last one",
    )
