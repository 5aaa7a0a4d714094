"""Chooses where a run is read from: its host, its peers, or a folder."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from decentra.errors import DecentraError, Unreachable
from decentra.protocol.auth.invite import Invite
from decentra.runs import peer_state
from decentra.runs.reading.admissions import find_admissions
from decentra.runs.reading.folder_reader import open_peer_folder, open_run_folder
from decentra.runs.reading.reader import RunReader, open_reader
from decentra.runs.run_dir import LOG_FILE, RunDir


@asynccontextmanager
async def open_source(
    source: Invite | Path, *, own_folder: Path | None = None, needs_weights: bool = True
) -> AsyncIterator[RunReader]:
    """Opens a run for reading.

    Args:
        source: An invite, a peer's state directory, or the run's folder. That folder is only read
            if its host does not answer, since the host may have moved to another machine.
        own_folder: The state directory of a peer that has just left the invite's run. It tells
            where the host is now, and spares the download. No other peers are asked.
        needs_weights: See `open_reader`.

    Raises:
        ConfigError: The folder has no run, or no weights.
        Unreachable: The host of an invite does not answer, and no peer answers this user.
        IntegrityError: The folder's log was edited.
    """
    async with AsyncExitStack() as stack:
        reader: RunReader
        if isinstance(source, Invite) and own_folder is not None:
            reader = await _open_host_with_folder(stack, source, own_folder)
        elif isinstance(source, Invite):
            reader = await _open_host_or_peers(stack, source, needs_weights)
        elif (source / peer_state.RUN_KEY_FILE).is_file():
            reader = stack.enter_context(open_peer_folder(source))
        else:
            reader = await _open_host_or_folder(stack, RunDir(source))
        yield reader


async def _open_host_with_folder(stack: AsyncExitStack, invite: Invite, root: Path) -> RunReader:
    local = None
    known = None
    with suppress(DecentraError, OSError):  # the host has everything that a damaged folder lacks
        local = stack.enter_context(open_peer_folder(root))
        known = (await local.status()).state
    return await stack.enter_async_context(open_reader(invite, local=local, known=known))


async def _open_host_or_peers(
    stack: AsyncExitStack, invite: Invite, needs_weights: bool
) -> RunReader:
    try:
        reader = await stack.enter_async_context(open_reader(invite, needs_weights=needs_weights))
    except Unreachable as host_error:
        if not find_admissions(invite):
            raise
        try:
            return await _open_through_peers(stack, invite, needs_weights)
        except (Unreachable, ImportError) as error:
            raise Unreachable(f"{host_error}; {error}") from None
    if needs_weights:
        with suppress(DecentraError):  # what peers report must not break `pull`
            await reader.live_status()
    return reader


async def _open_through_peers(
    stack: AsyncExitStack, invite: Invite, needs_weights: bool
) -> RunReader:
    """Returns the host if the peers know where it has moved, and else the peers."""
    from decentra.runs.reading.peer_reader import open_peer_reader  # it needs hivemind

    peers = await stack.enter_async_context(open_peer_reader(invite, find_admissions(invite)))
    status = await peers.status()
    if not set(status.state.addresses) <= set(invite.services):
        with suppress(Unreachable):
            moved_host = open_reader(invite, needs_weights=needs_weights, known=status.state)
            return await stack.enter_async_context(moved_host)
    if needs_weights:
        reason = (
            f"the invite's host is away, so the model comes from peers: {status.view_of} has the "
            f"log up to entry {status.state.number}"
        )
        peers.events.emit("reading-peers", reason=reason)
    return peers


async def _open_host_or_folder(stack: AsyncExitStack, run: RunDir) -> RunReader:
    try:
        return await stack.enter_async_context(open_reader(run.invite()))
    except DecentraError:
        if not (run.host / LOG_FILE).is_file():
            raise
    return stack.enter_context(open_run_folder(run))
