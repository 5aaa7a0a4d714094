"""`decentra join`: defines the options and prints the final summary.

Training is implemented in `trainer_process`. On several GPUs, a peer runs one training process
(rank) per GPU. Its network traffic is handled by a separate process, the sidecar. For custom
training loops, `decentra.Swarm` runs this command with `--attach` to start only the sidecar.
"""

import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from decentra.cli.app import (
    ColumnsOpt,
    InviteArg,
    JsonOpt,
    LogJsonOpt,
    SftOpt,
    VerboseOpt,
    app,
    parse_columns,
    parse_integers,
    parse_sft_arguments,
)
from decentra.cli.help import with_option_groups
from decentra.cli.joining import comparison
from decentra.cli.joining.peer_process import (
    FIRST_CONTACT_S,
    AnnounceOpt,
    ConfigOpt,
    DirOpt,
    ListenOpt,
    NameOpt,
    PeerOptions,
    WaitOpt,
    identify_peer,
    peer_config,
    run_attached_sidecar,
)
from decentra.cli.joining.trainer_process import (
    JoinResult,
    train_as_first_rank,
    train_as_other_rank,
)
from decentra.cli.output import print_json
from decentra.errors import ExitCode
from decentra.runtime import activity, interrupts, job
lazy from decentra.cli.models.pull import result_lines
lazy from decentra.config import PeerConfig
lazy from decentra.runtime.event_loop import die_with_parent
lazy from decentra.swarm.trainer_swarm import TrainerSwarm

ExpertsOpt = Annotated[
    str | None, typer.Option(help="experts to train, such as 0,3; default: assigned by the host")
]
NumExpertsOpt = Annotated[
    int | None, typer.Option(min=0, help="number of experts to train; default: the run's setting")
]
DataOpt = Annotated[
    list[Path] | None,
    typer.Option(
        help="training data: a text, CSV, Excel, JSON, JSONL or Parquet file, or a folder; "
        "repeatable. Omit it if the run has a public dataset. The organiser and other peers may be "
        "able to reconstruct your data: see 'decentra show'"
    ),
]
EvalDataOpt = Annotated[
    list[str] | None,
    typer.Option(
        help="validation data, or 'none'; repeatable. Default: if --data has at least 50 rows, a "
        "tenth of it is held out from training"
    ),
]
EarlierDataOpt = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=PATH",
        help="your --data of an earlier version of the model, such as v1=old.jsonl; repeatable, "
        "oldest first. The rows that were held out from it are validated again and never trained "
        "on. NAME appears in the run's status and model card",
    ),
]
EarlierEvalDataOpt = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=PATH",
        help="your --eval-data of an earlier version, to be validated under NAME; repeatable",
    ),
]
CompareAloneOpt = Annotated[
    bool,
    typer.Option(
        "--compare-alone",
        help="after a sync fine-tuning run, train its recipe on your data alone, and print how "
        "both models do. Nothing is sent. Repeat the command to resume",
    ),
]
TestDataOpt = Annotated[
    list[str] | None,
    typer.Option(help="data for --compare-alone; repeatable. Default: your held-out rows"),
]
DatasetOpt = Annotated[
    str | None,
    typer.Option(
        help="where to read the run's public dataset: its URL (passing it gives your consent), "
        "a mirror, or a folder with a copy"
    ),
]
DeviceOpt = Annotated[str | None, typer.Option(help="auto, cpu, mps, cuda, or one GPU: cuda:N")]
RanksOpt = Annotated[
    int | None,
    typer.Option(help="number of processes that train as one peer; default: one per GPU"),
]
StrategyOpt = Annotated[
    str | None,
    typer.Option(help="parallelism across ranks: ddp or fsdp; default: ddp if the model fits"),
]
MaxRestartsOpt = Annotated[
    int | None, typer.Option(help="maximum number of restarts after a rank fails; default: 3")
]
OutboundOnlyOpt = Annotated[
    bool,
    typer.Option("--outbound-only", help="open no port; this peer then does not forward updates"),
]
AcceptForgettingOpt = Annotated[
    bool,
    typer.Option(
        "--accept-forgetting",
        help="train without your rows of an earlier version, although the model then forgets them",
    ),
]
ThroughHostOpt = Annotated[
    bool,
    typer.Option(
        "--through-host",
        help="connect only to the host, on a single port, and not to other peers",
    ),
]
MaxStepsOpt = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="leave after this many steps. In a sync run, the peer first finishes its steps for "
        "the current round; before round 1, this is a dry run that sends no delta",
    ),
]
UpOpt = Annotated[str | None, typer.Option(help="upload bandwidth limit, such as 5mbit")]
BitsOpt = Annotated[
    int | None,
    typer.Option(
        help="precision of frozen weights: 32, 16, 8 (experts only) or 4; "
        "default: the run's setting, or the highest precision that fits in memory"
    ),
]
TrustTokenizerOpt = Annotated[
    bool,
    typer.Option(
        "--trust-tokenizer",
        help="use the run's tokenizer and chat template even if they differ from those on the Hub",
    ),
]
AttachOpt = Annotated[
    str | None,
    typer.Option(
        hidden=True,
        help="run only the sidecar; takes two inherited descriptors and a checksum of the code",
    ),
]
AfterRunOpt = Annotated[
    bool,
    typer.Option(comparison.AFTER_RUN_OPTION, hidden=True, help="only run --compare-alone"),
]
ForRecipeOpt = Annotated[
    bool,
    typer.Option("--for-recipe", hidden=True, help="with --attach, first fetch the run's files"),
]


