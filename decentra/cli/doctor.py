"""`decentra doctor`: checks this machine and its connection to a run.

The checks are implemented in `decentra.doctor`, and each returns a `Finding` with a severity and a
suggested fix. One check covers the state directory, where a peer stores its key and weights.
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer
lazy import platformdirs
lazy from rich.console import Console
lazy from rich.table import Table
lazy from rich.text import Text

from decentra.cli.app import JsonOpt, app, parse_invite_argument
from decentra.cli.output import print_json
from decentra.doctor.finding import Finding, Level, exit_code, to_json
from decentra.errors import ConfigError, ExitCode
from decentra.protocol.auth.invite import Invite
from decentra.runtime import activity
from decentra.runtime.system import shell_command
lazy from decentra.config import PeerConfig, parse_config
lazy from decentra.doctor.diagnose import diagnose
lazy from decentra.doctor.local_host import LocalHost
lazy from decentra.runs.identity import get_peer_name
lazy from decentra.runs.peer_state import state_dir
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_once

_COLOURS = {
    Level.OK: "green",
    Level.WARN: "yellow",
    Level.FAIL: "red",
    Level.UNREACHABLE: "red",
}


@app.command()
def doctor(
    invite_source: Annotated[
        str | None,
        typer.Argument(
            help="also check the connection to this run: an invite, a file containing it, "
            "or the run directory",
            metavar="[INVITE]",
        ),
    ] = None,
    name: Annotated[
        str | None, typer.Option(help="name of the peer whose state directory to check")
    ] = None,
    chosen_dir: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            help="state directory; default: one per run and name in the user state directory",
        ),
    ] = None,
    trains: Annotated[
        bool,
        typer.Option(
            "--train",
            help="instead of the usual checks, test 4-bit fine-tuning of tiny models on this "
            "machine and print a report",
        ),
    ] = False,
    device: Annotated[str, typer.Option(help="device for --train, as for 'join'")] = "auto",
    as_json: JsonOpt = False,
) -> None:
    """Check this machine and, given an invite, its connection to the run.

    Given the run directory, also check whether other machines can reach the host.

    The exit code is 0 on success, 3 if another machine is unreachable, and 1 for other failures.
    """
    if trains and invite_source is not None:
        raise ConfigError("--train creates its own run; omit the invite")
    if device != "auto" and not trains:
        raise ConfigError("--device requires --train; without it, all devices are listed")

    if trains:
        findings = _train(device)
    else:
        invite = None if invite_source is None else parse_invite_argument(invite_source)
        state_dir = resolve_state_dir(invite, name, chosen_dir)
        local_host = None if invite_source is None else _read_local_host(invite_source)
        findings = run_once(lambda: diagnose(state_dir, invite, local_host))
    if as_json:
        print_json(to_json(findings))
    elif trains:
        _print_report(findings)
    else:
        _print_findings(findings)
    code = exit_code(findings)
    if code is not ExitCode.OK:
        raise typer.Exit(int(code))


def _read_local_host(invite_source: str) -> LocalHost | None:
    """Returns the host's network settings if `invite_source` is a run directory, otherwise None."""
    folder = os.path.expanduser(invite_source.strip())
    if not os.path.isdir(folder):
        return None
    run = RunDir(Path(folder))
    service_port = run.service_port()
    return LocalHost(
        services=run.public_services(),
        port=service_port.port,
        is_forwarded=service_port.is_forwarded,
        start_command=shell_command("decentra", "host", folder),
    )


def _train(device: str) -> list[Finding]:
    with activity.step(activity.LOADING_LIBRARIES):
        from decentra.demo.training_check import check_training
        from decentra.runtime.event_loop import run_once

    with activity.announce("training a tiny swarm"):
        return run_once(lambda: check_training(device))


def _print_report(findings: Sequence[Finding]) -> None:
    """Prints the findings as plain text in a Markdown code block, without wrapping or colours."""
    print("Paste this into an issue. Reports of working devices are also useful:\n\n```")
    for finding in findings:
        print(f"{finding.check:<12}{finding.level:<6}{finding.detail}")
    print("```")
    for finding in findings:
        if finding.level is not Level.OK and finding.fix:
            print(f"{finding.check}: {finding.fix}")


def resolve_state_dir(invite: Invite | None, name: str | None, chosen_dir: Path | None) -> Path:
    """Returns the state directory that `join` would use.

    Without an invite, returns `chosen_dir` or the parent of all default state directories.
    """
    if invite is None:
        return chosen_dir or platformdirs.user_state_path("decentra")
    settings = {"name": name or get_peer_name(invite), "dir": chosen_dir}
    return state_dir(invite.run_id, parse_config(PeerConfig, settings, "options"))


def _print_findings(findings: Sequence[Finding]) -> None:
    console = Console(markup=False)
    table = Table("check", "", "result", box=None, pad_edge=False)
    for finding in findings:
        table.add_row(finding.check, Text(finding.level, _COLOURS[finding.level]), finding.detail)
    console.print(table)

    problems = [finding for finding in findings if finding.level is not Level.OK]
    for problem in problems:
        if problem.fix:
            hint = Text.assemble((problem.check, _COLOURS[problem.level]), f": {problem.fix}")
            console.print(hint, soft_wrap=True)
    if not problems:
        console.print("all checks passed")
