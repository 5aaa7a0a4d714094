"""Trains small byte models with several seeds, and compares measurements with thresholds."""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from functools import cached_property, partial
from multiprocessing import get_context
from typing import Any

import torch

from decentra.data.domains import read_embedded_domain
from decentra.models.checkpoints import StateDict
from decentra.models.evaluate import compute_mean_loss
from decentra.models.scratch import build_model, make_config
from tests.training import WindowSampler, train
from tests.unit.tiny import copy_state, model_with

SEQ_LEN = 128
NUM_WINDOWS = 96  # of held-out text, for each domain
DOMAINS = ("prose", "code", "headers", "math")
SIZES = {"num_bytes": 300_000, "held_out_bytes": 16_384}
SHAPE = {
    "vocab_size": 256,
    "hidden_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 24,
    "max_position_embeddings": SEQ_LEN,
}
DENSE_CONFIG = make_config(SHAPE | {"model_type": "qwen3", "intermediate_size": 256})


@dataclass(frozen=True)
class Claim:
    """States that a quantity is at most a threshold, or with `is_lower_bound` at least that."""

    topic: str
    relation: str
    threshold: float
    is_lower_bound: bool = False

    def holds_for(self, value: float) -> bool:
        return value >= self.threshold if self.is_lower_bound else value <= self.threshold


@dataclass(frozen=True)
class ClaimResult:
    """One row of the report. `value` is the mean of `per_seed`."""

    topic: str
    relation: str
    value: float
    threshold: float
    holds: bool
    seeds: tuple[int, ...]
    per_seed: tuple[float, ...]


@dataclass(frozen=True)
class Snapshot:
    """A model's configuration and a copy of its weights."""

    config: Any
    state: StateDict

    def build(self) -> Any:
        return model_with(self.config, self.state.__getitem__)


class Workbench:
    """What the experiments of one seed share: the texts, and a trained dense model.

    Args:
        seed: For initial weights and the order of the data.
        num_steps: The unit in which experiments count their training.
        num_windows: The windows of each domain on which a model is evaluated.
    """

    def __init__(self, seed: int, num_steps: int, num_windows: int) -> None:
        self.seed = seed
        self.num_steps = num_steps
        self.num_windows = num_windows
        self.train_texts = {name: read_embedded_domain(name, **SIZES).train for name in DOMAINS}
        self.held_out = {name: read_embedded_domain(name, **SIZES).held_out for name in DOMAINS}
        self._start_s = time.monotonic()

    @cached_property
    def dense(self) -> Snapshot:
        """A dense model that was trained on all domains."""
        self.log("base: dense, all domains")
        return self.fit(build_model(DENSE_CONFIG, self.seed), 2 * self.num_steps, data_key="all")

    def fit(
        self,
        model: Any,
        num_steps: int,
        *,
        data_key: str,
        lr: float = 2e-3,
        elastic: bool = False,
    ) -> Snapshot:
        """Trains a model on all domains. The same `data_key` gives the same batches."""
        source = WindowSampler(list(self.train_texts.values()), SEQ_LEN, self.seed, data_key)
        train(model, source, num_steps, lr=lr, elastic=elastic)
        return Snapshot(model.config, copy_state(model))

    def loss(self, snapshot: Snapshot) -> float:
        """Returns the mean held-out loss over all domains."""
        return compute_mean_loss(snapshot.build(), self.held_out, SEQ_LEN, self.num_windows)

    def log(self, message: str) -> None:
        elapsed_s = time.monotonic() - self._start_s
        print(f"[seed {self.seed}, {elapsed_s:5.1f} s] {message}", file=sys.stderr, flush=True)


Measurements = dict[Claim, float]
Experiments = Mapping[str, Callable[[Workbench], Measurements]]


def run_seed(seed: int, experiments: Experiments, num_steps: int, num_windows: int) -> Measurements:
    """Runs the experiments with one seed, and logs each measurement."""
    torch.set_num_threads(1)
    bench = Workbench(seed, num_steps, num_windows)
    measurements: Measurements = {}
    for name, experiment in experiments.items():
        start_cpu_s = time.process_time()
        for claim, value in experiment(bench).items():
            measurements[claim] = value
            bound = "at least" if claim.is_lower_bound else "at most"
            bench.log(f"{claim.topic}: {claim.relation}: {value:.4g} ({bound} {claim.threshold:g})")
        bench.log(f"{name}: {time.process_time() - start_cpu_s:.0f} CPU-s")
    return measurements


def run_experiments(
    experiments: Experiments,
    seeds: Sequence[int],
    *,
    num_steps: int,
    num_jobs: int = 1,
    num_windows: int = NUM_WINDOWS,
) -> list[ClaimResult]:
    """Runs the seeds in `num_jobs` processes, and checks each claim on the mean over the seeds."""
    run = partial(run_seed, experiments=experiments, num_steps=num_steps, num_windows=num_windows)
    if num_jobs == 1:
        per_seed = [run(seed) for seed in seeds]
    else:
        with ProcessPoolExecutor(num_jobs, mp_context=get_context("spawn")) as pool:
            per_seed = list(pool.map(run, seeds))

    results = []
    for claim in per_seed[0]:
        values = tuple(measurements[claim] for measurements in per_seed)
        mean = statistics.fmean(values)
        result = ClaimResult(
            topic=claim.topic,
            relation=claim.relation,
            value=mean,
            threshold=claim.threshold,
            holds=claim.holds_for(mean),
            seeds=tuple(seeds),
            per_seed=values,
        )
        results.append(result)
    return results


def main(experiments: Experiments, description: str | None) -> int:
    """Runs the experiments that the command line selects. Returns 0 if all claims hold."""
    parser = argparse.ArgumentParser(description=(description or "").partition("\n")[0])
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--seeds", default="1,2,3")
    parser.add_argument("--only", default=",".join(experiments), help="names, separated by commas")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--jobs", type=int, default=2, help="seeds at one time, a core each")
    args = parser.parse_args()

    selected = {name: experiments[name] for name in args.only.split(",")}
    seeds = [int(seed) for seed in args.seeds.split(",")]
    results = run_experiments(selected, seeds, num_steps=args.steps, num_jobs=args.jobs)

    for result in results:
        verdict = "holds" if result.holds else "FAILS"
        numbers = f"{result.value:.4g} ({result.threshold:g})"
        print(f"{verdict}  {result.topic:10} {result.relation}: {numbers}", file=sys.stderr)
    all_hold = all(result.holds for result in results)
    if args.json:
        rows = [asdict(result) for result in results]
        print(json.dumps({"ok": all_hold, "steps": args.steps, "rows": rows}))
    return 0 if all_hold else 1
