"""`decentra train`: fine-tunes an adapter on this machine, without a host."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from decentra.cli.app import (
    ColumnsOpt,
    JsonOpt,
    SftOpt,
    app,
    loading_libraries,
    parse_columns,
    parse_sft_arguments,
)
from decentra.cli.joining.join import (
    AcceptForgettingOpt,
    BitsOpt,
    EarlierDataOpt,
    EarlierEvalDataOpt,
)
from decentra.cli.joining.launcher import restart_on_one_device, restart_with_fallback
from decentra.cli.models.library import EMBEDDINGS_WARNING, EncoderOpt
from decentra.cli.organising.init import (
    ChatTemplateOpt,
    LoraTargetsOpt,
    parse_lora,
    read_chat_template,
)
from decentra.cli.output import print_json, print_note
from decentra.data.files import check_locations
from decentra.errors import ConfigError, PlanFailed
from decentra.runtime import activity
from decentra.runtime.system import shell_command
lazy from decentra.config import PeerConfig, parse_config, parse_settings
lazy from decentra.runs.model_names import check_base_model


@app.command()
@activity.announce("training")
def train(
    target: Annotated[Path, typer.Argument(metavar="OUT", help="a new folder for the adapter")],
    model: Annotated[
        str,
        typer.Option(
            help="a pretrained model, or a LoRA adapter to continue training, "
            "as a local path or Hub ID"
        ),
    ],
    data: Annotated[list[str], typer.Option(help="training data, as for 'join'; repeatable")],
    name: Annotated[
        str | None,
        typer.Option(help="your name in the model's ancestry; default: the name of the folder"),
    ] = None,
    columns: ColumnsOpt = None,
    eval_data: Annotated[
        list[str] | None,
        typer.Option(
            help="validation data for selecting the best epoch, or 'none'; default: rows held out "
            "from --data"
        ),
    ] = None,
    earlier_data: EarlierDataOpt = None,
    earlier_eval_data: EarlierEvalDataOpt = None,
    accept_forgetting: AcceptForgettingOpt = False,
    embed: Annotated[
        bool,
        typer.Option(
            "--embed",
            help="also save embeddings of your prompts, which 'decentra library' uses for "
            "routing. The embeddings can reveal the prompts",
        ),
    ] = False,
    encoder: EncoderOpt = None,
    epochs: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="exact number of passes over the data. Default: 3 epochs, in which a very small "
            "dataset is repeated",
        ),
    ] = None,
    memorise: Annotated[
        bool,
        typer.Option(
            "--memorise", help="memorise the data: hold out no rows, and default to 10 epochs"
        ),
    ] = False,
    lora_rank: Annotated[
        int | None,
        typer.Option(min=1, help="the rank of the adapter; default: 8"),
    ] = None,
    lora_targets: LoraTargetsOpt = None,
    chat_template: ChatTemplateOpt = None,
    device: Annotated[str, typer.Option(help="auto, cpu, mps, cuda or cuda:N")] = "auto",
    bits: BitsOpt = None,
    sft: SftOpt = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", help="set seed, licence, description, allow_chats or inner.KEY"),
    ] = None,
    as_json: JsonOpt = False,
) -> None:
    """Fine-tune a LoRA adapter locally, for later merging or routing.

    If it is interrupted, run the same command again to resume.

    Example: decentra train anna --model HuggingFaceTB/SmolLM2-135M-Instruct --data anna.jsonl
    """
    check_base_model(model)
    check_locations(data)
    if encoder is not None and not embed:
        raise ConfigError("--encoder has no effect without --embed")
    options = {
        "name": name,
        "data": data,
        "eval_data": eval_data or (),
        "earlier_data": earlier_data or (),
        "earlier_eval_data": earlier_eval_data or (),
        "accept_forgetting": accept_forgetting,
        "columns": parse_columns(columns),
        "sft": parse_sft_arguments(sft),
        "device": device,
        "bits": bits,
    }
    peer = parse_config(PeerConfig, options, "train")
    with loading_libraries():
        restart_on_one_device(peer.device)
        from decentra.hub.files import EMBEDDINGS_FILE
        from decentra.inference.routing.embeddings import embed_questions
        from decentra.inference.routing.encoder import SentenceEncoder
        from decentra.models.folder import check_target
        from decentra.runs.result import describe_result
        from decentra.simulation.standalone import AdapterRecipe, train_standalone
    recipe = AdapterRecipe(
        model=model,
        num_epochs=epochs,
        memorises=memorise,
        lora=parse_lora(lora_rank, lora_targets),
        chat_template=read_chat_template(chat_template),
        settings=parse_settings(settings or ()),
    )
    check_target(target)
    files = {}
    if embed:
        files[EMBEDDINGS_FILE] = embed_questions(SentenceEncoder(encoder), data, peer.columns)
    try:
        report = train_standalone(target, recipe, peer, files)
    except PlanFailed as error:
        restart_with_fallback(error, sys.argv[1:])
    if embed:
        print_note(EMBEDDINGS_WARNING)
    if as_json:
        print_json({"ok": True, "dir": str(target), "result": report})
        return
    print(describe_result(report))
    print(f"next: {shell_command('decentra', 'generate', target, 'a prompt')}")