OPTION_GROUPS = {
    "Common options": "--data --columns --name --eval-data --max-steps",
    "Earlier versions": "--earlier-data --earlier-eval-data --accept-forgetting",
    "After the run": "--compare-alone --test-data",
    "This machine": "--device --bits --num-experts --experts --sft",
    "Several GPUs": "--ranks --strategy --max-restarts",
    "Network": "--up --through-host --outbound-only --listen --announce --wait",
}


@app.command(cls=with_option_groups(OPTION_GROUPS))
def join(
    invite: InviteArg,
    config: ConfigOpt = None,
    name: NameOpt = None,
    state: DirOpt = None,
    experts: ExpertsOpt = None,
    num_experts: NumExpertsOpt = None,
    data: DataOpt = None,
    eval_data: EvalDataOpt = None,
    earlier_data: EarlierDataOpt = None,
    earlier_eval_data: EarlierEvalDataOpt = None,
    accept_forgetting: AcceptForgettingOpt = False,
    compare_alone: CompareAloneOpt = False,
    test_data: TestDataOpt = None,
    columns: ColumnsOpt = None,
    dataset: DatasetOpt = None,
    device: DeviceOpt = None,
    ranks: RanksOpt = None,
    strategy: StrategyOpt = None,
    max_restarts: MaxRestartsOpt = None,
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
    attach: AttachOpt = None,
    is_for_recipe: ForRecipeOpt = False,
    is_after_run: AfterRunOpt = False,
    as_json: JsonOpt = False,
    verbose: VerboseOpt = False,
    log_json: LogJsonOpt = False,
) -> None:
    """Join a run and train.

    Press Ctrl-C once to leave cleanly, or twice to exit immediately. If you join again, the peer
    resumes where it stopped. When the run ends, the model is saved in the state directory.
    If SIGTERM arrives before the peer's work is done, it leaves cleanly and exits with 10.
    """
    overrides = {
        "name": name,
        "role": "trainer",
        "dir": state,
        "experts": None if experts is None else parse_integers(experts, "--experts"),
        "num_experts": num_experts,
        "data": [str(path) for path in data or ()],
        "eval_data": eval_data,
        "earlier_data": earlier_data,
        "earlier_eval_data": earlier_eval_data,
        "accept_forgetting": accept_forgetting or None,
        "compare_alone": compare_alone or None,
        "test_data": test_data,
        "columns": parse_columns(columns),
        "dataset": dataset,
        "device": device,
        "ranks": ranks,
        "strategy": strategy,
        "max_restarts": max_restarts,
        "listen": () if outbound_only else listen,
        "announce": announce,
        "through_host": through_host or None,
        "max_steps": max_steps,
        "up": up,
        "sft": parse_sft_arguments(sft),
        "bits": bits,
        "trust_tokenizer": trust_tokenizer or None,
    }
    options = PeerOptions(
        config=peer_config(config, overrides),
        retry_for_s=retry_for_s,
        verbose=verbose,
        log_json=log_json,
    )
    if attach is not None:
        inherited = parse_integers(attach, "--attach")
        run_attached_sidecar(invite, options, inherited, is_for_recipe=is_for_recipe)
        return

    if job.is_rank() and not job.is_under_torchrun():
        _choose_job_or_local_peer(options.config.ranks)
    if job.FOLDER_VARIABLE in os.environ:
        _exit_with_launcher()
    if not job.is_under_torchrun():
        interrupts.set_sigterm_exit_code(ExitCode.PREEMPTED)
    if options.config.compare_alone:
        comparison.check_can_compare()
    if job.rank() > 0:
        with job.silenced():
            train_as_other_rank(invite, options)
        return

    if is_after_run:
        parsed_invite, options = identify_peer(invite, options)
        comparison.compare_with_alone(invite, parsed_invite, options.config, as_json=as_json)
    else:
        _take_part(invite, options, as_json=as_json)


def _take_part(invite: str, options: PeerOptions, *, as_json: bool) -> None:
    """Trains as rank 0 and prints the result. With `--compare-alone`, the comparison follows."""
    compares = options.config.compare_alone
    if compares:
        parsed_invite, options = identify_peer(invite, options)
        config = options.config
        number = None if job.is_rank() else comparison.find_ended_round(parsed_invite, config)
        if number is not None:
            comparison.save_ended_model(parsed_invite, options, number)
            comparison.restart_to_compare(invite, parsed_invite, config, None)

    started_at = time.monotonic()
    result = train_as_first_rank(invite, options)
    seconds = round(time.monotonic() - started_at, 1)
    is_preempted = _is_preempted(result, options.config)
    summary = _to_json(result, seconds, ExitCode.PREEMPTED if is_preempted else ExitCode.OK)
    if not as_json:
        _print_result(result, seconds)
    if compares and result.outcome.swarm.result.get("is_over") and not result.outcome.signal_name:
        comparison.restart_to_compare(invite, parsed_invite, config, summary)
    if compares:
        activity.print_line("--compare-alone follows the run's end; repeat this command for it")
    if as_json:
        print_json(summary | {"comparison": None} if compares else summary)
    if is_preempted and job.is_under_torchrun():
        # torchrun would restart a rank that exits with any other code than 0.
        job.write_note(job.PREEMPTED_NOTE, "")
    elif is_preempted:
        raise typer.Exit(ExitCode.PREEMPTED)


