"""Reads a run from its averaging service: how it is now, its log, checked line by line, and the
loss of its peers over time. Changes nothing.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from decentra.auth.credentials import TrustChain
from decentra.auth.invite import Invite
from decentra.averaging.client import AveragingClient
from decentra.config import Manifest
from decentra.ids import short
from decentra.monitoring.history import (
    RollbackRecord,
    count_rounds,
    labels,
    loss_curves,
    merges,
    rollbacks,
    to_csv,
    tokens_per_expert,
    tokens_per_peer,
)
from decentra.monitoring.plot import loss_text
from decentra.monitoring.progress import FIRST, SHARED
from decentra.monitoring.snapshot import snapshot, words_for_progress
from decentra.monitoring.terminal import count
from decentra.protocol import log
from decentra.protocol.messages import PeerProgress

PAGE = 2000


@asynccontextmanager
async def watching(invite: Invite) -> AsyncIterator[AveragingClient]:
    """A client that can only read."""
    client = AveragingClient(
        invite.services, TrustChain(invite.run_id, invite.run_public), token=invite.token
    )
    try:
        yield client
    finally:
        await client.close()


async def fetch_status(
    client: AveragingClient, manifest: Manifest | None = None
) -> tuple[Manifest, dict[str, Any]]:
    """The run's snapshot; the manifest is fetched once and handed back."""
    known = manifest if manifest is not None else (await client.describe())[0]
    return known, snapshot(known, *await client.status())


@dataclass(frozen=True)
class History:
    manifest: Manifest
    lines: list[log.LogEntry]
    progress: list[PeerProgress]


async def read(invite: Invite, earlier: History | None = None) -> History:
    """All that the service can tell of the past. Raises IntegrityError where the log's chain or the
    service's signature does not hold.

    ``earlier``: its lines are not read again.
    """
    lines = [] if earlier is None else list(earlier.lines)
    checked = log.HashChain(lines[-1].number, lines[-1].digest) if lines else log.HashChain()
    async with watching(invite) as client:
        manifest, _ = await client.describe()
        while page := await client.log(checked.number, PAGE):
            lines += (checked.accept(log.line_of(signed), may_skip=True) for signed in page)
        return History(manifest, lines, await client.progress())


def summary(history: History, csv_file: Path | None) -> dict[str, Any]:
    """Sums for people and programs; writes the losses into a file if one is given."""
    manifest, progress = history.manifest, history.progress
    entries = [line.entry for line in history.lines]
    done = merges(entries)
    if csv_file is not None:
        csv_file.write_text(to_csv(progress))
    return {
        "ok": True,
        "run": manifest.run_id(),
        "name": manifest.name,
        "num_entries": len(entries),
        "rounds_merged": len(done),
        "update_bytes": sum(r.num_bytes for r in done),
        "tokens_per_expert": tokens_per_expert(entries, manifest.model.num_experts),
        "tokens_per_peer": tokens_per_peer(entries),
        "csv": None if csv_file is None else str(csv_file),
        "rounds": [asdict(r) for r in done],
        "progress": [asdict(one) for one in progress],
        "rollbacks": [asdict(one) for one in rollbacks(history.lines)],
    }


def describe_history(history: History, found: dict[str, Any]) -> str:
    """The loss as a plot in text, and sums."""
    names, tokens = labels(history.progress), found["tokens_per_peer"]
    peers = ", ".join(
        f"{names.get(peer, short(peer))} {count(tokens[peer])}"
        for peer in sorted(tokens, key=lambda p: -tokens[p])[:8]
    )
    of_run = {one.peer: one.points[-1] for one in history.progress if one.peer in (SHARED, FIRST)}
    better = (
        words_for_progress(of_run[SHARED].loss, of_run[FIRST].loss, of_run[SHARED].time_s)
        if len(of_run) == 2
        else ""
    )
    experts = ", ".join(
        f"{expert}: {count(num)}" for expert, num in enumerate(found["tokens_per_expert"])
    )
    back = "".join(f"\n{RollbackRecord(**one)}" for one in found["rollbacks"][-5:])
    return (
        f"{loss_text(history.manifest, loss_curves(history.progress))}\n"
        f"{found['num_entries']} entries of the log checked, {count_rounds(history.lines)} rounds\n"
        f"tokens in them, of peers: {peers}\n"
        f"of experts: {experts}{back}{better and chr(10) + better}"
    )
