"""The peers' commands: join, keep. Arguments in, one call out."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra.cli.app import (
    InviteArg,
    JsonOpt,
    LogJsonOpt,
    SftOpt,
    VerboseOpt,
    app,
    invite_of,
    logging_to,
    numbers_of,
    sft_arguments,
)
from decentra.cli.output import print_json
from decentra.errors import ConfigError

OF_PRETRAINING = ("domain", "shared_fraction", "threads")


def _peer_config(path: Path | None, given: dict[str, Any]) -> Any:
    """Command line over TOML over defaults."""
    from decentra.config import PeerConfig, load_toml, parse_config

    base = load_toml(PeerConfig, path) if path is not None else PeerConfig()
    raw = base.model_dump(exclude_defaults=True) | {
        k: v for k, v in given.items() if v is not None and v not in ([], {})
    }
    return parse_config(PeerConfig, raw, "options")


ConfigOpt = Annotated[Path | None, typer.Option("--config", help="peer TOML; see peers/")]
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
    list[str] | None, typer.Option(help="multiaddress to tell others, behind a forwarded port")
]
ThroughHostOpt = Annotated[
    bool,
    typer.Option(
        "--through-host",
        help="exchange through the host's service port alone, without p2p; its traffic grows by yours",
    ),
]
PatienceOpt = Annotated[
    float, typer.Option("--wait", help="seconds to try for the first contact", min=0.0)
]
UpOpt = Annotated[
    str | None, typer.Option(help="most that exchanges may take of the uplink, such as 5mbit")
]


@app.command()
def join(
    invite: InviteArg,
    config: ConfigOpt = None,
    name: NameOpt = None,
    state: DirOpt = None,
    experts: Annotated[
        str | None, typer.Option(help="experts to train, such as 0,3; default: placed where needed")
    ] = None,
    num_experts: Annotated[
        int | None, typer.Option(min=0, help="how many experts to train; default: the run's")
    ] = None,
    data: Annotated[
        list[Path] | None,
        typer.Option(
            help="text, JSONL or Parquet, file or folder; repeatable; default: embedded text. "
            "The organiser and other peers can learn it: see 'decentra show'"
        ),
    ] = None,
    domain: Annotated[str | None, typer.Option(help="train on one embedded domain")] = None,
    shared_fraction: Annotated[
        float | None, typer.Option(help="share of common text; default: the run's")
    ] = None,
    device: Annotated[str | None, typer.Option(help="auto, cpu, cuda, cuda:N")] = None,
    threads: Annotated[int | None, typer.Option(help="torch threads of the training")] = None,
    listen: ListenOpt = None,
    announce: AnnounceOpt = None,
    outbound_only: Annotated[
        bool, typer.Option("--outbound-only", help="listen nowhere; others merge for this peer")
    ] = False,
    through_host: ThroughHostOpt = False,
    max_steps: Annotated[
        int | None,
        typer.Option(min=1, help="leave after this many steps, once the others have them"),
    ] = None,
    up: UpOpt = None,
    patience_s: PatienceOpt = 300.0,
    sft: SftOpt = None,
    bits: Annotated[
        int | None,
        typer.Option(
            help="precision of frozen weights: 32, 16, 8 (experts only) or 4; default: as many as fit"
        ),
    ] = None,
    trust_tokenizer: Annotated[
        bool,
        typer.Option(
            "--trust-tokenizer",
            help="use the run's tokenizer and chat template where they are not the Hub's",
        ),
    ] = False,
    min_peers: Annotated[
        int | None, typer.Option(min=1, help="wait for this number of peers before training")
    ] = None,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            help="if the organiser goes on in another run, train on your --data there as well",
        ),
    ] = False,
    attach: Annotated[
        str | None,
        typer.Option(
            hidden=True,
            help="for a loop in another process: inherited descriptors of a socket and of memory",
        ),
    ] = None,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Join a run and train. Ctrl-C leaves cleanly, a second Ctrl-C at once; joining again goes on
    where it stopped.
    """
    given = {
        "name": name,
        "dir": state,
        "experts": None if experts is None else numbers_of(experts, "--experts"),
        "num_experts": num_experts,
        "data": [str(d) for d in data or ()],
        "domain": domain,
        "shared_fraction": shared_fraction,
        "device": device,
        "threads": threads,
        "listen": list(listen or ()),
        "announce": list(announce or ()),
        "through_host": through_host or None,
        "max_steps": max_steps,
        "up": up,
        "sft": sft_arguments(sft),
        "bits": bits,
        "trust_tokenizer": trust_tokenizer or None,
        "min_peers": min_peers,
    }
    peer = _peer_config(config, given)

    def log(line: Any) -> None:
        from decentra.monitoring.logs import LOG_FILE, log_few_lines
        from decentra.runs.peer_state import claim_state_dir

        logging_to(verbose, log_json)
        if not (verbose or log_json):
            log_few_lines(claim_state_dir(line.run_id, peer) / LOG_FILE)

    if attach is None:
        _train(invite, peer, outbound_only, patience_s, as_json, follow, log)
        return
    from decentra.peer.app import telling

    inherited = numbers_of(attach, "--attach")
    with telling(inherited):
        line = invite_of(invite)  # from a pipe it can be read once
        log(line)
        _take_part(line, peer, outbound_only, patience_s, inherited)