def _is_preempted(result: JoinResult, config: PeerConfig) -> bool:
    """Returns whether SIGTERM has ended this peer while it still has work to do."""
    outcome = result.outcome
    if outcome.signal_name != interrupts.SIGTERM_NAME:
        return False
    if outcome.swarm.result.get("is_over"):
        return config.compare_alone
    return config.max_steps is None or outcome.num_steps < config.max_steps


def _choose_job_or_local_peer(num_ranks: int | None) -> None:
    """Lets `--ranks` overrule the variables of a job that torchrun did not start.

    A job script may have exported them for another program.
    """
    if num_ranks is not None:
        job.normalise_environment(is_alone=True)
        return
    activity.print_line(
        f"RANK and WORLD_SIZE make this process rank {job.rank()} of a peer with "
        f"{job.num_ranks()} ranks, so it waits for the others. To train as a separate peer, "
        "pass --ranks 1"
    )


def _exit_with_launcher() -> None:
    """Makes this rank exit when its launcher dies.

    Each rank runs in its own process session, so it would otherwise outlive a killed launcher.
    """
    die_with_parent()


def _describe_reason(result: JoinResult) -> str:
    return result.outcome.signal_name or result.outcome.swarm.reason or "all steps are complete"


def _to_json(result: JoinResult, seconds: float, exit_code: ExitCode) -> dict[str, Any]:
    outcome = result.outcome
    swarm = outcome.swarm
    summary = {
        "ok": exit_code is ExitCode.OK,
        "exit_code": int(exit_code),
        "reason": _describe_reason(result),
        "num_steps": outcome.num_steps,
        "losses": outcome.losses,
        "seconds": seconds,
        "time_spent": swarm.time_breakdown.total().fractions(),
        "model": result.model,
        "own_rows_loss": outcome.training_rows_loss,
        "result": result.summary.get("result"),
        "held_out_loss": result.held_out_loss,
        "initial_held_out_loss": swarm.evaluations.initial_loss,
    }
    return swarm.result | summary | swarm.metrics()


def _print_result(result: JoinResult, seconds: float) -> None:
    outcome = result.outcome
    swarm = outcome.swarm
    reason = _describe_reason(result)
    time_fractions = swarm.time_breakdown.total().fractions()
    if time_fractions:
        activity.print_line(
            f"time: {time_fractions['steps']:.0%} in steps, "
            f"{time_fractions['rows']:.0%} waiting for rows, "
            f"{time_fractions['updates']:.0%} applying updates, "
            f"{time_fractions['evaluation']:.0%} evaluating, "
            f"{time_fractions['peers']:.0%} waiting for peers"
        )
    if swarm.result.get("is_trial"):
        activity.print_line(
            f"the trial ran {outcome.num_steps} steps in {seconds:.0f} s and sent no delta. "
            "To take part, join again without --max-steps"
        )
        return
    if result.held_out_loss is not None:
        activity.print_line(_describe_held_out_loss(result.held_out_loss, swarm))
    for name, loss in outcome.earlier_losses.items():
        activity.print_line(f"the shared model's loss on the earlier set {name}: {loss:.3f}")
    if outcome.training_rows_loss is not None:
        activity.print_line(
            f"the shared model's loss on your training data: {outcome.training_rows_loss:.3f}. "
            "Expect a higher loss on unseen data; 'decentra eval' also measures accuracy"
        )
    if swarm.result.get("coverage"):
        _print_summary(result.summary, is_over=swarm.result["is_over"])
        if outcome.signal_name and not swarm.result["is_over"]:
            reason += f"; {swarm.result['reason']}"
    model_hint = "'decentra pull INVITE my-model' downloads the model"
    if result.model is not None:
        model_hint = f"The model is in {result.model}"
    activity.print_line(
        f"left after {outcome.num_steps} steps in {seconds:.0f} s: {reason}. {model_hint}"
    )


def _describe_held_out_loss(loss: float, swarm: TrainerSwarm) -> str:
    text = f"the shared model's loss on held-out data: {loss:.3f}"
    if not swarm.has_last_weights:
        text += f" at round {swarm.evaluations.round}"
    initial_loss = swarm.evaluations.initial_loss
    return text if initial_loss is None else f"{text}, initially {initial_loss:.3f}"


def _print_summary(summary: Mapping[str, Any], *, is_over: bool) -> None:
    if not is_over:  # no model was saved
        summary = {**summary, "unfinished": ""}
    for line in result_lines(summary):
        activity.print_line(line)
