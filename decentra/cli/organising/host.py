"""`decentra host`: starts a run's host process, and prints the invites.

The host is implemented in `decentra.host`. This module parses its options and prints its addresses.
In the options, "the service" is the coordinator, a gRPC server that all peers contact.
"""

from contextlib import ExitStack
from pathlib import Path
from typing import Annotated
from urllib.parse import urlsplit

import typer

from decentra.cli.app import JsonOpt, LogJsonOpt, RunDirArg, VerboseOpt, app, configure_logging
from decentra.cli.help import with_option_groups
from decentra.cli.organising.invite import MembersOpt, TrustedOpt, UsesOpt
from decentra.cli.output import format_join_command, print_json, print_note
from decentra.runtime import activity, streams
from decentra.runtime.system import shell_command
from decentra.runtime.transport.hostnames import LOOPBACK, MAX_PORT
lazy from decentra.cli.requirements import describe_host_uplink
lazy from decentra.config import Manifest, RunKind
lazy from decentra.devices.forecast import forecast_resources
lazy from decentra.gossip.p2p.address import parse_node_address
lazy from decentra.host.app import HostAddresses, HostOptions, run_host
lazy from decentra.host.endpoint import choose_address
lazy from decentra.host.interfaces import is_local_address, wildcard_address
lazy from decentra.host.invites import Invitees, parse_level, parse_names
lazy from decentra.host.publishing import PublishingOptions
lazy from decentra.host.screen import HostScreen
lazy from decentra.hub.upload import check_can_upload
lazy from decentra.monitoring.page_joining import NO_INSTALL_URL, parse_install_url
lazy from decentra.monitoring.tracking.supervisor import parse_trackers
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_main
lazy from decentra.runtime.logs import LogEvents
lazy from decentra.runtime.transport.hostnames import join_address, normalise_host

BOOTSTRAP_PORT = 7410
SERVICE_PORT = 7411


OPTION_GROUPS = {
    "Common options": "--invite --uses --members --public --address --via",
    "Network": "--no-upnp --listen --service-port --bootstrap-port --page-port --page-listen",
    "Publishing": "--install-from --export-every --keep-exports --push-to-hub --report-to",
}


