"""`decentra init`: creates a run, and prints the resources that it will need.

The command writes a run directory with the editable settings (run.toml), the organiser's private
signing key (run.key), the run's immutable configuration (manifest.json) and the initial weights.
"""

from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from decentra.cli.app import (
    ColumnsOpt,
    JsonOpt,
    SftOpt,
    app,
    disable_progress_bars,
    parse_columns,
    parse_sft_arguments,
)
from decentra.cli.help import with_option_groups
from decentra.cli.output import print_json, print_note, print_table
from decentra.errors import ConfigError
from decentra.runtime import activity
from decentra.runtime.system import shell_command
lazy from decentra.cli.requirements import (
    describe_budget,
    describe_costs,
    describe_fit,
    describe_host_traffic,
    describe_members,
    describe_model,
    describe_plan,
    describe_requirements,
    patience_warning,
    plan_estimates,
)
lazy from decentra.config import DatasetSpec, Manifest, merge_settings, parse_settings
lazy from decentra.config.manifest import MODE_DESCRIPTIONS
lazy from decentra.config.resolve import resolve
lazy from decentra.devices.feasibility import find_problems
lazy from decentra.devices.footprint import is_large
lazy from decentra.devices.forecast import forecast_resources, lr_warning, uplink_warning
lazy from decentra.protocol.placement import num_needed_members
lazy from decentra.runs.creating.dataset_listing import list_dataset
lazy from decentra.runs.creating.recipe import Lora
lazy from decentra.runs.model_names import check_base_model
lazy from decentra.runs.removal import describe_withdrawal, withdrawal_report
lazy from decentra.runs.run_dir import RunDir, new_run

OPTION_GROUPS = {
    "Common options": "--model --peers --mode --epochs --rounds --upload --dry-run",
    "Fine-tuning": "--memorise --bits --full --lora-rank --lora-targets --chat-template --sft",
    "Pretraining from scratch": "--config --tokenizer --lr-decay --lr-floor",
    "Host hardware": "--host-upload --host-cores",
    "Mixtures of experts": "--num-experts --placement --shared",
    "A public dataset": "--dataset --dataset-config --dataset-split --columns",
}

LoraTargetsOpt = Annotated[
    str | None,
    typer.Option(
        help="the layers to add LoRA adapters to, such as q_proj,v_proj; "
        "default: all linear layers, or the experts of an MoE"
    ),
]
DatasetOpt = Annotated[
    list[str] | None,
    typer.Option(
        help="a public Parquet dataset, as a Hub ID or the http(s) URL of a folder or file; "
        "repeatable for files. Each peer reads different shards"
    ),
]
DatasetConfigOpt = Annotated[
    str | None, typer.Option(help="the dataset's configuration; default: its default configuration")
]
DatasetSplitOpt = Annotated[
    str | None, typer.Option(help="the dataset's split; default: train, or all files at a URL")
]
ChatTemplateOpt = Annotated[
    Path | None,
    typer.Option(help="a Jinja file that replaces the model's chat template"),
]


