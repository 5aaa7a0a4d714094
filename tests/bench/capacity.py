"""Does sharing out experts give a better model than the largest one that a peer could train?

    python -m tests.bench.capacity [--json] [--keep DIR] [--only sizes,real] [--jobs 2]

    sizes  simulates three arms at two sizes, on the same tokens and with the defaults of `init`
    real   trains the shares of the wide size with real processes, and kills one peer

    control  every peer trains all experts of a model that fits the memory of the shares
    shares   every peer trains some experts, and has the others in 4 bits
    ceiling  every peer trains all of those experts, which needs far more memory

Each arm takes the better of two learning rates, by the validation rows after a shorter run with a
seed of its own. Other seeds and other rows are reported. Each size has:
    closed_gap          the part of the way from the control's loss to the ceiling's
    bytes_over_ceiling  the traffic of the shares over the ceiling's
    step_over_ceiling   the same for the CPU time of a step
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import TypeVar

from decentra.devices.forecast import Workload, peer_memory
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, stored
from tests.bench.pretraining_real import train_with_a_kill
from tests.bench.pretraining_trial import Result, Trial, run_trial
from tests.support.pretraining import describe_run, scratch_manifest

ARMS = ("ceiling", "shares", "control")  # the slowest first
SEEDS = (2, 3)
TUNING_SEED = 7
TUNING_FRACTION = 1 / 3  # of the rounds
ROUND_STEPS = 25
NUM_OWN = 4
NUM_LAYERS = 2
FROZEN_BITS = 4
# A GPU unpacks one layer at a time. With only two layers, that buffer would decide the control.
NUM_FORECAST_LAYERS = 24
BATCH = "--sft max_length=128 --sft per_device_train_batch_size=4"

Key = TypeVar("Key")


@dataclass(frozen=True)
class Size:
    """A model of which each expert has one owner, and the two rates that each arm tries."""

    name: str
    width: int
    num_peers: int
    num_steps: int
    learning_rates: tuple[float, float]

    @property
    def num_experts(self) -> int:
        return NUM_OWN * self.num_peers

    def config(self, num_experts: int) -> dict[str, int]:
        return {
            "hidden_size": self.width,
            "num_hidden_layers": NUM_LAYERS,
            "num_attention_heads": self.width // 32,
            "num_key_value_heads": self.width // 64,
            "moe_intermediate_size": 3 * self.width // 4,
            "num_experts": num_experts,
        }

    def forecast_bytes(self, num_own: int, num_experts: int) -> float:
        """Returns a peer's GPU memory for such layers in a model of a usual depth."""
        config = self.config(num_experts) | {"num_hidden_layers": NUM_FORECAST_LAYERS}
        manifest, _ = describe_run(scratch_manifest({"name": "size", "model": {"config": config}}))
        workload = Workload(num_own, step_tokens=512, bits=FROZEN_BITS, has_accelerator=True)
        return peer_memory(manifest, workload).device_bytes

    def count_control_experts(self) -> int:
        """Returns the most experts that a peer can all train in the memory of a share."""
        share_bytes = self.forecast_bytes(NUM_OWN, self.num_experts)
        num_experts = NUM_OWN
        while self.forecast_bytes(num_experts + 1, num_experts + 1) <= share_bytes:
            num_experts += 1
        return num_experts

    def trial(self, arm: str, learning_rate: float, seed: int, num_steps: int) -> Trial:
        num_experts = self.count_control_experts() if arm == "control" else self.num_experts
        num_own = NUM_OWN if arm == "shares" else num_experts
        options = [f"--set model.config.{k}={v}" for k, v in self.config(num_experts).items()]
        options += [f"--num-experts {num_own}", f"--bits {FROZEN_BITS}", BATCH]
        options += [f"--sft learning_rate={learning_rate}"]
        return Trial(ROUND_STEPS, " ".join(options), seed, self.num_peers, num_steps)


NARROW = Size("narrow", width=64, num_peers=8, num_steps=1500, learning_rates=(0.002, 0.004))
# Its runs are short, so that the whole benchmark takes under two hours on two cores.
WIDE = Size("wide", width=128, num_peers=4, num_steps=500, learning_rates=(0.0014, 0.0028))


