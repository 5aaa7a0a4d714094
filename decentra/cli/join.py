"""The commands that take part in a run: `join` and `store`.

`join` runs as two processes. This one trains, without gRPC or p2p. It forks a sidecar
for those before the training begins. `decentra.Swarm` starts only the sidecar, with `--attach`.

With several devices each has a process, a rank, that trains. Rank 0 has the sidecar, prints, and
owns the state directory. `join` starts the ranks itself, unless torchrun has started it as one.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentra.cli.app import (
    InviteArg,
    JsonOpt,
    LogJsonOpt,
    SftOpt,
    VerboseOpt,
    app,
    configure_logging,
    configure_plain_logging,
    parse_integers,
    parse_invite_argument,
    parse_sft_arguments,
)
from decentra.cli.dataset import agree_on_dataset
from decentra.cli.output import print_json
from decentra.cli.privacy import JOIN_NOTICE
from decentra.data.files import check_locations
from decentra.errors import ConfigError, DecentraError
from decentra.runtime import activity, job

if TYPE_CHECKING:
    from decentra.auth.invite import Invite
    from decentra.config import Manifest, PeerConfig
    from decentra.ipc.sidecar import SidecarProcess
    from decentra.recipes.runner import TrainingOutcome
    from decentra.runtime.event_loop import StopRequest

PRETRAINING_ONLY_SETTINGS = ("domain", "shared_fraction", "threads")
FIRST_CONTACT_S = 300.0

ConfigOpt = Annotated[
    Path | None, typer.Option("--config", help="a TOML file with this peer's settings; see peers/")
]
NameOpt = Annotated[
    str | None,
    typer.Option(
        help="names this peer and its state directory; default: your name, or this machine's"
    ),
]
DirOpt = Annotated[
    Path | None,
    typer.Option(
        "--dir", help="state directory; default: the user state directory, by run and name"
    ),
]
ListenOpt = Annotated[
    list[str] | None, typer.Option(help="multiaddress to listen on; default: any port")
]
AnnounceOpt = Annotated[
    list[str] | None,
    typer.Option(help="multiaddress at which others reach this peer, behind a forwarded port"),
]
WaitOpt = Annotated[
    float, typer.Option("--wait", help="seconds to try for the first contact", min=0.0)
]
ExpertsOpt = Annotated[
    str | None, typer.Option(help="experts to train, such as 0,3; default: placed where needed")
]
NumExpertsOpt = Annotated[
    int | None, typer.Option(min=0, help="how many experts to train; default: the run's")
]
DataOpt = Annotated[
    list[Path] | None,
    typer.Option(
        help="text, JSONL or Parquet, file or folder; repeatable; default: the run's. "
        "The organiser and other peers can learn it: see 'decentra show'"
    ),
]
DatasetOpt = Annotated[
    str | None,
    typer.Option(
        help="where to read the run's public data set: its URL, which you thereby allow, "
        "a mirror, or a folder with a copy"
    ),
]
DomainOpt = Annotated[str | None, typer.Option(help="train on one embedded domain")]
SharedFractionOpt = Annotated[
    float | None, typer.Option(help="fraction of common text; default: the run's")
]
DeviceOpt = Annotated[str | None, typer.Option(help="auto, cpu, mps, cuda, or one GPU: cuda:N")]
RanksOpt = Annotated[
    int | None,
    typer.Option(help="processes that train as one peer; default: one for each GPU"),
]
StrategyOpt = Annotated[
    str | None,
    typer.Option(help="how several ranks hold the model: ddp or fsdp; default: ddp where it fits"),
]
MaxRestartsOpt = Annotated[
    int | None, typer.Option(help="how often the ranks start again if one dies; default: 3")
]
ThreadsOpt = Annotated[int | None, typer.Option(help="number of torch threads for training")]
OutboundOnlyOpt = Annotated[
    bool,
    typer.Option("--outbound-only", help="open no port; only other peers act as reducers"),
]
ThroughHostOpt = Annotated[
    bool,
    typer.Option(
        "--through-host",
        help="use no p2p, only the host's service port; the host then relays your traffic",
    ),
]
MaxStepsOpt = Annotated[
    int | None, typer.Option(min=1, help="leave after this many steps, once the others have them")
]
UpOpt = Annotated[str | None, typer.Option(help="limit on the upload rate, such as 5mbit")]
BitsOpt = Annotated[
    int | None,
    typer.Option(
        help="precision of frozen weights: 32, 16, 8 (experts only) or 4; default: as many as fit"
    ),
]
TrustTokenizerOpt = Annotated[
    bool,
    typer.Option(
        "--trust-tokenizer",
        help="use the run's tokenizer and chat template where they are not the Hub's",
    ),
]
MinPeersOpt = Annotated[
    int | None, typer.Option(min=1, help="wait for this number of peers before training")
]
AttachOpt = Annotated[
    str | None,
    typer.Option(
        hidden=True,
        help="run only the sidecar, on these inherited descriptors of a socket and of memory",
    ),
]


@dataclass(frozen=True)
class _PeerOptions:
    """The options of the process that talks to the run: a sidecar or a storage peer."""

    config: PeerConfig
    retry_for_s: float
    verbose: bool
    log_json: bool
    outbound_only: bool = False


@app.command()
def join(
    invite: InviteArg,
    config: ConfigOpt = None,
    name: NameOpt = None,
    state: DirOpt = None,
    experts: ExpertsOpt = None,
    num_experts: NumExpertsOpt = None,
    data: DataOpt = None,
    dataset: DatasetOpt = None,
    domain: DomainOpt = None,
    shared_fraction: SharedFractionOpt = None,
    device: DeviceOpt = None,
    ranks: RanksOpt = None,
    strategy: StrategyOpt = None,
    max_restarts: MaxRestartsOpt = None,
    threads: ThreadsOpt = None,
    listen: ListenOpt = None,
    announce: AnnounceOpt = None,
    outbound_only: OutboundOnlyOpt = False,
    through_host: ThroughHostOpt = False,
    max_steps: MaxStepsOpt = None,
    up: UpOpt = None,
    retry_for_s: WaitOpt = FIRST_CONTACT_S,
    sft: SftOpt = None,
    bits: BitsOpt = None,
    trust_tokenizer: TrustTokenizerOpt = False,
    min_peers: MinPeersOpt = None,
    attach: AttachOpt = None,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Join a run and train.

    Ctrl-C leaves cleanly, and a second Ctrl-C at once. If you join again, the peer goes on where it
    stopped. When the run ends, its model is saved in the state directory.
    """
    overrides = {
        "name": name,
        "dir": state,
        "experts": None if experts is None else parse_integers(experts, "--experts"),
        "num_experts": num_experts,
        "data": [str(path) for path in data or ()],
        "dataset": dataset,
        "domain": domain,
        "shared_fraction": shared_fraction,
        "device": device,
        "ranks": ranks,
        "strategy": strategy,
        "max_restarts": max_restarts,
        "threads": threads,
        "listen": listen,
        "announce": announce,
        "through_host": through_host or None,
        "max_steps": max_steps,
        "up": up,
        "sft": parse_sft_arguments(sft),
        "bits": bits,
        "trust_tokenizer": trust_tokenizer or None,
        "min_peers": min_peers,
    }
    options = _PeerOptions(
        config=_peer_config(config, overrides),
        retry_for_s=retry_for_s,
        verbose=verbose,
        log_json=log_json,
        outbound_only=outbound_only,
    )
    if attach is not None:
        _run_attached_sidecar(invite, options, parse_integers(attach, "--attach"))
        return

    if job.FOLDER_VARIABLE in os.environ:
        _leave_with_launcher()
    if job.rank() > 0:
        with job.silenced():
            _train_beside_first_rank(invite, options.config)
        return

    began_at = time.monotonic()
    with activity.announce(activity.LOADING_LIBRARIES):
        parsed_invite = parse_invite_argument(invite)
    outcome = _train(invite, parsed_invite, options)
    model = None
    if outcome.swarm.result.get("is_over") and not outcome.signal_name:
        state_root = Path(outcome.swarm.result["state_dir"]).absolute()
        model = _save_model(parsed_invite, state_root, options)
    _print_outcome(outcome, model, seconds=round(time.monotonic() - began_at, 1), as_json=as_json)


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

    A storage peer also acts as a reducer. With one, a run survives the loss of the host's disk.
    """
    configure_logging(verbose, log_json)
    overrides = {
        "name": name or "storage",
        "dir": state,
        "listen": listen,
        "announce": announce,
        "role": "storage",
    }
    parsed_invite = parse_invite_argument(invite)
    options = _PeerOptions(_peer_config(config, overrides), retry_for_s, verbose, log_json)
    result = _run_peer(parsed_invite, options)
    if as_json:
        print_json(result)
    else:
        _print_storage_result(result)


# Options.


def _peer_config(path: Path | None, overrides: dict[str, Any]) -> PeerConfig:
    """Options that were given override the TOML file, which overrides the defaults."""
    from decentra.config import PeerConfig, load_toml, parse_config

    from_file = PeerConfig() if path is None else load_toml(PeerConfig, path)
    settings = from_file.model_dump(exclude_defaults=True)
    for key, value in overrides.items():
        if value not in (None, [], {}):
            settings[key] = value
    return parse_config(PeerConfig, settings, "options")


def _check_options(manifest: Manifest, config: PeerConfig) -> None:
    """Raises ConfigError for options that this run cannot use."""
    from decentra.config import RunKind
    from decentra.protocol.placement import check_experts

    if manifest.kind is RunKind.CUSTOM:
        raise ConfigError(
            f"peers of run '{manifest.name}' bring their own training loops: "
            "put decentra.Swarm(INVITE, model, optimizer) around yours"
        )
    if manifest.model.is_pretrained:
        _check_finetuning_options(manifest, config)
    elif config.sft:
        raise ConfigError(
            "--sft is for runs that fine-tune a pretrained model; "
            f"'{manifest.name}' trains with settings of its own"
        )
    if config.num_experts is not None and config.num_experts > manifest.model.num_experts:
        raise ConfigError(
            f"--num-experts {config.num_experts}: this run has {manifest.model.num_experts}"
        )
    if config.experts is not None:
        check_experts(config.experts, manifest.expert_groups(), manifest.placement.frozen_experts)


def _check_finetuning_options(manifest: Manifest, config: PeerConfig) -> None:
    from decentra.config import PeerConfig

    for key in PRETRAINING_ONLY_SETTINGS:
        if getattr(config, key) != PeerConfig.model_fields[key].default:
            raise ConfigError(
                f"--{key.replace('_', '-')} is for runs from scratch; "
                "this one fine-tunes a pretrained model"
            )
    asks_for_experts = config.experts is not None or config.num_experts is not None
    if asks_for_experts and not manifest.has_experts:
        raise ConfigError(
            "--experts and --num-experts are for runs that share out the experts of a mixture; "
            "in this one all peers train the same weights"
        )
    if not config.data and manifest.dataset is None:
        raise ConfigError(
            "this run fine-tunes a pretrained model on its peers' own data: give yours with --data"
        )


def _options_of_this_command(invite: str) -> list[str]:
    words = sys.argv[1:]
    if "join" not in words:
        return []
    return [word for word in words[words.index("join") + 1 :] if word != invite]


# The trainer's process.


def _train(invite: str, parsed_invite: Invite, options: _PeerOptions) -> TrainingOutcome:
    config = options.config
    with activity.announce(activity.LOADING_LIBRARIES):
        check_locations(config.data)

        from decentra.ipc.sidecar import ABORT_TIMEOUT_S, DEFAULT_NAME, fork_sidecar
        from decentra.runs.cache import cached_manifest

    # No `announce` may be open here, because it has a thread.
    sidecar = fork_sidecar(
        invite,
        config.name or DEFAULT_NAME,
        main=lambda descriptors: _run_forked_sidecar(parsed_invite, options, descriptors),
    )
    try:
        with activity.announce("asking the host for the run's files"):
            sidecar.wait_for_files()
            manifest = cached_manifest(parsed_invite.run_id)
            assert manifest is not None
            _check_options(manifest, config)
        config = agree_on_dataset(manifest, config)
        if not job.is_rank():
            with activity.announce("looking at this machine's devices"):
                _launch_ranks_if_several(invite, parsed_invite, config, sidecar)
        _warn_of_ignored_launch_options(config)
        if config.data:
            _print(JOIN_NOTICE)

        # Only now, so that the sidecar does not carry the libraries of the training.
        with activity.announce(activity.LOADING_LIBRARIES):
            job.connect(config.device)
            from decentra.recipes.runner import run_recipe

        restart_options = _options_of_this_command(invite)
        return run_recipe(
            invite, manifest, config, sidecar=sidecar, restart_options=restart_options
        )
    finally:
        sidecar.close(ABORT_TIMEOUT_S)
        job.disconnect()


def _launch_ranks_if_several(
    invite: str, parsed_invite: Invite, config: PeerConfig, sidecar: SidecarProcess
) -> None:
    """Returns only if this process is to train alone."""
    from decentra.cli.launcher import launch_ranks
    from decentra.doctor.survey import choose_ranks
    from decentra.ipc.sidecar import ABORT_TIMEOUT_S

    num_ranks, variables = choose_ranks(config.device, config.ranks)
    if num_ranks == 1:
        return
    sidecar.close(ABORT_TIMEOUT_S)
    _print(f"starting {num_ranks} ranks, which train as one peer; --ranks 1 starts only one")
    options = _options_of_this_command(invite)
    if config.dataset is not None:  # the user may have agreed to it just now
        options += ["--dataset", config.dataset]
    launch_ranks(
        parsed_invite.encode(),
        options,
        num_ranks=num_ranks,
        max_restarts=config.max_restarts,
        variables={"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", "1"), **variables},
    )


def _warn_of_ignored_launch_options(config: PeerConfig) -> None:
    if job.FOLDER_VARIABLE in os.environ:
        return
    if job.is_rank() and config.ranks is not None:
        _print("--ranks is ignored: under torchrun, its --nproc-per-node counts")
    if "max_restarts" in config.model_fields_set:
        reason = "give it to torchrun instead" if job.is_rank() else "one rank trains"
        _print(f"--max-restarts is ignored: {reason}")


def _leave_with_launcher() -> None:
    """A rank has a session of its own, so it would outlive a launcher that is killed."""
    from decentra.runtime.event_loop import die_with_parent

    die_with_parent()


def _train_beside_first_rank(invite: str, config: PeerConfig) -> None:
    from decentra.recipes.finetuning_run import fetch_in_subprocess
    from decentra.recipes.runner import run_recipe
    from decentra.runs.cache import cached_manifest

    run_id = parse_invite_argument(invite).run_id
    job.connect(config.device)  # rank 0 comes when it has the run's files
    try:
        if cached_manifest(run_id) is None:  # this node has a disk of its own
            fetch_in_subprocess(invite)
        manifest = cached_manifest(run_id)
        assert manifest is not None
        run_recipe(invite, manifest, config, sidecar=None, restart_options=())
    finally:
        job.disconnect()


@activity.announce("saving the model")
def _save_model(invite: Invite, root: Path, options: _PeerOptions) -> str | None:
    """Writes the finished run's model. Returns its folder, or None after printing why not."""
    from decentra.cli.pull import describe_model
    from decentra.peer.final_model import save_final_model
    from decentra.runs.cache import cached_manifest
    from decentra.runtime import interrupts
    from decentra.runtime.event_loop import run_once
    from decentra.runtime.system import shell_command

    interrupts.listen()
    configure_plain_logging(options.verbose, options.log_json)
    manifest = cached_manifest(invite.run_id)
    assert manifest is not None
    _print("the run is over; saving its model")
    try:
        summary = run_once(lambda: save_final_model(invite, manifest, root))
    except (DecentraError, OSError) as error:
        pull_command = shell_command("decentra", "pull", root, "my-model")
        _print(f"the model is not saved: {error}. This peer keeps its weights for {pull_command}")
        return None
    _print(f"the model is saved: {describe_model(summary)}")
    return str(summary["dir"])