@app.command(cls=with_option_groups(OPTION_GROUPS))
@activity.announce("creating the run")
def init(
    run_dir: Annotated[Path, typer.Argument(metavar="RUN_DIR", help="a new folder for the run")],
    model: Annotated[
        str | None,
        typer.Option(
            help="a pretrained model to fine-tune, or a LoRA adapter to continue training, as a "
            "local path or Hub ID. Without one, the run trains from scratch"
        ),
    ] = None,
    mode: Annotated[
        Literal["sync", "async"] | None,
        typer.Option(
            help="sync: each round waits for every peer, so the model is trained on all their "
            "data. async: rounds continue without offline peers. Default: sync for fine-tuning on "
            "the peers' own data, otherwise async"
        ),
    ] = None,
    epochs: Annotated[
        float | None,
        typer.Option(
            help="sync only: exact number of passes over each peer's data. Default: 3 epochs, in "
            "which a very small dataset is repeated"
        ),
    ] = None,
    memorise: Annotated[
        bool,
        typer.Option(
            "--memorise",
            help="memorise the data, such as facts or an FAQ: no rows are held out, "
            "the last round's weights are kept, and the default is 10 epochs",
        ),
    ] = False,
    bits: Annotated[
        int | None,
        typer.Option(
            help="precision of all peers' frozen weights: 32, 16, 8 (experts only) or 4. "
            "If any peer needs 4 bits, set 4. Default: the highest precision that fits on each "
            "peer, but not 4 bits in fine-tuning"
        ),
    ] = None,
    rounds: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="number of synchronisation rounds. Default in a sync run: 80 for an adapter, "
            "otherwise 20. Default in an async run: 1000; pretraining instead uses 20 tokens per "
            "parameter, and at least 100 rounds",
        ),
    ] = None,
    patience: Annotated[
        float | None,
        typer.Option(
            help="sync only: skip a peer that has been disconnected for this many seconds, if "
            "most peers are present; default: wait until you run 'decentra excuse'"
        ),
    ] = None,
    peers: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="expected number of peers. The run waits for them before it starts (default in a "
            "sync run: the invited peers, or 2). An MoE's experts are split among this many peers "
            "(default: 4). In pretraining, it also determines the batch size and learning rate",
        ),
    ] = None,
    num_experts: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="number of experts per peer. Default in pretraining: as many as fit in each "
            "peer's memory; with LoRA in a sync run: as many as --upload allows; otherwise an "
            "even split",
        ),
    ] = None,
    full: Annotated[
        bool,
        typer.Option(
            "--full",
            help="train full weights instead of LoRA adapters. With a --dataset of plain text, "
            "this continues pretraining",
        ),
    ] = False,
    lora_rank: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="LoRA rank. Default in a sync run: 8, or 4 for a dense model if --upload is "
            "slow; in an async run: 16",
        ),
    ] = None,
    lora_targets: LoraTargetsOpt = None,
    placement: Annotated[
        Literal["owned", "movable"] | None,
        typer.Option(
            help="owned: each peer keeps its experts permanently. movable: other peers take over "
            "the experts of a peer that leaves; implies --shared. Default: owned in fine-tuning, "
            "otherwise movable"
        ),
    ] = None,
    shared: Annotated[
        bool | None,
        typer.Option(
            "--shared/--no-shared",
            help="in addition to their experts, all peers train a shared adapter on the attention "
            "layers, or with --full the routers and all dense parameters. Default: on for a new "
            "adapter in a sync run, and in pretraining. 'pull --without' does not reset these "
            "weights",
        ),
    ] = None,
    sft: SftOpt = None,
    chat_template: ChatTemplateOpt = None,
    config: Annotated[
        Path | None,
        typer.Option(
            help="from scratch: a transformers config.json; default: a tiny Qwen3-MoE",
        ),
    ] = None,
    tokenizer: Annotated[
        str | None,
        typer.Option(
            help="from scratch: a tokenizer.json, or a model to take the tokenizer from; "
            "default: one token per byte"
        ),
    ] = None,
    dataset: DatasetOpt = None,
    dataset_config: DatasetConfigOpt = None,
    dataset_split: DatasetSplitOpt = None,
    columns: ColumnsOpt = None,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help="a run.toml to start from; default: RUN_DIR/run.toml if it exists",
        ),
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", help="override a run.toml setting, as section.key=value; repeatable"),
    ] = None,
    upload: Annotated[
        str | None,
        typer.Option(
            help="the peers' typical upload bandwidth; default: 10mbit. It determines the LoRA "
            "rank or the number of experts with LoRA, or in an async run the codec and the time "
            "between rounds"
        ),
    ] = None,
    host_upload: Annotated[
        str | None,
        typer.Option(
            help="the host's upload bandwidth, such as 1gbit; default: --upload. In pretraining, a "
            "fast host allows more rounds and denser updates, which give a lower loss"
        ),
    ] = None,
    host_cores: Annotated[
        int | None,
        typer.Option(min=1, help="number of CPU cores of the host, for the plan; default: 4"),
    ] = None,
    lr_decay: Annotated[
        float | None,
        typer.Option(
            help="the final fraction of training during which the learning rate decays; "
            "default: 0.7 in pretraining, otherwise 0.25"
        ),
    ] = None,
    lr_floor: Annotated[
        float | None,
        typer.Option(
            help="the final learning rate as a fraction of the peak; "
            "default: 0.02 in pretraining, otherwise 0.1"
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="print the plan, with its memory, traffic and duration, and write nothing. This "
            "needs no weights, so it works for a model of any size",
        ),
    ] = False,
    as_json: JsonOpt = False,
) -> None:
    """Create a run: run.toml, run.key (back it up), manifest.json and the initial weights."""
    _check_paths(run_dir, model, tokenizer, files=[config, source])
    template = read_chat_template(chat_template)
    overrides = parse_settings(settings or ())
    with activity.step(activity.LOADING_LIBRARIES):
        from decentra.runs.creating.recipe import Sharing, create_run
    disable_progress_bars()

    dataset_spec = parse_dataset(
        dataset, dataset_config, dataset_split, columns, needs_text=not model
    )
    options: dict[str, Any] = {
        "rounds": _drop_unset(up=upload, host_up=host_upload, host_cores=host_cores),
        "inner": _drop_unset(lr_decay=lr_decay, lr_floor=lr_floor),
        "stop": _drop_unset(epochs=epochs, rounds=rounds, patience_s=patience),
    }
    if dataset_spec is not None:
        options["dataset"] = dataset_spec.model_dump(mode="json", exclude={"seed"})
    if mode is not None:
        options["mode"] = mode
    if memorise:
        options["memorise"] = True
    if bits is not None:
        options["model"] = {"bits": bits}
    manifest = create_run(
        run_dir,
        model,
        is_full=full,
        lora=parse_lora(lora_rank, lora_targets),
        sharing=Sharing(peers, num_experts, shared, placement),
        config_file=config,
        tokenizer=tokenizer,
        chat_template=template,
        rules=source,
        arguments=parse_sft_arguments(sft),
        settings=merge_settings(options, overrides),
        dry_run=dry_run,
    )
    if as_json:
        created = {"run": None if dry_run else manifest.run_id(), "dir": str(run_dir)}
        print_json({"ok": True, **created, **_to_json(manifest)})
    elif dry_run:
        _print_plan(manifest, model)
    else:
        _print_summary(run_dir, manifest, model)


