"""Runs a peer's networking process, and defines the options that `join` and `store` share.

This process is either a sidecar, which handles a trainer's network traffic, or a storage peer,
which keeps a copy of the weights for other peers to download. A sidecar communicates with its
trainer through inherited file descriptors for a socket and shared memory.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentra.cli.app import configure_logging

if TYPE_CHECKING:
    from decentra.config import PeerConfig
    from decentra.config.peer import SidecarOptions
    from decentra.protocol.auth.invite import Invite
    from decentra.runtime.event_loop import StopRequest

FIRST_CONTACT_S = 300.0  # how long to retry the first connection to the host, by default

ConfigOpt = Annotated[
    Path | None, typer.Option("--config", help="a TOML file with this peer's settings; see peers/")
]
NameOpt = Annotated[
    str | None,
    typer.Option(
        help="name of this peer and its state directory, if the invite has no name; "
        "if there are several invites, selects the one with this name"
    ),
]
DirOpt = Annotated[
    Path | None,
    typer.Option(
        "--dir", help="state directory; default: one per run and name in the user state directory"
    ),
]
ListenOpt = Annotated[
    list[str] | None, typer.Option(help="multiaddress to listen on; default: any port")
]
AnnounceOpt = Annotated[
    list[str] | None,
    typer.Option(help="public multiaddress of this peer, if it is behind a forwarded port"),
]
WaitOpt = Annotated[
    float, typer.Option("--wait", help="seconds to keep retrying the first connection", min=0.0)
]


@dataclass(frozen=True)
class PeerOptions:
    """The options of a peer's networking process: a sidecar or a storage peer."""

    config: PeerConfig
    retry_for_s: float
    verbose: bool
    log_json: bool

    def for_sidecar(self) -> SidecarOptions:
        """Returns the options that the trainer needs to restart this sidecar."""
        from decentra.config.peer import SidecarOptions

        shared_options = self.config.model_dump(include=set(SidecarOptions.model_fields))
        return SidecarOptions(
            **shared_options, wait_s=self.retry_for_s, verbose=self.verbose, log_json=self.log_json
        )


def peer_config(path: Path | None, overrides: dict[str, Any]) -> PeerConfig:
    """Returns the peer's settings: `overrides`, then the TOML file, then the defaults.

    Earlier sources take precedence. Overrides that are None or an empty list or dict are ignored.
    """
    from decentra.config import PeerConfig, load_toml, parse_config

    from_file = PeerConfig() if path is None else load_toml(PeerConfig, path)
    settings = from_file.model_dump(exclude_defaults=True)
    for key, value in overrides.items():
        if value not in (None, [], {}):
            settings[key] = value
    return parse_config(PeerConfig, settings, "options")


def identify_peer(invite: str, options: PeerOptions) -> tuple[Invite, PeerOptions]:
    """Returns the parsed invite, and `options` updated with the peer name from the invite."""
    from decentra.runs.identity import identify

    parsed_invite, config = identify(invite, options.config)
    return parsed_invite, replace(options, config=config)


def run_forked_sidecar(invite: Invite, options: PeerOptions, descriptors: Sequence[int]) -> None:
    """Runs the sidecar of `decentra join`, which first fetches the run's files."""
    from decentra.ipc.sidecar import forward_errors

    with forward_errors(descriptors[0]):
        _set_up_sidecar_logging(invite, options)
        run_peer_process(invite, options, descriptors, is_for_recipe=True)


def run_attached_sidecar(
    invite: str, options: PeerOptions, attach: Sequence[int], *, is_for_recipe: bool
) -> None:
    """Runs a sidecar that was spawned by `decentra.Swarm` or by `decentra join`.

    Args:
        invite: The invite, or the path of a file that contains it.
        options: This peer's options.
        attach: The descriptors of the socket and the shared memory, and the checksum of the
            trainer's code.
        is_for_recipe: Whether the trainer is `decentra join`, which waits for the run's files.
    """
    from decentra.ipc.installation import check_same_code
    from decentra.ipc.sidecar import forward_errors

    descriptors = attach[:2]
    with forward_errors(descriptors[0]):
        check_same_code(next(iter(attach[2:]), None))
        # The invite may be a pipe, which can be read only once.
        parsed_invite, options = identify_peer(invite, options)
        _set_up_sidecar_logging(parsed_invite, options)
        run_peer_process(parsed_invite, options, descriptors, is_for_recipe=is_for_recipe)


def _set_up_sidecar_logging(invite: Invite, options: PeerOptions) -> None:
    """Configures logging. By default, the terminal shows key events and a file has the full log."""
    from decentra.runs.peer_state import claim_state_dir
    from decentra.runtime.logs import LOG_FILE, set_up_trainer_logging

    configure_logging(options.verbose, options.log_json)
    if not options.verbose and not options.log_json:
        set_up_trainer_logging(claim_state_dir(invite.run_id, options.config) / LOG_FILE)


def run_peer_process(
    invite: Invite,
    options: PeerOptions,
    descriptors: Sequence[int] = (),
    *,
    is_for_recipe: bool = False,
) -> dict[str, Any]:
    """Runs a sidecar, or a storage peer if `descriptors` is empty, and returns its result."""
    from decentra.runtime.event_loop import run_main
    from decentra.sidecar.app import run_peer

    async def main(stop: StopRequest) -> dict[str, Any]:
        retry_for_s = options.retry_for_s
        if is_for_recipe:
            from decentra.runs.reading.fetch import fetch_for_trainer

            retry_for_s = await fetch_for_trainer(
                invite, options.config, descriptors[0], retry_for_s
            )
        return await run_peer(
            invite, options.config, stop, descriptors, retry_for_s, saves_model=is_for_recipe
        )

    return run_main(main, is_sidecar=bool(descriptors))
