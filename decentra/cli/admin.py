"""The organiser's commands: host, bootstrap, invite, revoke, stop, rollback. Arguments in,
one call out.
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra.auth.invite import is_invite
from decentra.cli.app import (
    JsonOpt,
    LogJsonOpt,
    RunDirArg,
    VerboseOpt,
    app,
    invite_of,
    join_line,
    logging_to,
)
from decentra.cli.output import print_json
from decentra.errors import ConfigError
from decentra.runtime.system import shell
from decentra.transport.hostnames import host_name, listen_multiaddresses, multiaddress

ServiceOpt = Annotated[
    list[str] | None,
    typer.Option(help="host:port of the averaging service; default: the host's last"),
]


def _own_address() -> str:
    """The address of this machine that others on its network see, without sending anything; IPv6
    where it has no other.
    """
    # documentation ranges: nothing is sent, the kernel only picks a route
    for family, somewhere in ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1")):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((somewhere, 9))
            return str(probe.getsockname()[0])
    return "127.0.0.1"


def _any_interface(address: str) -> str:
    """The IP address to listen on, so that others can connect to ``address``: for names and IPv6
    all of both families.
    """
    is_ipv4 = multiaddress(address, 0).startswith("/ip4/")
    return "0.0.0.0" if is_ipv4 or not socket.has_dualstack_ipv6() else "::"


@app.command()
def host(
    run_dir: RunDirArg,
    address: Annotated[
        str | None,
        typer.Option(help="public name or address of this machine; default: its own address"),
    ] = None,
    bootstrap_port: Annotated[int, typer.Option(min=0, max=65535)] = 7410,
    service_port: Annotated[int, typer.Option(min=0, max=65535)] = 7411,
    listen: Annotated[
        str | None, typer.Option(help="IP address of this machine to listen on; default: all")
    ] = None,
    uses: Annotated[
        int, typer.Option(min=1, help="how many peers may use the printed invite")
    ] = 32,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Run bootstrap node, averaging service and storage peer in one process; prints an invite."""
    logging_to(verbose, log_json)
    from decentra.config import RunKind
    from decentra.host.app import run_host
    from decentra.monitoring.logs import LogEvents
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_main

    run, where = RunDir(run_dir), host_name(address or _own_address())
    listening = host_name(listen or _any_interface(where))
    is_brought = run.manifest().kind is RunKind.CUSTOM

    def ready(invite: Any, bootstrap: str, service: str, pages: tuple[str, str]) -> None:
        line = invite.encode() if invite is not None else None
        if as_json:
            print_json(
                {
                    "ok": True,
                    "invite": line,
                    "bootstrap": [bootstrap],
                    "services": [service],
                    "page": pages[0],
                    "own_page": pages[1],
                }
            )
            return
        shown = (
            f"see the run in a browser: {pages[0]}\nthe same with the invite, for you alone: {pages[1]}\n\n"
            if pages[0]
            else ""
        )
        if line is None:
            joining = "run.key is not here: make invites where it is with 'decentra invite'"
        else:
            joining = (
                f"One holder of this invite can take all its {uses} places. For people that you "
                f"hardly know, make one each: {shell('decentra', 'invite', run_dir)}\n"
                f"Others join with this line ({shell('decentra', 'show', run_dir)} prints it again):"
                f"\n\n{join_line(line, is_brought)}"
            )
        # at once: log lines come between
        print(
            f"\nbootstrap {bootstrap}\naveraging service {service}\n\n{shown}{joining}\n",
            flush=True,
        )

    reason = run_main(
        lambda stop: run_host(
            run,
            address=where,
            bootstrap_port=bootstrap_port,
            service_port=service_port,
            listen_host=listening,
            uses=uses,
            stop=stop,
            events=LogEvents(peer="host"),
            on_ready=ready,
        )
    )
    print(f"host ended: {reason}", file=sys.stderr)


