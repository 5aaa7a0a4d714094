"""`decentra init`: makes a run, and says what it will take."""

from __future__ import annotations

import sys
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentra.cli.app import JsonOpt, RunDirArg, SftOpt, app, sft_arguments
from decentra.cli.output import print_json
from decentra.errors import ConfigError
from decentra.runtime.system import shell

if TYPE_CHECKING:
    from decentra.config import Manifest

# Windows in a step of one peer, and of all peers together: tests/bench/LOG.md, 21 December 2026.
LEAST_BATCH = 4
MOST_BATCH = 8
ALL_BATCHES = 16


@app.command()
def init(
    run_dir: RunDirArg,
    model: Annotated[
        str | None,
        typer.Option(
            help="a pretrained model to fine-tune: a folder, or a name on the Hugging Face Hub. "
            "A mixture that decentra pretrained or upcycled is pretrained further"
        ),
    ] = None,
    peers: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="machines that you expect. Each gets this part of a pretrained mixture's experts "
            "(default: 4); from scratch, it chooses the batch size",
        ),
    ] = None,
    num_experts: Annotated[
        int | None,
        typer.Option(min=1, help="experts of each peer, if their shares are to overlap"),
    ] = None,
    full: Annotated[
        bool, typer.Option("--full", help="fine-tune whole weights instead of LoRA adapters")
    ] = False,
    shared: Annotated[
        bool,
        typer.Option(
            "--shared",
            help="beside their experts, all peers train an adapter on attention; "
            "with --full, the routers and all other shared weights",
        ),
    ] = False,
    sft: SftOpt = None,
    chat_template: Annotated[
        Path | None,
        typer.Option(help="a Jinja file, instead of the pretrained model's template for chats"),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            help="from scratch: a config.json of transformers; default: a tiny Qwen3-MoE",
        ),
    ] = None,
    tokenizer: Annotated[
        Path | None,
        typer.Option(help="from scratch: a tokenizer.json; default: bytes are the tokens"),
    ] = None,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from", help="a run.toml to start from; default: RUN_DIR/run.toml, else the defaults"
        ),
    ] = None,
    settings: Annotated[
        list[str] | None, typer.Option("--set", help="section.key=value, over the file; repeatable")
    ] = None,
    upload: Annotated[
        str | None,
        typer.Option(
            help="the peers' usual uplink; default: 10mbit. "
            "Rounds are so far apart that packets take half of it"
        ),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Make a run: run.toml, run.key (keep it safe), manifest.json and the first weights."""
    from decentra.models.folder import continues_pretraining
    from decentra.runs.create_mixture import DEFAULT_NUM_PEERS, Sharing
    from decentra.runs.create_pretraining import create

    defaults = [] if upload is None else [f'rounds.up="{upload}"']
    settings = settings or []

    if model is not None and not continues_pretraining(model):
        if source or tokenizer or config:
            raise ConfigError(
                "init: --from, --config and --tokenizer are for runs from scratch; leave them out"
            )
        sharing = None
        if peers or num_experts or shared:
            sharing = Sharing(peers or DEFAULT_NUM_PEERS, num_experts, shared)
        manifest = _create_finetuning(
            run_dir,
            model,
            chat_template,
            is_full=full,
            sharing=sharing,
            settings=defaults + settings,
            arguments=sft_arguments(sft),
        )
    else:
        if full or shared or sft or chat_template:
            raise ConfigError(
                "init: --full, --shared, --sft and --chat-template are for a run that fine-tunes "
                "a pretrained model; name it with --model"
            )
        if peers is not None:
            batch_size = max(LEAST_BATCH, min(MOST_BATCH, ALL_BATCHES // peers))
            defaults.append(f"train.batch_size={batch_size}")
        if num_experts is not None:
            defaults.append(f"placement.experts_per_peer={num_experts}")
        start = None if model is None else Path(model).expanduser()
        _, manifest = create(run_dir, source, defaults + settings, start, tokenizer, config)

    if num_experts is not None and num_experts > manifest.model.num_experts:
        warnings.warn(
            f"--num-experts {num_experts}: the model has {manifest.model.num_experts}, "
            "so each peer trains all of them",
            stacklevel=1,
        )
    if as_json:
        print_json(_as_json(run_dir, manifest))
    else:
        _print_summary(run_dir, manifest, model)


def _create_finetuning(
    run_dir: Path, model: str, chat_template: Path | None, **options: Any
) -> Manifest:
    from transformers.utils import logging

    from decentra.runs.create_finetuning import create_run

    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    try:
        template = None if chat_template is None else chat_template.read_text("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"--chat-template {chat_template}: {error}") from None
    return create_run(run_dir, model, chat_template=template, **options)


def _as_json(run_dir: Path, manifest: Manifest) -> dict[str, Any]:
    from decentra.doctor.forecast import needs

    size = manifest.model.size
    return {
        "ok": True,
        "run": manifest.run_id(),
        "dir": str(run_dir),
        "num_parameters": size.logged_dense + size.logged_experts,
        "num_experts": manifest.model.num_experts,
        "experts_per_peer": manifest.experts_per_peer,
        **needs(manifest),
    }


def _print_summary(run_dir: Path, manifest: Manifest, model: str | None) -> None:
    from decentra.cli.needs import describe_model, describe_needs
    from decentra.config import RunKind
    from decentra.doctor.forecast import rate_warning
    from decentra.runs.run_dir import RunDir

    print(f"run {manifest.run_id()[:12]} '{manifest.name}' in {run_dir}")
    print(describe_model(manifest, model))
    for topic, text in describe_needs(manifest).items():
        print(f"{topic}: {text}")
    if manifest.kind is RunKind.PRETRAIN:
        print(f"a step reads {manifest.train.batch_size} windows of text (--peers)")
    warning = rate_warning(manifest)
    if warning:
        print(warning, file=sys.stderr)
    print(f"keep {RunDir(run_dir).run_key_file} safe: it is the only proof that this run is yours")
    print(f"next: {shell('decentra', 'host', run_dir, '--address', 'YOUR_PUBLIC_NAME')}")
