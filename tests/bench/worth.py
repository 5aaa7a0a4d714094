"""Is it worth it to fine-tune together? Three peers with unequal data tune SmolLM2-135M-Instruct.

    python -m tests.bench.worth --json [--keep DIR] [--only ARM ...]

The arms:
    together  a real swarm with the defaults
    alone     plain TRL on each peer's rows, with the better rate and at the best epoch
    pooled    the same on all rows, for as many epochs as the swarm
    speeds    two swarms of a tiny model; in one, the smallest peer is 20 times as fast

The figures:
    accuracy, loss   exact match, and nats per answer token, on unseen rows; lists are by peer
    paired           the differences between the arms, with their standard errors
    forgetting       the rise of the loss on English prose
    final_over_best  the final loss over the lowest among it and two pulls from the live run
    eta_ratio        the time left that was announced at a quarter of the run, over the true one
    fast_over_equal  the loss with the fast peer over that with equal machines

It takes about an hour of one core. With `--keep`, finished arms are stored and not run again;
delete an arm's file to repeat it.
"""

from __future__ import annotations

import argparse
import math
import shlex
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from decentra.runs.defaults import EPOCHS
from tests.bench import worth_baselines as baselines
from tests.bench.banking import Row, accuracy, banking, compare, forgetting, loss, score
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, stored
from tests.bench.pretrained_base import base_model
from tests.bench.worth_swarm import train_together
from tests.unit.pretrained import pretrained

Result = dict[str, Any]

ARMS = ("together", "alone", "pooled", "speeds")
RATES = (1e-3, 2e-3)
MIN_ALONE_STEPS = 40  # a small peer needs more epochs by itself
SLOW_STEP_S = 0.5  # about 20 times a step of the tiny model


class Arms:
    """Runs the arms, or reads their stored results. An arm that is left out gives None."""

    def __init__(self, args: argparse.Namespace, folder: Path) -> None:
        self.args = args
        self.folder = folder
        self.task = banking(args.scale)
        self.base = base_model(folder, is_tiny=args.quick)
        setting = f"{self.base.name}-scale{args.scale:g}-epochs{args.epochs}"
        self.results = (args.keep or folder) / setting

    def together(self) -> Result | None:
        return self._stored("together", "together", self._run_together)

    def speeds(self) -> Result | None:
        return self._stored("speeds", "speeds", self._run_speeds)

    def pooled(self) -> Result | None:
        rows = [row for own_rows in self.task.train.values() for row in own_rows]
        return self._best_rate("pooled", "all", rows, self.args.epochs)

    def alone(self, peer: str) -> Result | None:
        rows = self.task.train[peer]
        min_epochs = math.ceil(MIN_ALONE_STEPS * baselines.BATCH_SIZE / len(rows))
        return self._best_rate("alone", peer, rows, max(self.args.epochs, min_epochs))

    def _stored(self, arm: str, name: str, run: Callable[[Path], Result]) -> Result | None:
        path = self.results / f"{name}.json"
        return stored(path, partial(run, self.folder / name), is_wanted=arm in self.args.only)

    def _best_rate(self, arm: str, owner: str, rows: list[Row], num_epochs: int) -> Result | None:
        def run(lr: float, folder: Path) -> Result:
            checkpoints = baselines.train(self.base, rows, lr, num_epochs, folder)
            best, scores = baselines.best_checkpoint(checkpoints, self.task.test)
            result = {"scores": scores, "lr": lr, "epoch": checkpoints.index(best) + 1}
            if arm == "pooled":
                result["forgetting"] = forgetting(self.base, best)
            return result

        results = []
        for lr in self.args.rates:
            result = self._stored(arm, f"{arm}-{owner}-{lr:g}", partial(run, lr))
            if result is not None:
                results.append(result)
        if not results:
            return None
        best = min(results, key=lambda result: loss(result["scores"]))
        return best | {"loss_by_rate": {result["lr"]: loss(result["scores"]) for result in results}}

    def _init_options(self, base: Path) -> list[str]:
        return ["--model", str(base), "--epochs", str(self.args.epochs), *self.args.init]

    def _run_together(self, folder: Path) -> Result:
        task = self.task
        run = train_together(task, folder, self._init_options(self.base))
        earlier = {}
        for progress, adapter in run.earlier.items():
            earlier[f"{progress:.2f}"] = loss(score(adapter, task.test))
        return {
            "scores": score(run.final, task.test),
            "forgetting": forgetting(self.base, run.final),
            "earlier_losses": earlier,
            "eta_ratio": run.eta_ratio,
            "coverage": next(iter(run.peers.values()))["coverage"],
            "num_steps": [peer["num_steps"] for peer in run.peers.values()],
        }

    def _run_speeds(self, folder: Path) -> Result:
        task = self.task
        # With the usual small weights, the frozen head would leave an adapter little to learn.
        base = pretrained(folder / "tiny", initializer_range=0.2)
        slow_s = 0.0 if self.args.quick else SLOW_STEP_S
        equal = dict.fromkeys(task.train, 0.0)
        *larger, _smallest = task.train
        losses = {"base": loss(score(base, task.test))}
        for name, step_s in {"equal": equal, "fast": equal | dict.fromkeys(larger, slow_s)}.items():
            run = train_together(task, folder / name, self._init_options(base), step_s)
            losses[name] = loss(score(run.final, task.test))
        return losses


