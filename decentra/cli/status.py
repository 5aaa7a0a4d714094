"""`decentra status`: shows the current state of a run, once or continuously."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentra.cli.app import (
    InviteArg,
    JsonOpt,
    app,
    configure_logging,
    organiser_folder,
    parse_invite_argument,
)
from decentra.cli.output import print_json
from decentra.errors import Unreachable
from decentra.runtime.system import shell_command

if TYPE_CHECKING:
    from rich.console import RenderableType

    from decentra.monitoring.status import RunReport
    from decentra.protocol.auth.invite import Invite
    from decentra.runtime.event_loop import StopRequest


@app.command()
def status(
    invite_source: InviteArg,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="refresh until Ctrl-C")] = False,
    interval_s: Annotated[
        float,
        typer.Option("--every", min=0.2, help="seconds between refreshes"),
    ] = 2.0,
    details: Annotated[
        bool,
        typer.Option("--details", help="also list each part of the model and its trainers"),
    ] = False,
    as_json: JsonOpt = False,
) -> None:
    """Show a run's loss, its peers, and what it is waiting for."""
    configure_logging()
    from rich.console import Console

    from decentra.monitoring.terminal import render_status
    from decentra.runtime.event_loop import run_main, run_once

    invite = parse_invite_argument(invite_source)
    run_dir = organiser_folder(invite_source)
    if watch and not as_json:
        run_main(lambda stop: _watch(invite, run_dir, stop, interval_s, with_modules=details))
        return
    snapshot = run_once(lambda: _fetch_snapshot(invite, run_dir))
    if as_json:
        print_json(snapshot)
    else:
        Console(markup=False).print(render_status(snapshot, with_modules=details))


async def _fetch_snapshot(invite: Invite, run_dir: Path | None) -> RunReport:
    from decentra.monitoring.status import build_status
    from decentra.runs.reading.sources import HostOrPeers

    try:
        async with HostOrPeers(invite) as source:
            return build_status(await source.live_status(), run_dir=run_dir)
    except Unreachable as error:
        if run_dir is None:
            raise
        start = shell_command("decentra", "host", run_dir)
        raise Unreachable(
            f"the host of {run_dir} is not responding. 'decentra pull' works without the host. To "
            f"start the host, run: {start}. Details: {error}"
        ) from None


async def _watch(
    invite: Invite,
    run_dir: Path | None,
    stop: StopRequest,
    interval_s: float,
    *,
    with_modules: bool,
) -> None:
    """Refreshes the status every `interval_s` seconds, until Ctrl-C or the end of the run."""
    import asyncio

    from rich.text import Text

    from decentra.monitoring.status import build_status
    from decentra.monitoring.terminal import render_status
    from decentra.runs.reading.sources import HostOrPeers

    async with HostOrPeers(invite) as source:
        with _open_display() as display:
            while not stop.event.is_set():
                try:
                    snapshot = build_status(await source.live_status(), run_dir=run_dir)
                except Unreachable as error:
                    display(Text(f"{error}; trying again", "yellow"))
                else:
                    display(render_status(snapshot, with_modules=with_modules))
                    if snapshot["is_over"]:
                        return
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.event.wait(), interval_s)


@contextmanager
def _open_display() -> Iterator[Callable[[RenderableType], None]]:
    """Yields a display function that redraws in a terminal, and appends to any other stdout."""
    from rich.console import Console
    from rich.live import Live

    console = Console(markup=False)
    if not console.is_terminal:
        yield console.print
        return
    with Live("", console=console, auto_refresh=False, vertical_overflow="crop") as live:
        yield lambda content: live.update(content, refresh=True)
