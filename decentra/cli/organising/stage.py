"""`decentra stage`: changes the length, learning rate or dataset of an asynchronous run.

A stage is a phase of a run with its own budget (in tokens or rounds), learning rate and dataset.
"""

import math
from dataclasses import replace
from functools import partial
from typing import Annotated

import typer

from decentra.cli.app import ColumnsOpt, JsonOpt, RunDirArg, ServiceOpt, app
from decentra.cli.organising.init import (
    DatasetConfigOpt,
    DatasetOpt,
    DatasetSplitOpt,
    parse_dataset,
)
from decentra.cli.output import print_answer
from decentra.errors import ConfigError
from decentra.runtime import activity
lazy from decentra.config import Manifest
lazy from decentra.config.resolve import resolve
lazy from decentra.config.stages import DEFAULT_SCHEDULER, StageSpec
lazy from decentra.host.admin_client import open_admin_client
lazy from decentra.host.stage_plan import StageRequest, plan_stage
lazy from decentra.protocol.run_state import RunState
lazy from decentra.runs.creating.dataset_rows import prepare_later_dataset
lazy from decentra.runs.run_dir import RunDir
lazy from decentra.runtime.event_loop import run_once
lazy from decentra.train.schedule import Schedule

MAX_TOKENS = 1e18


@app.command()
def stage(
    run_dir: RunDirArg,
    is_cooldown: Annotated[
        bool,
        typer.Option(
            "--cooldown",
            help="decay the learning rate over --tokens or --rounds, and then end the run; "
            "the decay lasts at least 10 rounds",
        ),
    ] = False,
    is_extension: Annotated[
        bool,
        typer.Option("--extend", help="add --tokens or --rounds to a running or finished run"),
    ] = False,
    tokens: Annotated[
        float | None, typer.Option(min=1, max=MAX_TOKENS, help="number of tokens, such as 2e8")
    ] = None,
    rounds: Annotated[int | None, typer.Option(min=1, help="number of rounds")] = None,
    learning_rate: Annotated[
        float | None,
        typer.Option(
            "--lr", help="the new peak learning rate; an increase is applied with warm-up"
        ),
    ] = None,
    lr_floor: Annotated[
        float | None,
        typer.Option(help="the final learning rate as a fraction of the peak; default: unchanged"),
    ] = None,
    dataset: DatasetOpt = None,
    dataset_config: DatasetConfigOpt = None,
    dataset_split: DatasetSplitOpt = None,
    columns: ColumnsOpt = None,
    service: ServiceOpt = None,
    as_json: JsonOpt = False,
) -> None:
    """Change the length, learning rate schedule or dataset of an async run.

    Each change starts a new training phase, called a stage. Connected peers switch to it without a
    restart, and no round is discarded. A checkpoint is kept at the end of each stage. The host does
    not need to be running for this command.
    """
    num_tokens = None if tokens is None or math.isnan(tokens) else round(tokens)
    request = StageRequest(is_cooldown, is_extension, num_tokens, rounds, learning_rate, lr_floor)
    request.check(has_dataset=bool(dataset))
    run = RunDir(run_dir)
    manifest = run.manifest()
    if refusal := resolve(manifest).stages.refusal:
        raise ConfigError(refusal)
    needs_text = manifest.is_pretraining
    dataset_spec = parse_dataset(
        dataset, dataset_config, dataset_split, columns, needs_text=needs_text
    )
    if dataset_spec is not None:
        request = replace(request, dataset=prepare_later_dataset(dataset_spec, manifest))

    async def start_stage() -> str:
        async with open_admin_client(run, service) as organiser:
            return await organiser.start_stage(partial(_plan, manifest, request))

    with activity.announce("starting the stage"):
        answer = run_once(start_stage)
    print_answer(answer, as_json=as_json)


def _plan(manifest: Manifest, request: StageRequest, state: RunState) -> StageSpec:
    arguments = manifest.sft or {}
    current_lr = state.learning_rate
    scheduler = arguments.get("lr_scheduler_type", DEFAULT_SCHEDULER)
    if len(state.stages) == 1 and scheduler != DEFAULT_SCHEDULER:
        current_lr = state.stage.spec.peak_lr * Schedule(arguments).curve(state.progress or 0.0)
    return plan_stage(manifest.inner, state, request, current_lr)
