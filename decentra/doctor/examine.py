"""All checks in order. Decides which apply; judges nothing itself."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from decentra.auth.invite import Invite
from decentra.config import RunKind
from decentra.doctor import machine, network
from decentra.doctor.finding import Finding, Level, failure
from decentra.errors import DecentraError

if TYPE_CHECKING:
    from decentra.config import Manifest

HOST_PORTS = (7410, 7411)  # 'decentra host' listens there: bootstrap node, averaging service


async def examine(state_dir: Path, invite: Invite | None) -> list[Finding]:
    """Every finding, in order. Without an invite the machine is judged as a host, with one as a
    peer of that run.

    Takes a few seconds, at most about two minutes.
    """
    found = [
        *await asyncio.to_thread(machine.check_disk, state_dir),
        *machine.check_keys(state_dir),
    ]
    found += machine.check_memory()
    if invite is None:
        found += await asyncio.to_thread(machine.check_ports, HOST_PORTS)
    async with network.probe_node(found) as node:
        if invite is not None:
            found += await network.check_bootstrap(invite.bootstrap, node)
    if invite is not None:
        of_service, manifest = await network.ask_service(invite)
        found += of_service
        if manifest is not None:
            found += await asyncio.to_thread(_check_run, manifest)
    return found


def _check_run(manifest: Manifest) -> list[Finding]:
    """Whether this machine's memory and embedded text fit the run."""
    from decentra.data.domains import differing_held_out
    from decentra.doctor.forecast import needs, rate_warning, usual_workload

    found = []
    if manifest.kind is not RunKind.CUSTOM:
        least = replace(usual_workload(manifest, bits=4), num_experts=1, place="disk")
        least_bytes = int(needs(manifest, least)["memory_bytes"])
        found += machine.check_memory(least_bytes, int(needs(manifest)["memory_bytes"]))
    if warning := rate_warning(manifest):
        found.append(
            Finding(
                "learning rate",
                Level.WARN,
                warning,
                "ask the organiser for a run with a lower train.lr",
            )
        )
    if manifest.data.held_out:
        try:
            differing = differing_held_out(manifest.data)
        except DecentraError as error:
            return [
                *found,
                failure("embedded text", error, "join with text of your own: --data FOLDER"),
            ]
        if differing:
            what = f"{', '.join(differing)} differ from the organiser's (another Python, torch or sympy): held-out losses do not compare"
            found.append(
                Finding(
                    "embedded text",
                    Level.WARN,
                    what,
                    "install the organiser's versions, or ignore your own held-out losses",
                )
            )
        else:
            found.append(
                Finding(
                    "embedded text",
                    Level.OK,
                    f"held-out text of {', '.join(manifest.data.held_out)} is the organiser's",
                )
            )
    return found
