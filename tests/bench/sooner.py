"""Measures how much sooner several machines reach a loss than the best single machine does.

    python -m tests.bench.sooner [--json] [--quick] [--seeds 1,2,3]

The peers are a `SimulatedSwarm`. All read the same 50 MB of installed source code, in
windows of 128 bytes. A single machine applies the same outer step to its own deltas, and gets the
same mean of its last weights. For each loss, its best batch size counts.

Losses are measured, and seconds are computed: the number of steps times the duration of a step on
the idle machine. As with `init --upload`, the uplink determines the steps between two rounds. An
update arrives after `ROUND_S` plus the time to send a peer's packets. The rounds of a single
machine have the default length and take no time.

Each row has:
    times_sooner  The seconds of a single machine over those of the peers, until the lowest loss
                  that both reach. It is the mean over the seeds, and `least` is the minimum.
    behind_union  The peers' loss over that of one machine with all their batches, after about as
                  many steps, minus 1.
    loss_at       The held-out loss in nats per byte, by the steps of each peer.
    late          The steps that a peer makes until a round's update arrives.
"""

from __future__ import annotations

import hashlib
import os
import statistics
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from functools import cache, partial
from importlib.util import find_spec
from itertools import pairwise
from math import ceil, inf
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentra.config import Manifest, bytes_per_s
from decentra.devices.forecast import up_bytes_per_round, with_round_defaults
from decentra.models.evaluate import window_losses
from decentra.simulation.swarm import CommonModel, Weights
from tests.bench.measure import (
    describe_machine,
    make_parser,
    median_duration_s,
    print_result,
    report_progress,
)
from tests.pretraining import Pretraining, describe_run, pulled_after_each_round, scratch_manifest
from tests.training import WindowSampler

PEER_BATCH_SIZE = 4
STEPS_BY_BATCH_SIZE = {2: 2000, 4: 1250, 8: 750, 16: 600, 32: 400}  # of a single machine
ROUND_S = 0.1  # a round with almost nothing to send; it is assumed
UPLINKS = {"50 Mbit/s": "50mbit", "10 Mbit/s": "10mbit"}
EVALUATION_STEPS = 40
NUM_HELD_OUT_WINDOWS = 128
HELD_OUT_FRACTION = 5 / 256  # of the files
MAX_FILE_BYTES = 60_000

Curve = list[tuple[float, float]]  # pairs of steps or seconds, and the held-out loss


class Corpus(NamedTuple):
    train: bytes
    held_out: bytes


@dataclass(frozen=True)
class Job:
    """One training run. `settings` are sections of its manifest."""

    settings: Mapping[str, Any]
    seed: int
    num_peers: int
    num_steps: int
    delay_steps: int = 0


class Swarm(NamedTuple):
    """Identifies the job of several machines."""

    num_peers: int
    link: str
    seed: int


class Baseline(NamedTuple):
    """Identifies the job of a single machine."""

    batch_size: int
    seed: int


JobKey = Swarm | Baseline


def package_folder(name: str) -> Path:
    spec = find_spec(name)
    assert spec is not None, f"{name} is not installed"
    return Path(str(spec.origin)).parent


@cache
def load_corpus() -> Corpus:
    """Reads the source files of Python, torch and sympy."""
    sources = [
        (Path(os.__file__).parent, "*.py"),
        (package_folder("torch"), "*.py"),
        (package_folder("torch") / "include/torch", "*.h"),
        (package_folder("sympy"), "*.py"),
    ]
    train = []
    held_out = []
    for root, pattern in sources:
        for path in sorted(root.rglob(pattern)):
            name = path.relative_to(root).as_posix()
            if "site-packages" in name or "test" in name:
                continue
            data = path.read_bytes()[:MAX_FILE_BYTES]
            if b"\0" in data:
                continue
            if hashlib.sha256(name.encode()).digest()[0] / 256 < HELD_OUT_FRACTION:
                held_out.append(data)
            else:
                train.append(data)
    return Corpus(b"\n".join(train), b"\n".join(held_out))


def make_manifest(**settings: Any) -> Manifest:
    values = {"name": "sooner", "placement": {"experts_per_peer": 8}, **settings}
    return scratch_manifest(values)


