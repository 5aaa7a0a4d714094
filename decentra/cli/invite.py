"""`decentra invite`: creates another invite to a run."""

from __future__ import annotations

from typing import Annotated

import typer

from decentra.cli.app import JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.output import print_json, print_note
from decentra.errors import ConfigError
from decentra.runtime.system import shell_command

ROLES = ("trainer", "storage", "observer")


@app.command()
def invite(
    run_dir: RunDirArg,
    uses: Annotated[int, typer.Option(min=1, help="how many peers may use it")] = 1,
    days: Annotated[float, typer.Option(min=0.0, help="how long it is valid")] = 7.0,
    role: Annotated[
        str | None,
        typer.Option(help="trainer, storage or observer; default: any"),
    ] = None,
    bootstrap: Annotated[
        list[str] | None,
        typer.Option(help="multiaddress of a bootstrap node; default: the host's"),
    ] = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Create an invite. This needs run.key, but no network."""
    from decentra.auth.credentials import token_of
    from decentra.runs.run_dir import RunDir
    from decentra.transport.reach import describe_limit

    if role is not None and role not in ROLES:
        raise ConfigError(f"--role expects trainer, storage or observer, got {role!r}")
    run = RunDir(run_dir)
    run.manifest()  # if the directory is no run, that is the most helpful error

    bootstrap_nodes = tuple(bootstrap or ())
    services = tuple(service or ())
    if not bootstrap_nodes or not services:
        host_bootstrap_nodes, host_services = run.addresses()
        bootstrap_nodes = bootstrap_nodes or tuple(host_bootstrap_nodes)
        services = services or tuple(host_services)
    if not bootstrap_nodes:
        raise ConfigError(
            "no bootstrap node is known; "
            "give the address that 'decentra bootstrap' printed as --bootstrap"
        )

    created = run.make_invite(uses, days, bootstrap=bootstrap_nodes, services=services, role=role)
    encoded = created.for_others().encode()
    token_id = token_of(created).id
    limit = describe_limit(services)
    warning = (
        f"This invite {limit}; 'decentra host' names the ways to change that." if limit else ""
    )
    if as_json:
        result = {"ok": True, "invite": encoded, "token": token_id, "uses": uses, "days": days}
        print_json({**result, "warning": warning})
        return
    print(encoded)
    peers = "1 peer" if uses == 1 else f"{uses} peers"
    revoke_command = shell_command("decentra", "revoke", run_dir, f"invite:{token_id}")
    print_note(f"valid for {peers} and {days:g} days; revoke it with: {revoke_command}")
    if warning:
        print_note(warning)
