"""`decentra bootstrap`: runs a public discovery and relay node for machines behind NAT."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer
lazy import platformdirs

from decentra.cli.app import LogJsonOpt, VerboseOpt, app, configure_logging
from decentra.cli.organising.host import BOOTSTRAP_PORT
from decentra.cli.output import print_note
from decentra.errors import PortTaken
from decentra.runtime import streams
from decentra.runtime.transport.relay_limits import UNLIMITED, RelayLimits
lazy from decentra.gossip.p2p.address import parse_multiaddr
lazy from decentra.host.bootstrap import run_bootstrap_node
lazy from decentra.host.interfaces import local_address, wildcard_address
lazy from decentra.runtime.event_loop import run_main
lazy from decentra.runtime.logs import LogEvents
lazy from decentra.runtime.transport.hostnames import listen_multiaddresses

_DEFAULTS = RelayLimits()
MAX_LIMIT = 100_000  # in minutes or gigabytes; avoids integer overflow in the libp2p daemon


@app.command()
def bootstrap(
    state_dir: Annotated[
        Path | None,
        typer.Option(
            "--dir", help="directory for the node's key; default: the user state directory"
        ),
    ] = None,
    listen: Annotated[list[str] | None, typer.Option(help="multiaddress to listen on")] = None,
    announce: Annotated[
        list[str] | None,
        typer.Option(help="public multiaddress of this node, if it is behind a forwarded port"),
    ] = None,
    peers: Annotated[
        list[str] | None,
        typer.Option("--peer", help="another bootstrap node of the same network"),
    ] = None,
    reset_minutes: Annotated[
        float,
        typer.Option(min=0.1, max=MAX_LIMIT, help="reset a relayed connection after this time"),
    ] = _DEFAULTS.connection_s / 60,
    reset_gb: Annotated[
        float,
        typer.Option(
            min=0.001,
            max=MAX_LIMIT,
            help="reset a relayed connection after this much data in one direction",
        ),
    ] = _DEFAULTS.connection_bytes / 1e9,
    reservations: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=UNLIMITED - 1,
            help="maximum number of machines that can reserve the relay within 30 minutes; "
            "default: no limit",
        ),
    ] = None,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Run a public node that relays for hosts and peers without an open port.

    One node can serve many runs, and cannot read their traffic. Anyone who knows its address can
    use it.
    """
    streams.tolerate_stdout_failures()
    configure_logging(verbose, log_json)
    root = state_dir or platformdirs.user_state_path("decentra") / "bootstrap"
    addresses = listen or listen_multiaddresses(wildcard_address(local_address()), BOOTSTRAP_PORT)
    limits = RelayLimits(
        connection_s=round(60 * reset_minutes),
        connection_bytes=round(1e9 * reset_gb),
        num_reservations=reservations or UNLIMITED,
    )
    try:
        run_main(
            lambda stop: run_bootstrap_node(
                root,
                listen=tuple(addresses),
                announce=tuple(announce or ()),
                peers=tuple(peers or ()),
                limits=limits,
                stop=stop,
                events=LogEvents(peer="bootstrap"),
                on_ready=_print_addresses,
            )
        )
    except PortTaken:
        # Do not fall back to a free port, because existing invites contain this port.
        raise PortTaken(
            f"the node's port is in use ({addresses[0]}), perhaps by 'decentra host'; "
            "start the host with another --bootstrap-port, or this node with --listen "
            "/ip4/0.0.0.0/tcp/PORT"
        ) from None


def _print_addresses(texts: Sequence[str]) -> None:
    addresses = [parse_multiaddr(text) for text in texts]
    best = min(addresses, key=lambda address: (not address.is_public, ":" in address.host))
    lines = [*texts, "", "Host a run through this node:", f"  decentra host my-run --via {best}"]
    print("\n".join(lines), flush=True)
    if not best.is_public:
        print_note(
            f"{best.host} is not a public address. If this machine has one, start the node with "
            f"--announce /dns/YOUR_PUBLIC_NAME/tcp/{best.port}"
        )