def loss_of(common: CommonModel, weights: Weights, windows_BT1: Tensor) -> float:
    common.load(weights)
    model = common.module.eval()
    with torch.no_grad():
        losses = [window_losses(model, batch_BT1) for batch_BT1 in windows_BT1.split(32)]
    return torch.cat(losses).mean().item()


def train(job: Job) -> Curve:
    """Returns the held-out loss by the steps of each peer."""
    torch.set_num_threads(1)
    manifest = make_manifest(seed=job.seed, **job.settings)
    corpus = load_corpus()
    seq_len = manifest.max_length
    inner_steps = manifest.rounds.inner_steps
    run = Pretraining(manifest.model_dump(), ceil(job.num_steps / inner_steps))
    learners = {}
    for name in (f"peer-{index}" for index in range(job.num_peers)):
        learners[name] = run.learner(WindowSampler([corpus.train], seq_len, job.seed, name))
    held_out = WindowSampler([corpus.held_out], seq_len, 0, "held out")
    windows_BT1 = held_out.next_batch(NUM_HELD_OUT_WINDOWS)

    swarm = run.swarm(learners, job.delay_steps)
    curve: Curve = []
    for weights in pulled_after_each_round(swarm):
        num_steps = swarm.num_rounds * inner_steps
        if num_steps % EVALUATION_STEPS < inner_steps:
            curve.append((num_steps, loss_of(run.model, weights, windows_BT1)))
    return curve


def time_to_reach(loss: float, curve: Curve) -> float:
    """Interpolates where the curve first falls to `loss`. Returns infinity if it never does."""
    for (start, start_loss), (end, end_loss) in pairwise(curve):
        if end_loss <= loss:
            fraction = (start_loss - loss) / (start_loss - end_loss)
            return start + (end - start) * min(1.0, max(0.0, fraction))
    return inf


def lowest_loss(curve: Curve) -> float:
    return min(loss for _, loss in curve)


def speedup(single_curves: Sequence[Curve], swarm_curve: Curve) -> float:
    """Compares curves over seconds at the lowest loss that both sides reach."""
    loss = max(min(map(lowest_loss, single_curves)), lowest_loss(swarm_curve))
    best_single_s = min(time_to_reach(loss, curve) for curve in single_curves)
    return best_single_s / time_to_reach(loss, swarm_curve)


def measure_step_s(batch_sizes: Sequence[int], num_turns: int = 20) -> dict[int, float]:
    """Returns the median duration of a step for each batch size.

    The results depend on the ratios of these durations, and the speed of a shared machine changes
    within seconds. So the batch sizes take turns, and are compared within each turn.
    """
    torch.set_num_threads(1)
    peers = {}
    for size in batch_sizes:
        run = Pretraining({"name": "sooner"})
        windows = WindowSampler([load_corpus().train], run.manifest.max_length, 0, "timed")
        peers[size] = run.learner(windows, size)
    turns = []
    for _ in range(num_turns):
        turns.append({size: median_duration_s(partial(peers[size].step, 0), 3) for size in peers})

    reference = batch_sizes[0]
    reference_s = statistics.median(turn[reference] for turn in turns)
    step_s = {}
    for size in batch_sizes:
        ratio = statistics.median(turn[size] / turn[reference] for turn in turns)
        step_s[size] = ratio * reference_s
    return step_s


def swarm_job(key: Swarm, step_s: float) -> Job:
    """Derives the length of a round and the delay of its update from the uplink."""
    uplink = UPLINKS[key.link]
    manifest = with_round_defaults(*describe_run(make_manifest(rounds={"up": uplink})))
    min_round_s = manifest.rounds.min_interval_s or 0
    inner_steps = max(manifest.rounds.inner_steps, ceil(min_round_s / step_s))
    sending_s = up_bytes_per_round(manifest) * (1 - 1 / key.num_peers) / bytes_per_s(uplink)
    settings = {
        "sft": {"per_device_train_batch_size": PEER_BATCH_SIZE},
        "rounds": {"inner_steps": inner_steps, "up": uplink},
    }
    return Job(
        settings,
        key.seed,
        key.num_peers,
        num_steps=steps_of_swarm(key.num_peers),
        delay_steps=min(inner_steps, ceil((ROUND_S + sending_s) / step_s)),
    )


