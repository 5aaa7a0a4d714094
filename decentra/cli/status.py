"""`decentra status`: shows the state of a run once, continuously, or when the run has ended."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated
lazy import asyncio

import typer
lazy from rich.console import Console, RenderableType
lazy from rich.live import Live
lazy from rich.text import Text

from decentra.cli.app import (
    InviteArg,
    JsonOpt,
    app,
    configure_logging,
    configure_plain_logging,
    organiser_folder,
    parse_invite_argument,
)
from decentra.cli.output import print_error, print_json
from decentra.errors import Unreachable
from decentra.runtime.system import shell_command
lazy from decentra.monitoring.outcome import describe_failure
lazy from decentra.monitoring.report import RunReport
lazy from decentra.monitoring.status import build_status
lazy from decentra.monitoring.terminal import render_status
lazy from decentra.monitoring.waiting import wait_for_end
lazy from decentra.protocol.auth.invite import Invite
lazy from decentra.runs.reading.reader import open_reader
lazy from decentra.runs.reading.sources import HostOrPeers
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import StopRequest, run_main, run_once

RECONNECT_TIMEOUT_S = 600.0  # long enough for the host's machine to reboot


@app.command()
def status(
    invite_source: InviteArg,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="refresh until Ctrl-C")] = False,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="return when the run has ended; the exit code is 0 for a result, 7 if the run was "
            "stopped early, and 8 if its model is untrained, has diverged or has not improved",
        ),
    ] = False,
    patience_s: Annotated[
        float,
        typer.Option(
            "--patience",
            min=0,
            help="with --wait, exit with code 3 once the host has been unreachable for this many "
            "seconds; 'inf' never gives up",
        ),
    ] = RECONNECT_TIMEOUT_S,
    interval_s: Annotated[
        float,
        typer.Option("--every", min=0.2, help="seconds between refreshes"),
    ] = 2.0,
    details: Annotated[
        bool,
        typer.Option("--details", help="also list each part of the model and its trainers"),
    ] = False,
    through_host: Annotated[
        bool, typer.Option("--through-host", hidden=True, help="never ask the peers")
    ] = False,
    as_json: JsonOpt = False,
) -> None:
    """Show a run's loss, its peers, and what it is waiting for."""
    if wait and watch:
        raise typer.BadParameter("use either --wait or --watch")
    if wait:
        _wait(invite_source, interval_s, patience_s, as_json=as_json, with_modules=details)
        return
    configure_logging()
    invite = parse_invite_argument(invite_source)
    run_dir = organiser_folder(invite_source)
    if watch and not as_json:
        run_main(lambda stop: _watch(invite, run_dir, stop, interval_s, with_modules=details))
        return
    snapshot = run_once(lambda: _fetch_snapshot(invite, run_dir, through_host=through_host))
    if as_json:
        print_json(snapshot)
    else:
        _print_status(snapshot, with_modules=details)


def _print_status(snapshot: RunReport, *, with_modules: bool) -> None:
    Console(markup=False).print(render_status(snapshot, with_modules=with_modules))


def _wait(
    invite_source: str, interval_s: float, patience_s: float, *, as_json: bool, with_modules: bool
) -> None:
    """Prints the run's final status, and exits with the code of its outcome."""
    configure_plain_logging()
    source = _parse_source(invite_source)
    ended = run_once(lambda: wait_for_end(source, interval_s, patience_s))
    snapshot = build_status(ended.status, run_dir=organiser_folder(invite_source))
    failure = describe_failure(ended.status.manifest, ended.status.state, ended.evaluations)
    if not as_json:
        _print_status(snapshot, with_modules=with_modules)
    exit_code = 0 if failure is None else print_error(failure)
    if as_json:
        outcome = {"ok": failure is None, "error": failure and str(failure), "exit_code": exit_code}
        print_json({**snapshot, **outcome})
    raise typer.Exit(exit_code)


def _parse_source(text: str) -> Invite | RunDir:
    """Returns the run directory that `text` names, even if its host has yet to write an invite."""
    run = RunDir(Path(os.path.expanduser(text.strip())))
    # `text` may be an invite. Invites are too long for a file name, so `Path.is_dir` would raise.
    if os.path.isdir(run.host) or organiser_folder(text) is not None:
        return run
    return parse_invite_argument(text)


async def _fetch_snapshot(invite: Invite, run_dir: Path | None, *, through_host: bool) -> RunReport:
    try:
        async with (open_reader if through_host else HostOrPeers)(invite) as source:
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
    console = Console(markup=False)
    if not console.is_terminal:
        yield console.print
        return
    with Live("", console=console, auto_refresh=False, vertical_overflow="crop") as live:
        yield lambda content: live.update(content, refresh=True)
