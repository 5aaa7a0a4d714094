"""`decentra store`: joins a run as a storage peer, which keeps the weights but does not train."""

from typing import Any

import typer

from decentra.cli.app import (
    InviteArg,
    JsonOpt,
    LogJsonOpt,
    VerboseOpt,
    app,
    configure_logging,
)
from decentra.cli.joining.peer_process import (
    FIRST_CONTACT_S,
    AnnounceOpt,
    ConfigOpt,
    DirOpt,
    ListenOpt,
    NameOpt,
    PeerOptions,
    WaitOpt,
    peer_config,
    run_peer_process,
)
from decentra.cli.output import print_json
from decentra.errors import ExitCode
from decentra.runtime import activity, interrupts
lazy from decentra.ids import short
lazy from decentra.runs.identity import identify


@app.command()
def store(
    invite: InviteArg,
    config: ConfigOpt = None,
    name: NameOpt = None,
    state: DirOpt = None,
    listen: ListenOpt = None,
    announce: AnnounceOpt = None,
    retry_for_s: WaitOpt = FIRST_CONTACT_S,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Keep a second copy of all weights, without training.

    With a trusted invite and an open port, a storage peer also aggregates deltas into updates. If
    the host fails, a new host can continue the run from this peer's state directory. If SIGTERM
    arrives before the run is over, the exit code is 10.
    """
    interrupts.set_sigterm_exit_code(ExitCode.PREEMPTED)
    configure_logging(verbose, log_json)
    overrides = {
        "name": name,
        "dir": state,
        "listen": listen,
        "announce": announce,
        "role": "storage",
    }
    parsed_invite, settings = identify(invite, peer_config(config, overrides))
    settings = settings.model_copy(update={"name": settings.name or "storage"})
    options = PeerOptions(settings, retry_for_s, verbose, log_json)
    result = run_peer_process(parsed_invite, options)
    is_preempted = result["reason"] == interrupts.SIGTERM_NAME and not result["is_over"]
    exit_code = ExitCode.PREEMPTED if is_preempted else ExitCode.OK
    if as_json:
        print_json(result | {"ok": not exit_code, "exit_code": int(exit_code)})
    else:
        _print_storage_result(result)
    raise typer.Exit(exit_code)


def _print_storage_result(result: dict[str, Any]) -> None:
    sent_mb = result["sent_bytes"] / 1e6
    received_mb = result["received_bytes"] / 1e6
    activity.print_line(
        f"{result['name']} ({short(result['peer'])}) left: {result['reason']}. "
        f"{sent_mb:.1f} MB up, {received_mb:.1f} MB down in {result['seconds']:.0f} s"
    )