def _train(
    invite: str,
    peer: Any,
    outbound_only: bool,
    patience_s: float,
    as_json: bool,
    may_follow: bool,
    log: Callable[[Any], None],
) -> None:
    """This process trains, the one beside it exchanges."""
    from decentra.data.files import find_files, is_hub_name, path_of

    line = invite_of(invite)
    if files := [one for one in peer.data if path_of(one).exists() or not is_hub_name(one)]:
        print(f"{', '.join(files)}: {find_files(files)}", file=sys.stderr, flush=True)
    from decentra.cli import train

    def member(inherited: Sequence[int]) -> int:
        from decentra.peer.app import telling

        with telling(inherited):
            log(line)
            _take_part(line, peer, outbound_only, patience_s, inherited, brings_files=True)
        return 0

    train.run(
        invite,
        line,
        peer,
        member,
        lambda manifest: _check_options(manifest, peer),
        as_json=as_json,
        may_follow=may_follow,
    )


def _check_options(manifest: Any, peer: Any) -> None:
    """Raises ConfigError for options that this run cannot use."""
    from decentra.config import RunKind

    if manifest.kind is RunKind.CUSTOM:
        raise ConfigError(
            f"peers of run '{manifest.name}' bring their own training loops: "
            "put decentra.Swarm(INVITE, model, optimizer) around yours"
        )
    if manifest.kind.is_finetuning:
        _check_finetuning_options(manifest, peer)
    elif peer.sft:
        raise ConfigError(
            "--sft is for runs that fine-tune a pretrained model; "
            f"'{manifest.name}' trains with settings of its own"
        )
    if peer.num_experts is not None and peer.num_experts > manifest.model.num_experts:
        raise ConfigError(
            f"--num-experts {peer.num_experts}: this run has {manifest.model.num_experts}"
        )
    if peer.experts is not None:
        from decentra.protocol.placement import check_experts

        check_experts(peer.experts, manifest.expert_groups(), manifest.placement.frozen_experts)


def _check_finetuning_options(manifest: Any, peer: Any) -> None:
    from decentra.config import RunKind

    for key in OF_PRETRAINING:
        if getattr(peer, key) != type(peer).model_fields[key].default:
            raise ConfigError(
                f"--{key.replace('_', '-')} is for runs from scratch; "
                "this one fine-tunes a pretrained model"
            )
    asks_for_experts = peer.experts is not None or peer.num_experts is not None
    if asks_for_experts and manifest.kind is not RunKind.FINETUNE_EXPERTS:
        raise ConfigError(
            "--experts and --num-experts are for runs that share out the experts of a mixture; "
            "in this one all peers train the same weights"
        )
    if not peer.data:
        raise ConfigError(
            "this run fine-tunes a pretrained model on its peers' own data: give yours with --data"
        )


@app.command()
def store(
    invite: InviteArg,
    config: ConfigOpt = None,
    name: NameOpt = None,
    state: DirOpt = None,
    listen: ListenOpt = None,
    announce: AnnounceOpt = None,
    patience_s: PatienceOpt = 300.0,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Keep a second copy of all weights, and merge for others; trains nothing. A run with two
    storage peers survives its organiser's disk.
    """
    logging_to(verbose, log_json)
    given = {
        "name": name or "storage",
        "dir": state,
        "listen": list(listen or ()),
        "announce": list(announce or ()),
        "role": "storage",
    }
    result = _take_part(invite_of(invite), _peer_config(config, given), False, patience_s)
    print_json(result) if as_json else print(_thanks(result), file=sys.stderr)
    if next_invite := result["next_invite_file"]:
        print(f"the run goes on as another one; its invite is in {next_invite}", file=sys.stderr)


def _thanks(result: dict[str, Any]) -> str:
    from decentra.ids import short

    up, down = (f"{result[name] / 1e6:.1f} MB" for name in ("sent_bytes", "received_bytes"))
    steps = (
        f"{result['num_steps']} steps, {result['num_tokens']} tokens, "
        if result["num_steps"]
        else ""
    )
    return f"{result['name']} ({short(result['peer'])}) left: {result['reason']}. {steps}{up} up, {down} down in {result['seconds']:.0f} s"


def _take_part(
    line: Any,
    config: Any,
    outbound_only: bool,
    patience_s: float,
    inherited: Sequence[int] = (),
    *,
    brings_files: bool = False,
) -> dict[str, Any]:
    from decentra.runtime.event_loop import run_main

    if outbound_only:
        config = config.model_copy(update={"listen": ()})

    async def work(stop: Any) -> dict[str, Any]:
        from decentra.peer.app import run_peer

        if brings_files:
            from decentra.runs.fetch import bring_files

            await bring_files(line, inherited[0], patience_s)
        return await run_peer(line, config, stop, inherited, patience_s)

    return run_main(work)
