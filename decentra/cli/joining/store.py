"""`decentra store`: joins a run as a storage peer, which keeps the weights but does not train."""

from typing import Any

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
from decentra.runtime import activity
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
    the host fails, a new host can continue the run from this peer's state directory.
    """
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
    if as_json:
        print_json(result)
    else:
        _print_storage_result(result)


def _print_storage_result(result: dict[str, Any]) -> None:
    sent_mb = result["sent_bytes"] / 1e6
    received_mb = result["received_bytes"] / 1e6
    activity.print_line(
        f"{result['name']} ({short(result['peer'])}) left: {result['reason']}. "
        f"{sent_mb:.1f} MB up, {received_mb:.1f} MB down in {result['seconds']:.0f} s"
    )
