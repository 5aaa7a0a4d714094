"""``pull``: a run's model as a folder. Changes nothing in the run."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor

from decentra.delta.flat import scatter
from decentra.delta.packet import decode_packet, max_packet_bytes
from decentra.errors import ConfigError, RejectedPayload, Unreachable
from decentra.hf.checkpoint import save_checkpoint
from decentra.hf.pretrained import ADAPTER
from decentra.hf.result import FROZEN, copy_model, merge_adapter, write_result
from decentra.ids import FragmentId
from decentra.invite import Invite
from decentra.member.exchange import Get
from decentra.member.versions import Version
from decentra.member.weights import decode_weights
from decentra.model.decoder import layout_for
from decentra.model.whole import MEMBERS
from decentra.modular.layout import Fragment, Layout, unpack_layout
from decentra.processes.access import patiently
from decentra.protocol import log
from decentra.protocol.log import Standing
from decentra.status.averaged import NUM_LINES, mean_of_last, state_of, updates_before
from decentra.status.reading import fetch_status
from decentra.training.fetch import PATIENCE_S, Reader, fetch_model, reading


async def pull(
    invite: Invite,
    target: Path,
    *,
    is_merged: bool = False,
    is_last: bool = False,
    member: str | None = None,
    is_whole: bool = False,
) -> dict[str, Any]:
    """The mean of the last weights as a model's folder; every byte that comes is verified against
    its digest.

    ``is_merged``: of an adapter's run, one whole model instead of the adapter. ``is_last``: the
    newest weights, which a model that members brought always has. ``member``: the version of this
    one. ``is_whole``: the versions of all members as well.
    """
    async with reading(invite) as run:
        manifest, shapes = run.manifest, run.manifest.model.layout
        if is_merged and (ADAPTER not in manifest.files or manifest.sft is None):
            what = (
                "the run does not have the base model"
                if ADAPTER in manifest.files
                else "the run's model is whole"
            )
            raise ConfigError(
                f"--merge joins an adapter with its base model, and {what}; leave it out"
            )
        if member is not None and is_whole:
            raise ConfigError("--member gives one version and --whole all of them: leave one out")
        versions = await _versions(run, member) if member is not None or is_whole else {}
        absolute = await asyncio.to_thread(target.absolute)
        with written_whole(target) as folder:
            await _last_rounds(run)
            layout = (
                layout_for(manifest)
                if shapes is None
                else unpack_layout(await run.file(shapes), manifest)
            )
            found = {one.id: await _newest(run, one) for one in layout.fragments}
            vectors, standings = (
                {f: vector_N for f, (vector_N, _) in found.items()},
                {f: standing for f, (_, standing) in found.items()},
            )
            num_averaged = (
                1
                if is_last or shapes is not None
                else await _average(run, layout, vectors, standings)
            )
            if member is not None:
                for fragment, change_N in (
                    await _changes(run, layout, standings, versions[member])
                ).items():
                    vectors[fragment].add_(change_N)
            state = state_of(layout, vectors)
            about: dict[str, Any] = {"rounds": {f: one.num_moves for f, one in standings.items()}}
            about["weights"] = {f: one.weights for f, one in standings.items()}
            if shapes is not None:
                about["base"] = await _save_brought(run, invite, folder, state, absolute, is_merged)
            else:
                _, snap = await fetch_status(run.client, manifest)
                num_members = sum(m["role"] == "trainer" for m in snap["members"])
                of_run = {
                    "id": manifest.run_id(),
                    "name": manifest.name,
                    "num_members": num_members,
                    "num_tokens": snap["num_tokens"],
                }
                # in this thread, where Ctrl-C arrives
                save_checkpoint(
                    folder,
                    manifest,
                    state.items(),
                    {"made_by": "swarm", "run": of_run | about},
                    await run.small_files(),
                )
            for name, version in versions.items() if is_whole else ():
                try:
                    changes = await _changes(run, layout, standings, version)
                except (RejectedPayload, Unreachable) as error:
                    run.events.emit(
                        "operation-failed",
                        what=f"reading the version of {name}, which is left out",
                        why=str(error),
                    )
                    continue
                await _save_version(run, folder, name, layout, vectors, changes, absolute)
    return {
        "ok": True,
        "dir": str(target),
        "versions": sorted(versions),
        "run": manifest.run_id(),
        "num_parameters": sum(t.numel() for t in state.values()),
        "num_averaged": num_averaged,
        "num_bytes": 4 * layout.num_elements,
        **about,
    }


async def _save_brought(
    run: Reader,
    invite: Invite,
    folder: Path,
    state: Mapping[str, Tensor],
    target: Path,
    is_merged: bool,
) -> str | None:
    """Write the model as its members have it. Returns where the base model of an adapter is; empty
    where only they know that.
    """
    files, base, frozen = await run.small_files(), run.manifest.hub, None
    if FROZEN in run.manifest.files:
        await run.save(FROZEN, frozen := folder.with_name(FROZEN))
    if ADAPTER in files and run.manifest.sft is not None and base is None:
        source = await fetch_model(invite, with_weights=True)
        base = str(source) if is_merged else f"{target}/base"
        if not is_merged:
            (folder / "base").mkdir()
            copy_model(source, folder / "base")
    if not is_merged:
        return write_result(folder, files, state, frozen, base)
    (adapter := folder.with_name("adapter")).mkdir()
    write_result(adapter, files, state, frozen, base)
    merge_adapter(adapter, base or "", folder)
    return None


async def _versions(run: Reader, member: str | None) -> dict[str, Version]:
    """Those that the host has. Raises ConfigError where it lacks the one of ``member``."""
    found = await run.versions()
    if member is not None and member not in found:
        here = f"it has those of {', '.join(found) or 'no member'}; members that train experts or an adapter hand in theirs when they leave"
        raise ConfigError(f"the host has no version of {member}: {here}")
    return found


async def _changes(
    run: Reader, layout: Layout, standings: Mapping[FragmentId, Standing], version: Version
) -> dict[FragmentId, Tensor]:
    """The difference from the common weights, fp32 [N], for each fragment that has not gone back
    since. Raises RejectedPayload, Unreachable.
    """
    found = {}
    for part in version.parts:
        if (
            standing := standings.get(part.fragment)
        ) is not None and standing.num_resets == part.num_resets:
            fragment = layout[part.fragment]
            packet = await run.host.fetch(Get(part.packet), max_packet_bytes(fragment, "int8"))
            found[part.fragment] = decode_packet(packet, fragment).dense()
    return found


async def _save_version(
    run: Reader,
    folder: Path,
    name: str,
    layout: Layout,
    common: Mapping[FragmentId, Tensor],
    changes: Mapping[FragmentId, Tensor],
    target: Path,
) -> None:
    """Beside the model: an adapter as PEFT loads it, or for our decoder what is added to its
    experts.
    """
    (place := folder / MEMBERS).mkdir(exist_ok=True)
    if run.manifest.model.layout is None:
        added = {
            slot.name: values.bfloat16()
            for f, change_N in changes.items()
            for slot, values in scatter(change_N, layout[f])
        }
        safetensors.torch.save_file(added, place / f"{name}.safetensors")
        return
    (place / name).mkdir()
    base = f"{target}/base" if (folder / "base").is_dir() else run.manifest.hub
    frozen = folder.with_name(FROZEN)
    state = state_of(
        layout, {fragment: common[fragment] + changes.get(fragment, 0.0) for fragment in common}
    )
    write_result(
        place / name, await run.small_files(), state, frozen if frozen.exists() else None, base
    )


async def _newest(run: Reader, fragment: Fragment) -> tuple[Tensor, Standing]:
    """Weights fp32 [N]. A running swarm moves on meanwhile, so it is asked again where they are."""

    async def ask() -> tuple[bytes, Standing]:
        standing = next(
            one for one in (await run.client.status())[1].standings if one.fragment == fragment.id
        )
        return await run.host.fetch(
            Get(standing.weights, fragment.id), 4 * fragment.num_elements
        ), standing

    blob, standing = await patiently(ask, PATIENCE_S, run.events)
    return decode_weights(fragment, blob), standing


async def _average(
    run: Reader,
    layout: Layout,
    vectors: Mapping[FragmentId, Tensor],
    standings: Mapping[FragmentId, Standing],
) -> int:
    """Turn the newest weights into the mean of them and those before, as far back as the host has
    the updates. Returns the number of weights in it.
    """
    newest, num_averaged = max(one.entry for one in standings.values()), 1
    lines = [
        log.parse(log.line_of(sealed))
        for sealed in await run.client.log(max(0, newest - NUM_LINES), NUM_LINES)
    ]
    for fragment in layout.fragments:
        packets = list[bytes]()
        with suppress(Unreachable):
            for update in updates_before(standings[fragment.id], lines):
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
        swarm, _ = await run.client.status()
        if not swarm.is_stopping or swarm.is_over:
            return
        if not is_said:
            run.events.emit("waiting", why="the run is ending; waiting for its last rounds")
        is_said = True
        await asyncio.sleep(1.0)
    run.events.emit(
        "waiting",
        why="the run's last rounds take longer; this is its newest model, pull again for the last one",
    )


@contextmanager
def written_whole(target: Path) -> Iterator[Path]:
    """A folder to write into, whose files are ``target``'s once the block is done; until then, and
    after an error, ``target`` is as it was.
    """
    if target.exists() and not target.is_dir():
        raise ConfigError(f"{target} is a file; give a folder that is new or may be written over")
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(
        prefix=f".{target.name}.", dir=target if target.is_dir() else target.parent
    ) as scratch:
        made = Path(scratch) / "made"
        made.mkdir()
        yield made
        target.mkdir(exist_ok=True)
        # transformers would load an adapter, or parts of it, together with the new model
        for old in target.iterdir():
            if old.name in ("base", MEMBERS) and old.is_dir():
                shutil.rmtree(old)
            elif (
                old.name.startswith("adapter_")
                or ".safetensors" in old.name
                or old.name in ("config.json", "decentra.json")
            ):
                old.unlink()
        for file in made.iterdir():
            if (target / file.name).is_dir():
                shutil.rmtree(target / file.name)
            file.replace(target / file.name)
