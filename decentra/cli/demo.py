"""`decentra demo`: runs a swarm on this machine, and prints what it achieved."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentra.cli.app import JsonOpt, app, configure_logging, disable_progress_bars
from decentra.cli.output import print_json, print_note, print_table
from decentra.errors import ExitCode, without_escapes

if TYPE_CHECKING:
    from decentra.tools.demo import DemoResult


@app.command()
def demo(
    source: Annotated[
        Path | None,
        typer.Argument(help="a run.toml; default: the built-in demo", metavar="[RUN.toml]"),
    ] = None,
    num_peers: Annotated[
        int,
        typer.Option("--peers", min=2, max=16, help="number of trainers"),
    ] = 4,
    num_rounds: Annotated[
        int,
        typer.Option("--rounds", min=5, help="number of rounds, unless the run.toml sets an end"),
    ] = 32,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", help="section.key=value; repeatable"),
    ] = None,
    root: Annotated[
        Path,
        typer.Option("--dir", help="where all files go; an earlier demo there is replaced"),
    ] = Path("demo-out"),
    as_json: JsonOpt = False,
) -> None:
    """Run a real swarm on this machine, and try the model that it trains.

    One of the peers is killed on the way, and comes back.
    """
    configure_logging()
    from decentra.runtime.event_loop import run_main
    from decentra.tools.demo import Demo
    from decentra.tools.inference import generate_text

    disable_progress_bars()
    swarm = Demo(root.resolve(), num_peers=num_peers, num_rounds=num_rounds, report=print_note)
    result = run_main(lambda stop: swarm.run(source, settings or (), stop))
    sample = generate_text(
        root / "model",
        "def ",
        num_tokens=240,
        temperature=0.7,
        top_k=20,
        seed=0,
    )
    if as_json:
        print_json({**asdict(result), "sample": sample})
    else:
        _print_result(result, sample)
    if not result.ok:
        raise typer.Exit(int(ExitCode.FAILED))


def _print_result(result: DemoResult, sample: str) -> None:
    from decentra.monitoring.terminal import format_bytes

    loss = f"{result.loss_end:.3f} at the end (shared model, mean over the domains)"
    if result.loss_start is not None:
        loss = f"{result.loss_start:.3f} at the start, {loss}"
    first_round_s = result.seconds_to_first_round
    print_table(
        {
            "held-out loss": loss,
            "rounds": f"{result.num_rounds}, at least {result.min_expert_rounds} of each expert",
            "time": f"{first_round_s} s to the first round, {result.seconds} s in total",
            "weights": "the same at every peer" if result.weights_equal else "NOT the same",
            "sent per peer": format_bytes(result.sent_bytes_per_peer),
            "model": f"{result.dir}/model",
        }
    )
    print(f"\nThe model writes:\n{without_escapes(sample)}\n")
    print("To train with other people, run this on a machine that they can reach:")
    print("  decentra init my-run && decentra host my-run --address YOUR_PUBLIC_NAME")
    print("Then send them the invite that it prints.")