def single_job(key: Baseline) -> Job:
    settings = {
        "codec": {"name": "fp32"},  # one machine sends nothing
        "sft": {"per_device_train_batch_size": key.batch_size},
    }
    return Job(settings, key.seed, num_peers=1, num_steps=STEPS_BY_BATCH_SIZE[key.batch_size])


def steps_of_swarm(num_peers: int) -> int:
    """Returns the steps of a single machine that has the batches of all peers."""
    return STEPS_BY_BATCH_SIZE[num_peers * PEER_BATCH_SIZE]


class Experiment:
    """Plans and trains all runs, and compares their curves."""

    def __init__(self, seeds: list[int], is_quick: bool) -> None:
        self.seeds = seeds[:1] if is_quick else seeds
        self.swarm_sizes = (4, 8) if is_quick else (2, 4, 8)
        self.batch_sizes = (8, 16, 32) if is_quick else (2, 4, 8, 16, 32)
        self.step_s = measure_step_s(sorted({PEER_BATCH_SIZE, *self.batch_sizes}))
        report_progress(f"seconds of a step by batch size: {self.step_s}")
        self.jobs: dict[JobKey, Job] = {}
        self.curves: dict[JobKey, Curve] = {}
        for seed in self.seeds:
            self._plan(seed)

    def _plan(self, seed: int) -> None:
        """Adds the jobs of one seed. Long ones come first, so that the workers end together."""
        for num_peers in reversed(self.swarm_sizes):
            for link in UPLINKS:
                swarm = Swarm(num_peers, link, seed)
                self.jobs[swarm] = swarm_job(swarm, self.step_s[PEER_BATCH_SIZE])
        for batch_size in reversed(self.batch_sizes):
            single = Baseline(batch_size, seed)
            self.jobs[single] = single_job(single)

    def train_all(self) -> None:
        with ProcessPoolExecutor(os.cpu_count()) as pool:
            keys = {pool.submit(train, job): key for key, job in self.jobs.items()}
            for future in as_completed(keys):
                key = keys[future]
                self.curves[key] = future.result()
                progress = f"{len(self.curves)} of {len(self.jobs)}"
                report_progress(f"{progress}: {key} ends at {self._final_loss(key):.3f}")

    def over_seconds(self, key: JobKey) -> Curve:
        step_s = self.step_s[self.jobs[key].settings["sft"]["per_device_train_batch_size"]]
        return [(num_steps * step_s, loss) for num_steps, loss in self.curves[key]]

    def single_curves(self, seed: int) -> list[Curve]:
        return [self.over_seconds(Baseline(size, seed)) for size in self.batch_sizes]

    def row(self, num_peers: int, link: str) -> dict[str, Any]:
        speedups = []
        excess_losses = []
        for seed in self.seeds:
            swarm = Swarm(num_peers, link, seed)
            union = Baseline(num_peers * PEER_BATCH_SIZE, seed)
            speedups.append(speedup(self.single_curves(seed), self.over_seconds(swarm)))
            excess_losses.append(self._final_loss(swarm) / self._final_loss(union) - 1)
        first = Swarm(num_peers, link, self.seeds[0])
        return {
            "peers": num_peers,
            "line": link,
            "seeds": self.seeds,
            "times_sooner": statistics.mean(speedups),
            "least": min(speedups),
            "behind_union": statistics.mean(excess_losses),
            "loss_at": dict(self.curves[first]),
            "inner_steps": self.jobs[first].settings["rounds"]["inner_steps"],
            "late": self.jobs[first].delay_steps,
        }

    def _final_loss(self, key: JobKey) -> float:
        return self.curves[key][-1][1]


def main() -> None:
    parser = make_parser(__doc__, quick_help="4 and 8 machines, and one seed")
    parser.add_argument("--seeds", default="1,2,3,4,5")
    args = parser.parse_args()

    experiment = Experiment([int(seed) for seed in args.seeds.split(",")], args.quick)
    experiment.train_all()

    rows = []
    for num_peers in experiment.swarm_sizes:
        rows += [experiment.row(num_peers, link) for link in UPLINKS]
    baselines = {}
    for key, curve in experiment.curves.items():
        if isinstance(key, Baseline):
            baselines[f"single {key.batch_size} {key.seed}"] = curve
    result = {
        "rows": rows,
        "others": baselines,
        "step_s": experiment.step_s,
        "peer_batch_size": PEER_BATCH_SIZE,
        "num_bytes": len(load_corpus().train),
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