# The process that talks to the run.


def _run_forked_sidecar(invite: Invite, options: _PeerOptions, descriptors: Sequence[int]) -> None:
    from decentra.ipc.sidecar import forward_errors

    with forward_errors(descriptors[0]):
        _set_up_sidecar_logging(invite, options)
        _run_peer(invite, options, descriptors, is_forked=True)


def _run_attached_sidecar(invite: str, options: _PeerOptions, descriptors: Sequence[int]) -> None:
    from decentra.ipc.sidecar import forward_errors

    with forward_errors(descriptors[0]):
        # The invite may be a pipe, which can be read only once.
        parsed_invite = parse_invite_argument(invite)
        _set_up_sidecar_logging(parsed_invite, options)
        _run_peer(parsed_invite, options, descriptors)


def _set_up_sidecar_logging(invite: Invite, options: _PeerOptions) -> None:
    """By default the terminal gets only a few lines, and a file gets all."""
    from decentra.monitoring.logs import LOG_FILE, set_up_trainer_logging
    from decentra.runs.peer_state import claim_state_dir

    configure_logging(options.verbose, options.log_json)
    if not options.verbose and not options.log_json:
        set_up_trainer_logging(claim_state_dir(invite.run_id, options.config) / LOG_FILE)


def _run_peer(
    invite: Invite,
    options: _PeerOptions,
    descriptors: Sequence[int] = (),
    *,
    is_forked: bool = False,
) -> dict[str, Any]:
    """Runs a sidecar, or without `descriptors` a storage peer, and returns its result."""
    from decentra.peer.app import run_peer
    from decentra.runtime.event_loop import run_main

    config = options.config
    if options.outbound_only:
        config = config.model_copy(update={"listen": ()})

    async def main(stop: StopRequest) -> dict[str, Any]:
        if is_forked:
            from decentra.runs.fetch import fetch_for_trainer

            await fetch_for_trainer(invite, descriptors[0], options.retry_for_s)
        return await run_peer(
            invite, config, stop, descriptors, options.retry_for_s, saves_model=is_forked
        )

    return run_main(main, is_sidecar=bool(descriptors))