def measure(arms: Arms) -> Result:
    """Returns the figures of all arms that ran now or are stored."""
    figures: Result = {"accuracy": {}, "loss": {}, "forgetting": {}, "loss_by_rate": {}}
    together = arms.together()
    pooled = arms.pooled()
    for name, result in {"together": together, "pooled": pooled}.items():
        if result:
            figures["accuracy"][name] = accuracy(result["scores"])
            figures["loss"][name] = loss(result["scores"])
            figures["forgetting"][name] = result["forgetting"]
    if pooled:
        figures["loss_by_rate"]["pooled"] = pooled["loss_by_rate"]

    alone = {peer: result for peer in arms.task.train if (result := arms.alone(peer))}
    figures["accuracy"]["alone"] = [accuracy(result["scores"]) for result in alone.values()]
    figures["loss"]["alone"] = [loss(result["scores"]) for result in alone.values()]
    figures["loss_by_rate"] |= {peer: result["loss_by_rate"] for peer, result in alone.items()}

    if together:
        losses = [figures["loss"]["together"], *together["earlier_losses"].values()]
        figures["final_over_best"] = losses[0] / min(losses)
        figures["paired"] = _compare_arms(together, pooled, alone)
        for key in ("earlier_losses", "eta_ratio", "num_steps", "coverage"):
            figures[key] = together[key]
    if speeds := arms.speeds():
        figures["fast_over_equal"] = speeds["fast"] / speeds["equal"]
        figures["tiny_losses"] = speeds
    return figures


def _compare_arms(together: Result, pooled: Result | None, alone: dict[str, Result]) -> Result:
    paired = {}
    if pooled:
        paired["together, pooled"] = compare(together["scores"], pooled["scores"])
    for peer, result in alone.items():
        paired[f"together, {peer} alone"] = compare(together["scores"], result["scores"])
    return paired


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="*", choices=ARMS, default=ARMS, help="the arms to run")
    parser.add_argument("--keep", type=Path, help="a folder for the results of finished arms")
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the rows to use")
    parser.add_argument("--epochs", type=int, default=EPOCHS)
    parser.add_argument("--rates", nargs="+", type=float, default=RATES, help="of the baselines")
    parser.add_argument("--init", type=shlex.split, default=[], help="options for 'decentra init'")
    args = parser.parse_args()
    if args.quick:
        args.epochs = 1
        args.rates = args.rates[:1]
    with scratch_folder("worth") as folder:
        figures = measure(Arms(args, folder))
    setting = {"scale": args.scale, "epochs": args.epochs, "seeds": 1}
    print_result(figures | setting | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
