"""`decentra init`: creates a run, and prints the resources that it will need."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentra.cli.app import (
    JsonOpt,
    RunDirArg,
    SftOpt,
    app,
    disable_progress_bars,
    parse_sft_arguments,
)
from decentra.cli.output import print_json, print_note
from decentra.errors import ConfigError
from decentra.runtime import activity
from decentra.runtime.system import shell_command

if TYPE_CHECKING:
    from decentra.config import Manifest

# Batch sizes from scratch, in windows of text. tests/bench/LOG.md has the measurements.
GLOBAL_BATCH_SIZE = 16  # the sum over all peers
MIN_BATCH_SIZE = 4
MAX_BATCH_SIZE = 8


@app.command()
@activity.announce("creating the run")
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
            help="how many peers you expect. Fine-tuning does not end before they have trained "
            "(default: 2), and a mixture's experts are split between them (default: 4); "
            "from scratch, this chooses the batch size",
        ),
    ] = None,
    num_experts: Annotated[
        int | None,
        typer.Option(min=1, help="experts per peer, to make their shares overlap"),
    ] = None,
    full: Annotated[
        bool,
        typer.Option("--full", help="fine-tune full weights instead of LoRA adapters"),
    ] = False,
    shared: Annotated[
        bool,
        typer.Option(
            "--shared",
            help="besides their experts, all peers train an adapter on attention; "
            "with --full, the routers and all dense parameters",
        ),
    ] = False,
    sft: SftOpt = None,
    chat_template: Annotated[
        Path | None,
        typer.Option(help="a Jinja file, to replace the pretrained model's chat template"),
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
    dataset: Annotated[
        list[str] | None,
        typer.Option(
            help="a public data set in Parquet, of which peers read disjoint shards: a name on "
            "the Hugging Face Hub, or the http(s) URL of a folder or a file; repeatable for files"
        ),
    ] = None,
    dataset_config: Annotated[
        str | None, typer.Option(help="its configuration; default: its own")
    ] = None,
    dataset_split: Annotated[
        str | None, typer.Option(help="its split; default: train, or all files at a URL")
    ] = None,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help="a run.toml to start from; default: RUN_DIR/run.toml, else the defaults",
        ),
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", help="section.key=value, overrides the file; repeatable"),
    ] = None,
    upload: Annotated[
        str | None,
        typer.Option(
            help="the peers' usual uplink; default: 10mbit. "
            "Rounds are spaced so that they use half of it"
        ),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Create a run: run.toml, run.key (keep it safe), manifest.json and the initial weights."""
    with activity.step(activity.LOADING_LIBRARIES):
        from decentra.models.folder import continues_pretraining
        from decentra.runs.kinds.finetune_experts import DEFAULT_NUM_PEERS, Sharing
        from decentra.runs.kinds.pretrain import create_pretraining_run

    defaults = [] if upload is None else [f'rounds.up="{upload}"']
    settings = settings or []

    is_finetuning = model is not None and not continues_pretraining(model)
    defaults += _dataset_settings(dataset, dataset_config, dataset_split, is_finetuning)

    if model is not None and is_finetuning:
        if source or tokenizer or config:
            raise ConfigError(
                "init: --from, --config and --tokenizer are for runs from scratch; leave them out"
            )
        if peers is not None:
            defaults.append(f"stop.peers={peers}")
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
            arguments=parse_sft_arguments(sft),
        )
    else:
        if full or shared or sft or chat_template:
            raise ConfigError(
                "init: --full, --shared, --sft and --chat-template are for a run that fine-tunes "
                "a pretrained model; name it with --model"
            )
        if peers is not None:
            defaults.append(f"train.batch_size={_batch_size_for(peers)}")
        if num_experts is not None:
            defaults.append(f"placement.experts_per_peer={num_experts}")
        start = None if model is None else Path(model).expanduser()
        _, manifest = create_pretraining_run(
            run_dir, source, defaults + settings, start, tokenizer, config
        )

    if num_experts is not None and num_experts > manifest.model.num_experts:
        warnings.warn(
            f"--num-experts {num_experts}: the model has {manifest.model.num_experts}, "
            "so each peer trains all of them",
            stacklevel=1,
        )
    if as_json:
        print_json(_to_json(run_dir, manifest))
    else:
        _print_summary(run_dir, manifest, model, peers)


def _dataset_settings(
    names: list[str] | None, config: str | None, split: str | None, is_finetuning: bool
) -> list[str]:
    from decentra.runs.dataset_listing import list_dataset

    if not names:
        if config or split:
            raise ConfigError("init: --dataset-config and --dataset-split need --dataset")
        return []
    dataset = list_dataset(names, config, split, needs_text=not is_finetuning)
    return [f"dataset={dataset.model_dump_json()}", "data.domains=[]"]


def _batch_size_for(num_peers: int) -> int:
    return max(MIN_BATCH_SIZE, min(MAX_BATCH_SIZE, GLOBAL_BATCH_SIZE // num_peers))


def _create_finetuning(
    run_dir: Path, model: str, chat_template: Path | None, **options: Any
) -> Manifest:
    from decentra.runs.kinds.finetune import create_run

    disable_progress_bars()
    template = None if chat_template is None else _read_chat_template(chat_template)
    return create_run(run_dir, model, chat_template=template, **options)


def _read_chat_template(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"--chat-template {path}: {error}") from None


def _to_json(run_dir: Path, manifest: Manifest) -> dict[str, Any]:
    from decentra.doctor.forecast import forecast_resources

    size = manifest.model.size
    return {
        "ok": True,
        "run": manifest.run_id(),
        "dir": str(run_dir),
        "num_parameters": size.logged_dense + size.logged_experts,
        "num_experts": manifest.model.num_experts,
        "experts_per_peer": manifest.experts_per_peer,
        **forecast_resources(manifest),
    }


def _print_summary(
    run_dir: Path, manifest: Manifest, model: str | None, num_peers: int | None
) -> None:
    from decentra.cli.needs import describe_model, describe_needs
    from decentra.config import RunKind
    from decentra.doctor.forecast import lr_warning
    from decentra.runs.run_dir import RunDir

    print(f"run {manifest.run_id()[:12]} '{manifest.name}' in {run_dir}")
    print(describe_model(manifest, model))
    if manifest.dataset is not None:
        print(f"data set {manifest.dataset.describe()}")
    for topic, text in describe_needs(manifest, num_peers).items():
        print(f"{topic}: {text}")
    if manifest.kind is RunKind.PRETRAIN:
        print(f"a step reads {manifest.train.batch_size} windows of text (--peers)")
    warning = lr_warning(manifest)
    if warning:
        print_note(warning)
    print(f"keep {RunDir(run_dir).run_key_file} safe: it is the only proof that this run is yours")
    print(f"next: {shell_command('decentra', 'host', run_dir)}")