@app.command()
def bootstrap(
    state: Annotated[
        Path | None,
        typer.Option("--dir", help="where its key is kept; default: the user state directory"),
    ] = None,
    listen: Annotated[list[str] | None, typer.Option(help="multiaddress to listen on")] = None,
    announce: Annotated[
        list[str] | None, typer.Option(help="multiaddress to tell others, behind a forwarded port")
    ] = None,
    peer: Annotated[
        list[str] | None, typer.Option(help="another bootstrap node of the same network")
    ] = None,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Run a bootstrap node alone; it prints the address that invites need."""
    logging_to(verbose, log_json)
    import platformdirs

    from decentra.host.app import run_bootstrap_node
    from decentra.monitoring.logs import LogEvents
    from decentra.runtime.event_loop import run_main

    root = state or platformdirs.user_state_path("decentra") / "bootstrap"
    addresses = tuple(listen or listen_multiaddresses(_any_interface(_own_address()), 7410))
    run_main(
        lambda stop: run_bootstrap_node(
            root,
            listen=addresses,
            announce=tuple(announce or ()),
            peers=tuple(peer or ()),
            stop=stop,
            events=LogEvents(peer="bootstrap"),
        )
    )


@app.command()
def invite(
    run_dir: RunDirArg,
    uses: Annotated[int, typer.Option(min=1)] = 1,
    days: Annotated[float, typer.Option(min=0.0)] = 7.0,
    role: Annotated[
        str | None, typer.Option(help="trainer, storage peer or observer; default: any")
    ] = None,
    bootstrap: Annotated[
        list[str] | None, typer.Option(help="bootstrap multiaddress; default: the host's last")
    ] = None,
    service: Annotated[
        list[str] | None,
        typer.Option(help="host:port of the averaging service; default: the host's last"),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Make an invite line; needs run.key, not the network."""
    from decentra.auth.credentials import token_of
    from decentra.runs.run_dir import RunDir

    if role is not None and role not in ("trainer", "storage", "observer"):
        raise ConfigError(f"--role is trainer, storage peer or observer, got {role!r}")
    run = RunDir(run_dir)
    run.manifest()  # a directory that is no run is the first thing to say
    if bootstrap and service:
        where = tuple(bootstrap), tuple(service)
    else:
        known = run.addresses()
        where = tuple(bootstrap or known[0]), tuple(service or known[1])
    if not where[0]:
        raise ConfigError(
            "no bootstrap node is known; give the address that 'decentra bootstrap' printed as --bootstrap"
        )
    made = run.make_invite(uses, days, bootstrap=where[0], services=where[1], role=role)
    token_id = token_of(made).id
    if as_json:
        print_json(
            {"ok": True, "invite": made.encode(), "token": token_id, "uses": uses, "days": days}
        )
    else:
        print(made.encode())
        revoke_line = shell("decentra", "revoke", run_dir, f"invite:{token_id}")
        print(
            f"valid for {uses} peer{'' if uses == 1 else 's'} and {days:g} days; "
            f"take it back with: {revoke_line}",
            file=sys.stderr,
        )


def _command(run_dir: Path, kind: str, argument: str, services: list[str] | None) -> str:
    from decentra.auth.credentials import TrustChain
    from decentra.averaging.client import AveragingClient
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    run = RunDir(run_dir)
    manifest, key = run.manifest(), run.run_key()
    where = tuple(services) if services else run.addresses()[1]

    async def ask() -> str:
        client = AveragingClient(where, TrustChain(manifest.run_id(), key.public))
        try:
            return await client.command(key, kind, argument)
        finally:
            await client.close()

    return run_once(ask)


def _say(answer: str, as_json: bool) -> None:
    print_json({"ok": True, "answer": answer}) if as_json else print(answer)


@app.command()
def revoke(
    run_dir: RunDirArg,
    subject: Annotated[
        str,
        typer.Argument(
            help="name:NAME, id:PEER or invite:ID; also an invite, a file with it, "
            "a whole id or a name alone"
        ),
    ],
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Take back a peer's admission, or an invite and all peers and observers that came with it."""
    from decentra.auth.credentials import token_of
    from decentra.protocol.names import Kind, Subject

    meant = Subject.parse(subject)
    is_plain = meant.kind is Kind.NAME and not subject.startswith("name:")
    if is_plain and (is_invite(subject) or os.path.isfile(subject)):
        meant = Subject(Kind.INVITE, token_of(invite_of(subject)).id)
    _say(_command(run_dir, "revoke", str(meant), service), as_json)


@app.command()
def stop(
    run_dir: RunDirArg,
    reason: Annotated[
        str, typer.Option(help="the reason that peers see")
    ] = "the organiser ended the run",
    next_run: Annotated[
        str | None,
        typer.Option(
            "--next",
            help="the run that this one goes on as, its folder or invite; "
            "peers with own data follow only if they joined with --follow",
        ),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """End the run: peers exchange once more, then leave."""
    if next_run is None:
        _say(_command(run_dir, "stop", reason, service), as_json)
        return
    from decentra.auth.credentials import NextRun, sign_statement
    from decentra.runs.run_dir import RunDir

    run = RunDir(run_dir)
    order = sign_statement(
        run.run_key(), run.manifest().run_id(), NextRun(invite_of(next_run).encode())
    )
    _say(_command(run_dir, "next", order.hex(), service), as_json)


@app.command()
def rollback(
    run_dir: RunDirArg,
    to: Annotated[
        int | None, typer.Option("--to", min=0, help="as it was after this number of merges")
    ] = None,
    before: Annotated[
        str | None,
        typer.Option(
            "--before",
            help="as it was before this peer's first delta counted; NAME or id:ID",
            metavar="PEER",
        ),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Go back to earlier weights, to the newest from that time that the host still has. Keep a liar
    out first: decentra revoke RUN_DIR PEER.
    """
    from decentra.monitoring.history import entry_then, rollbacks
    from decentra.monitoring.reader import read
    from decentra.runs.run_dir import RunDir
    from decentra.runtime.event_loop import run_once

    if (to is None) == (before is None):
        raise ConfigError("rollback: say where to, with --to MERGE or --before PEER")
    run = RunDir(run_dir)
    run.run_key()  # the order needs it: say so before the work
    past = run_once(lambda: read(run.invite()))
    _command(run_dir, "return", str(entry_then(past.lines, to, before)), service)
    done = [
        one
        for one in rollbacks(run_once(lambda: read(run.invite(), past)).lines)
        if one.entry > past.lines[-1].number
    ]
    _say(
        str(done[-1]) if done else "nothing changes: the run has the weights of that time already",
        as_json,
    )
