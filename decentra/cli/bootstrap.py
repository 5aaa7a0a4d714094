"""`decentra bootstrap`: runs a bootstrap node without a host."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from decentra.cli.app import LogJsonOpt, VerboseOpt, app, configure_logging
from decentra.cli.host import BOOTSTRAP_PORT


@app.command()
def bootstrap(
    state_dir: Annotated[
        Path | None,
        typer.Option("--dir", help="where its key is kept; default: the user state directory"),
    ] = None,
    listen: Annotated[list[str] | None, typer.Option(help="multiaddress to listen on")] = None,
    announce: Annotated[
        list[str] | None,
        typer.Option(help="multiaddress to give to others, behind a forwarded port"),
    ] = None,
    peers: Annotated[
        list[str] | None,
        typer.Option("--peer", help="another bootstrap node of the same network"),
    ] = None,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Run a bootstrap node on its own, and print its addresses for invites."""
    configure_logging(verbose, log_json)
    import platformdirs

    from decentra.host.bootstrap import run_bootstrap_node
    from decentra.host.interfaces import local_address, wildcard_address
    from decentra.monitoring.logs import LogEvents
    from decentra.runtime.event_loop import run_main
    from decentra.transport.hostnames import listen_multiaddresses

    root = state_dir or platformdirs.user_state_path("decentra") / "bootstrap"
    addresses = listen or listen_multiaddresses(wildcard_address(local_address()), BOOTSTRAP_PORT)
    run_main(
        lambda stop: run_bootstrap_node(
            root,
            listen=tuple(addresses),
            announce=tuple(announce or ()),
            peers=tuple(peers or ()),
            stop=stop,
            events=LogEvents(peer="bootstrap"),
            on_ready=_print_addresses,
        )
    )


def _print_addresses(addresses: Sequence[str]) -> None:
    for address in addresses:
        print(address, flush=True)
