"""The real swarms of `tests.bench.worth`: a host and three `decentra join` with the defaults.

As a program, this is the command line on a slower machine: each optimizer step takes at least
STEP_S seconds.

    python -m tests.bench.worth_swarm STEP_S join ...
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook

from decentra.cli.main import main as command_line
from tests.bench.banking import Task
from tests.bench.commands import hosted_run, run_decentra, run_process
from tests.bench.measure import report_progress
from tests.e2e.chats import write_jsonl
from tests.e2e.command_line import CLI

POLL_S = 20.0  # each poll starts an interpreter
ETA_PROGRESS = 0.25
PULL_PROGRESS = (0.6, 0.8)


@dataclass
class SwarmRun:
    """What was seen of a run.

    Attributes:
        final: The folder of the final adapter.
        earlier: Adapters that were pulled from the live run, by its progress at that time.
        eta_ratio: The time left that `status` gave at a quarter of the run, over the true one.
            None if the run was over before a poll saw that.
        peers: The result of each `join`.
    """

    final: Path
    earlier: dict[float, Path] = field(default_factory=dict)
    eta_ratio: float | None = None
    peers: dict[str, dict[str, Any]] = field(default_factory=dict)


def train_together(
    task: Task,
    folder: Path,
    init_options: Sequence[str],
    step_s: Mapping[str, float] | None = None,
) -> SwarmRun:
    """Runs a swarm to its own end.

    Args:
        task: The peers and their rows.
        folder: Gets the run, the rows and the adapters.
        init_options: Options of `decentra init`.
        step_s: Slows each peer's steps by this time. Such a run is not watched.
    """
    run = SwarmRun(folder / "final")
    options = [*init_options, "--peers", str(len(task.train))]
    with ThreadPoolExecutor() as pool, hosted_run(folder / "run", *options) as invite:
        joins = {}
        for name, rows in task.train.items():
            program = [sys.executable, "-m", __name__, str(step_s[name])] if step_s else CLI
            data = write_jsonl(folder / f"{name}.jsonl", rows)
            command = [*program, "join", invite, "--name", name, "--data", str(data), "--json"]
            joins[name] = pool.submit(run_process, command, f"the peer '{name}'")
        if not step_s:
            _watch(invite, list(joins.values()), run)
        for name, join in joins.items():
            run.peers[name] = json.loads(join.result().splitlines()[-1])
        run_decentra("pull", invite, run.final)
    return run


def _watch(invite: str, joins: Sequence[Future[str]], run: SwarmRun) -> None:
    """Notes the time left and pulls some weights, until the budget is used up or a peer ends."""
    announced_s = None
    announced_at = 0.0
    while not wait(joins, POLL_S, FIRST_COMPLETED).done:
        status = run_decentra("status", invite)
        progress = status["progress"] or 0.0
        report_progress(f"progress {progress:.2f}, seconds left: {status['time_left_s']}")
        if progress >= 1:
            break
        if announced_s is None and progress >= ETA_PROGRESS:
            announced_s = status["time_left_s"]
            announced_at = time.monotonic()
        num_due = sum(progress >= mark for mark in PULL_PROGRESS)
        if len(run.earlier) < num_due:
            run.earlier[progress] = run.final.with_name(f"earlier-{len(run.earlier)}")
            run_decentra("pull", invite, run.earlier[progress])
    if announced_s is not None:
        run.eta_ratio = announced_s / (time.monotonic() - announced_at)


def main() -> None:
    step_s = float(sys.argv.pop(1))
    register_optimizer_step_pre_hook(lambda *_: time.sleep(step_s))
    command_line()


if __name__ == "__main__":
    main()