# Output.


def _print(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _print_outcome(
    outcome: TrainingOutcome, model: str | None, *, seconds: float, as_json: bool
) -> None:
    swarm = outcome.swarm
    reason = outcome.signal_name or swarm.reason or "all its steps are done"
    if as_json:
        summary = {
            "ok": True,
            "reason": reason,
            "num_steps": outcome.num_steps,
            "losses": outcome.losses,
            "seconds": seconds,
            "model": model,
            "held_out_loss": swarm.held_out_loss,
            "initial_held_out_loss": swarm.initial_held_out_loss,
        }
        print_json(swarm.result | summary | swarm.metrics())
        return
    if swarm.held_out_loss is not None and swarm.initial_held_out_loss is not None:
        _print(
            "the shared model's loss on text that you did not train on: "
            f"{swarm.held_out_loss:.3f}, {swarm.initial_held_out_loss:.3f} at first"
        )
    where = "'decentra pull INVITE my-model' gets the model"
    if model is not None:
        where = f"The model is in {model}"
    _print(f"left after {outcome.num_steps} steps in {seconds:.0f} s: {reason}. {where}")


def _print_storage_result(result: dict[str, Any]) -> None:
    from decentra.ids import short

    sent_mb = result["sent_bytes"] / 1e6
    received_mb = result["received_bytes"] / 1e6
    _print(
        f"{result['name']} ({short(result['peer'])}) left: {result['reason']}. "
        f"{sent_mb:.1f} MB up, {received_mb:.1f} MB down in {result['seconds']:.0f} s"
    )