@app.command(cls=with_option_groups(OPTION_GROUPS))
def host(
    run_dir: RunDirArg,
    address: Annotated[
        str | None,
        typer.Option(
            help="public name or address of this machine, with :PORT if a tunnel changes the "
            "service's port; default: the router's address if known, otherwise the local address"
        ),
    ] = None,
    via: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS",
            help="accept connections through this relay instead of an open port; "
            "'decentra bootstrap' starts a relay and prints its address",
        ),
    ] = None,
    no_upnp: Annotated[
        bool,
        typer.Option(
            "--no-upnp",
            envvar="DECENTRA_NO_UPNP",
            help="do not ask the router to open ports",
        ),
    ] = False,
    bootstrap_port: Annotated[
        int,
        typer.Option(min=0, max=MAX_PORT, help="port of the bootstrap node; 0 picks a free port"),
    ] = BOOTSTRAP_PORT,
    service_port: Annotated[
        int,
        typer.Option(
            min=0, max=MAX_PORT, help="port of the averaging service; 0 picks a free port"
        ),
    ] = SERVICE_PORT,
    page_port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=MAX_PORT,
            help="port of the web page; 0 picks a free port; default: 7412 if it is free",
        ),
    ] = None,
    page_listen: Annotated[
        str,
        typer.Option(
            metavar="IP",
            help="IP address to serve the unencrypted web page on; 0.0.0.0 lets other machines "
            "open it",
        ),
    ] = LOOPBACK,
    listen: Annotated[
        str | None,
        typer.Option(help="IP address of this machine to listen on for peers; default: all"),
    ] = None,
    invite: Annotated[
        str | None,
        typer.Option(
            metavar="NAMES",
            help="print an invite for each of these peers, such as anna,ben; a sync run waits for "
            "them",
        ),
    ] = None,
    uses: UsesOpt = None,
    is_for_members: MembersOpt = False,
    is_public: Annotated[
        bool,
        typer.Option(
            "--public",
            help="make guests, and show a multi-use or open invite on the run's web page, unless "
            "the page has had one before",
        ),
    ] = False,
    trusted: TrustedOpt = False,
    take_over: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="fail over to this machine, continuing from a peer's state directory; "
            "RUN_DIR needs only run.key",
        ),
    ] = None,
    report_to: Annotated[
        str | None,
        typer.Option(
            metavar="TRACKERS",
            help="log the run's curves to tensorboard, wandb or mlflow; separate several with "
            "commas",
        ),
    ] = None,
    install_from: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="https URL of a wheel, source archive or Git repository of decentra; the web page "
            "tells volunteers to install from there",
        ),
    ] = None,
    export_every: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="ROUNDS",
            help="export the model to RUN_DIR/exports after every so many rounds, and at the end",
        ),
    ] = None,
    keep_exports: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="delete all exports on this machine but the newest N and the final model; "
            "default: delete none",
        ),
    ] = None,
    push_to_hub: Annotated[
        str | None,
        typer.Option(
            metavar="OWNER/NAME",
            help="upload each export and the final model to this repository on the Hugging Face "
            "Hub, which must have no other model; a new repository is private",
        ),
    ] = None,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Start the run's coordinator, and print invites for the peers.

    One process runs the coordinator (the averaging service), a bootstrap node for peer discovery,
    a storage peer that keeps the weights, and a status web page.
    """
    streams.tolerate_stdout_failures()
    screen = HostScreen(shell_command("decentra", "pull", run_dir, "my-model"), run_dir)
    if verbose or log_json:
        configure_logging(verbose, log_json)
    else:
        screen.install()

    run = RunDir(run_dir)
    choice = choose_address(address, listen, allows_upnp=not no_upnp)
    level = parse_level(is_for_members=is_for_members, is_public=is_public)
    options = HostOptions(
        address=choice,
        listen_host=normalise_host(listen or wildcard_address(choice.host)),
        bootstrap_port=bootstrap_port,
        service_port=service_port,
        invitees=Invitees(parse_names(invite), uses, trusted, level),
        page_port=page_port,
        page_listen_host=normalise_host(page_listen),
        relay=None if via is None else str(parse_node_address(via)),
        trackers=parse_trackers(report_to),
        publishing=PublishingOptions(export_every, push_to_hub, keep_exports),
        install_url="" if install_from is None else parse_install_url(install_from),
    )
    if push_to_hub is not None:
        check_can_upload(push_to_hub)
    if take_over is not None:
        with activity.announce("copying the peer's state"):
            from decentra.host.take_over import take_over as prepare_take_over

            prepare_take_over(run, take_over)
    manifest = run.manifest()
    has_custom_loops = manifest.kind is RunKind.CUSTOM

    startup_stack = ExitStack()

    def announce(addresses: HostAddresses) -> None:
        startup_stack.close()
        if addresses.page_url and not options.install_url and not log_json:
            print_note(NO_INSTALL_URL)
        if as_json:
            _print_as_json(addresses, manifest)
        else:
            _print_network(addresses, manifest, options.page_listen_host)
            _print_as_text(addresses, run_dir, uses, has_custom_loops=has_custom_loops)
            screen.keep_visible(_reminder(addresses, has_custom_loops=has_custom_loops))

    events = LogEvents(peer="host")
    with startup_stack:
        if not log_json:
            startup_stack.enter_context(activity.announce("starting the host"))
        reason = run_main(
            lambda stop: run_host(run, options, stop=stop, events=events, on_ready=announce)
        )
    print_note(f"host ended: {reason}")


def _print_as_json(addresses: HostAddresses, manifest: Manifest) -> None:
    endpoint = addresses.endpoint
    invites = {name: invite.encode() for name, invite in addresses.invites.items()}
    print_json(
        {
            "ok": True,
            "invite": next(iter(invites.values()), None),
            "invites": {name: invite for name, invite in invites.items() if name},
            "level": addresses.level,
            "bootstrap": list(addresses.bootstrap),
            "services": list(endpoint.services),
            "forwarded_ports": list(endpoint.forwarded_ports),
            "router": endpoint.notice,
            "warning": endpoint.warning,
            "waits_for": addresses.waits_for,
            "roster_warnings": list(addresses.participant_warnings),
            "host_up_bytes_per_round": forecast_resources(manifest)["host_up_bytes_per_round"],
            "public_invite": addresses.public_invite or None,
            "page": addresses.page_url,
            "organiser_page": addresses.organiser_page_url,
        }
    )


def _print_network(addresses: HostAddresses, manifest: Manifest, page_listen_host: str) -> None:
    endpoint = addresses.endpoint
    lines = [
        f"bootstrap {', '.join(addresses.bootstrap)}",
        f"averaging service {', '.join(endpoint.services)}",
        f"the host's uplink: {describe_host_uplink(manifest)}",
    ]
    if addresses.organiser_page_url:
        lines.append(f"organiser's page (keep this URL private): {addresses.organiser_page_url}")
    if addresses.page_url:
        lines += _explain_page_port(addresses.page_url, page_listen_host)
    print("\n" + "\n".join(lines), flush=True)


def _explain_page_port(page_url: str, listen_host: str) -> list[str]:
    """Returns a line with the page's local URL, or no lines if `page_url` is already local.

    A URL that points to a router or a tunnel works only if the page's port is forwarded.
    """
    url = urlsplit(page_url)
    if url.port is None or is_local_address(str(url.hostname)):
        return []
    local_host = LOOPBACK if listen_host in ("0.0.0.0", "::") else listen_host
    local_url = url._replace(netloc=join_address(local_host, url.port)).geturl()
    return [f"if port {url.port} is not forwarded, open the page on this machine at {local_url}"]


def _reminder(addresses: HostAddresses, *, has_custom_loops: bool) -> str:
    """Returns the text that is pinned to the screen: the invites and the URL of the web page."""
    paragraphs = []
    for name, invite in addresses.invites.items():
        command = format_join_command(invite.encode(), has_custom_loops=has_custom_loops)
        paragraphs.append(f"for {name}:\n{command}" if name else command)
    if addresses.page_url:
        paragraphs.append(f"see the run in a browser: {addresses.page_url}")
    return "\n\n".join(paragraphs)


def _print_as_text(
    addresses: HostAddresses,
    run_dir: Path,
    uses: int | None,
    *,
    has_custom_loops: bool,
) -> None:
    endpoint = addresses.endpoint
    paragraphs = []
    if endpoint.notice or endpoint.warning:
        paragraphs.append(f"{endpoint.notice} {endpoint.warning}".strip())
    if addresses.end_reason is not None:
        resume_command = shell_command("decentra", "resume", run_dir)
        paragraphs.append(
            f"The run is over ({addresses.end_reason}), but its model can still be downloaded.\n"
            f"To continue it, run {resume_command}; peers then join with the same invite."
        )
    elif not addresses.invites:
        paragraphs.append(
            "This host cannot create invites, because run.key was not found. "
            "Use 'decentra invite' on the machine that has the key."
        )
    else:
        invite_command = shell_command("decentra", "invite", run_dir, "NAME")
        hint = "Each invite can be used by one peer."
        if not any(invite.token for invite in addresses.invites.values()):
            hint = "This run is open, so this invite admits everyone who has it."
        elif (uses or 1) > 1:
            hint = f"This invite admits {uses} peers, and anyone who has it can join."
        paragraphs.append(f"{hint} {addresses.level_note} To invite another peer: {invite_command}")
    if addresses.public_invite and addresses.page_url and addresses.end_reason is None:
        paragraphs.append("The run's page shows an invite, so everyone who can open it can join.")
    if addresses.waits_for:
        paragraphs.append(addresses.waits_for)
    paragraphs += [f"Warning: {warning}" for warning in addresses.participant_warnings]
    paragraphs.append(_reminder(addresses, has_custom_loops=has_custom_loops))
    # Use a single write, so that log lines cannot be interleaved.
    print("\n" + "\n\n".join(paragraphs) + "\n", flush=True)
