"""`decentra demo`: trains a small model with several local peers, and prints the results."""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer
lazy from rich.console import Console
lazy from rich.table import Table

from decentra.cli.app import JsonOpt, app, configure_logging, disable_progress_bars
from decentra.cli.output import print_json, print_table
from decentra.errors import ExitCode
from decentra.runtime import activity
lazy from decentra.demo.swarm import DemoResult
lazy from decentra.ids import format_experts
lazy from decentra.runtime.units import format_bytes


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
        typer.Option("--rounds", min=5, help="number of rounds, unless the run.toml sets a budget"),
    ] = 32,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", help="override a setting, as section.key=value; repeatable"),
    ] = None,
    root: Annotated[
        Path,
        typer.Option("--dir", help="output directory; an earlier demo in it is replaced"),
    ] = Path("demo-out"),
    as_json: JsonOpt = False,
) -> None:
    """Train a small model with several peers on this machine, and show the results.

    One peer is killed during training and then rejoins, to demonstrate fault tolerance.
    """
    with activity.announce(activity.LOADING_LIBRARIES):
        configure_logging()
        disable_progress_bars()
        from decentra.demo.display import open_display
        from decentra.demo.swarm import Demo
        from decentra.runtime.event_loop import run_main

    with open_display() as display:
        swarm = Demo(root.resolve(), num_peers=num_peers, num_rounds=num_rounds, display=display)
        result = run_main(lambda stop: swarm.run(source, settings or (), stop))
    if as_json:
        print_json(asdict(result))
    else:
        _print_result(result)
    if not result.ok:
        raise typer.Exit(int(ExitCode.FAILED))


def _print_result(result: DemoResult) -> None:
    print("\nThe shared model's loss on held-out text, in nats per token (lower is better):")
    _print_columns(("text", "before", "after"), _loss_rows(result))
    print("\nExperts trained by each peer:")
    _print_columns(("peer", "text", "experts"), _peer_rows(result))
    print()
    print_table(_summary(result))
    print("\nTo fine-tune a real model with other people, run this on a machine they can reach:")
    print("  decentra init tuned --model HuggingFaceTB/SmolLM2-135M-Instruct")
    print("  decentra host tuned")
    print("Then send them the invite that it prints.")


def _loss_rows(result: DemoResult) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = []
    for domain, loss in result.loss_per_domain.items():
        rows.append((domain, f"{result.initial_loss_per_domain[domain]:.2f}", f"{loss:.2f}"))
    rows.append(("mean", f"{result.loss_start:.2f}", f"{result.loss_end:.2f}"))
    return rows


def _peer_rows(result: DemoResult) -> list[tuple[str, ...]]:
    return [
        (name, domain, format_experts(result.experts_of.get(name, ())))
        for name, domain in result.domain_of.items()
    ]


def _summary(result: DemoResult) -> dict[str, str]:
    first_round_s = result.seconds_to_first_round
    return {
        "rounds": f"{result.num_rounds}, at least {result.min_expert_rounds} for each expert",
        "time": f"{first_round_s} s to the first round, {result.seconds} s in total",
        "peers": f"{result.peers_killed} killed, {result.peers_rejoined} rejoined",
        "weights": "the same on every peer" if result.weights_equal else "NOT the same",
        "sent per peer": format_bytes(result.sent_bytes_per_peer),
        "model": f"{result.dir}/model",
    }


def _print_columns(header: tuple[str, ...], rows: list[tuple[str, ...]]) -> None:
    table = Table(*header, box=None, pad_edge=False, header_style="dim")
    for row in rows:
        table.add_row(*row)
    Console(markup=False).print(table)