def result_of(trial: Trial, keep: Path, *, is_validation: bool) -> Result:
    train = partial(run_trial, trial, is_validation=is_validation, num_evaluations=3)
    return stored(keep / f"{trial.key()}.json", train)


@dataclass(frozen=True)
class Runner:
    """Trains in several processes, and keeps the finished trainings in a folder."""

    pool: Executor
    keep: Path

    def _run(self, trials: Mapping[Key, Trial], *, is_validation: bool) -> dict[Key, Result]:
        train = partial(result_of, keep=self.keep, is_validation=is_validation)
        return dict(zip(trials, self.pool.map(train, trials.values()), strict=True))

    def tune(self, size: Size, arms: tuple[str, ...]) -> dict[str, dict[float, float]]:
        """Returns each arm's validation loss by the learning rate."""
        num_steps = ROUND_STEPS * math.ceil(TUNING_FRACTION * size.num_steps / ROUND_STEPS)
        trials = {}
        for arm in arms:
            for rate in size.learning_rates:
                trials[arm, rate] = size.trial(arm, rate, TUNING_SEED, num_steps)
        losses: dict[str, dict[float, float]] = {arm: {} for arm in arms}
        for (arm, rate), result in self._run(trials, is_validation=True).items():
            losses[arm][rate] = result["loss"]
        return losses

    def compare(self, size: Size) -> Result:
        tuning = self.tune(size, ARMS)
        trials = {}
        for arm in ARMS:
            for seed in SEEDS:
                trials[arm, seed] = size.trial(arm, best_rate(tuning[arm]), seed, size.num_steps)
        results = self._run(trials, is_validation=False)

        def mean(arm: str, key: str) -> float:
            return fmean(results[arm, seed][key] for seed in SEEDS)

        ceiling, shares, control = (mean(arm, "loss") for arm in ARMS)
        arms = {}
        for arm in ARMS:
            arms[arm] = {
                "learning_rate": best_rate(tuning[arm]),
                "validation_loss_by_rate": tuning[arm],
                "loss_by_seed": [results[arm, seed]["loss"] for seed in SEEDS],
                "num_bytes": mean(arm, "num_bytes"),
                "step_cpu_s": mean(arm, "step_cpu_s"),
            }
        return {
            "name": size.name,
            "seeds": len(SEEDS),
            "control_loss": control,
            "loss": shares,
            "ceiling_loss": ceiling,
            "closed_gap": (control - shares) / (control - ceiling),
            "bytes_over_ceiling": mean("shares", "num_bytes") / mean("ceiling", "num_bytes"),
            "step_over_ceiling": mean("shares", "step_cpu_s") / mean("ceiling", "step_cpu_s"),
            "width": size.width,
            "num_peers": size.num_peers,
            "num_experts": size.num_experts,
            "num_own": NUM_OWN,
            "num_control_experts": size.count_control_experts(),
            "num_tokens": size.num_peers * size.num_steps * 512,
            "arms": arms,
        }

    def train_for_real(self, size: Size, folder: Path) -> Result:
        rate = best_rate(self.tune(size, ("shares",))["shares"])
        return train_with_a_kill(folder, size.trial("shares", rate, 0, size.num_steps))


def best_rate(loss_by_rate: Mapping[float, float]) -> float:
    return min(loss_by_rate, key=loss_by_rate.__getitem__)


def main() -> None:
    parser = make_parser(__doc__, quick_help="simulate one round of the wide size")
    parser.add_argument("--only", default="sizes,real")
    parser.add_argument("--keep", type=Path, help="a folder for finished trainings")
    parser.add_argument("--jobs", type=int, default=2, help="trainings at a time, a core each")
    args = parser.parse_args()
    parts = args.only.split(",")
    figures: Result = {}
    with (
        scratch_folder("capacity") as folder,
        ProcessPoolExecutor(args.jobs, get_context("spawn")) as pool,
    ):
        runner = Runner(pool, args.keep or folder)
        if args.quick:
            figures["sizes"] = [runner.compare(replace(WIDE, num_steps=ROUND_STEPS))]
        elif "sizes" in parts:
            figures["sizes"] = [runner.compare(size) for size in (NARROW, WIDE)]
        if "real" in parts and not args.quick:
            figures["real"] = runner.train_for_real(WIDE, folder)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