def _check_paths(run_dir: Path, *models: str | None, files: list[Path | None]) -> None:
    new_run(run_dir)
    for model in filter(None, models):
        check_base_model(model)
    for file in filter(None, files):
        try:
            file.stat()
        except OSError as error:
            raise ConfigError(f"{file}: {error.strerror}; check the path") from None


def _drop_unset(**options: object) -> dict[str, object]:
    return {key: value for key, value in options.items() if value is not None}


def parse_dataset(
    names: list[str] | None,
    config: str | None,
    split: str | None,
    columns: str | None,
    *,
    needs_text: bool,
) -> DatasetSpec | None:
    """Looks up the files of `--dataset`. Returns None if the option is not given."""
    if not names:
        if config or split:
            raise ConfigError("--dataset-config and --dataset-split require --dataset")
        if columns:
            raise ConfigError(
                "--columns requires --dataset; for your own data, pass --columns to 'join'"
            )
        return None
    return list_dataset(names, config, split, parse_columns(columns), needs_text=needs_text)


def parse_lora(rank: int | None, targets: str | None) -> Lora | None:
    """Parses `--lora-rank` and `--lora-targets`."""
    if rank is None and targets is None:
        return None
    names = [] if targets is None else targets.split(",")
    return Lora(rank, tuple(name.strip() for name in names))


def read_chat_template(path: Path | None) -> str | None:
    """Returns the contents of the `--chat-template` file. Raises ConfigError if unreadable."""
    if path is None:
        return None
    try:
        return path.read_text("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"--chat-template {path}: {error}") from None


def _to_json(manifest: Manifest) -> dict[str, Any]:
    size = manifest.model.size
    return {
        "mode": manifest.mode,
        "num_parameters": size.trainable_dense + size.trainable_experts,
        "num_experts": manifest.model.num_experts,
        "experts_per_peer": manifest.experts_per_peer,
        "budget": manifest.stop.model_dump(exclude_none=True),
        "sft": manifest.sft,
        "codec": manifest.codec_name,
        "update_codec": manifest.codec.updates or manifest.codec_name,
        "max_senders": manifest.rounds.max_senders,
        "num_needed_members": num_needed_members(resolve(manifest)),
        "uplink_warning": uplink_warning(manifest),
        "problems": find_problems(manifest),
        "withdrawal": withdrawal_report(manifest),
        **forecast_resources(manifest),
        **plan_estimates(manifest),
    }


def _print_plan(manifest: Manifest, model: str | None) -> None:
    rows = {"model": describe_model(manifest, model)}
    if manifest.dataset is not None:
        rows["dataset"] = manifest.dataset.describe()
    print_table(rows | describe_requirements(manifest))
    _print_advice(manifest)
    print("nothing was written; to create this run, repeat the command without --dry-run")


def _print_advice(manifest: Manifest) -> None:
    notes = (lr_warning(manifest), uplink_warning(manifest), patience_warning(manifest))
    for advice in filter(None, notes):
        print_note(advice)


def _print_summary(run_dir: Path, manifest: Manifest, model: str | None) -> None:
    print(f"run {manifest.run_id()[:12]} '{manifest.name}' in {run_dir}")
    print(describe_model(manifest, model))
    if manifest.dataset is not None:
        print(f"dataset {manifest.dataset.describe()}")
    print(f"mode {MODE_DESCRIPTIONS[manifest.mode]}")
    print(f"budget: {describe_budget(manifest)}")
    if plan := describe_plan(manifest):
        print(f"plan: {plan['plan']}")
    if traffic := describe_host_traffic(manifest):
        print(f"host's traffic: {traffic}")
    if members := describe_members(manifest):
        print(f"guests: {members}")
    print(f"withdrawal: {describe_withdrawal(manifest)}")
    print(f"this machine {describe_fit(manifest)}")
    if is_large(manifest.model.size):
        for label, text in describe_costs(manifest).items():
            print(f"{label}: {text}")
    _print_advice(manifest)
    print(f"back up {RunDir(run_dir).run_key_file} and keep it secret")
    print(f"memory, disk and traffic: {shell_command('decentra', 'show', run_dir)}")
    print(f"next: {shell_command('decentra', 'host', run_dir)}")
