"""Trains one model from scratch with the code of `decentra init` and `decentra simulate`.

    python -m tests.bench.pretraining_trial --inner-steps 30 --init "--set codec.name=int2" --seed 7

The texts are those of `tests.support.corpus`.
Losses are those of held-out files, in nats per token.
"""

import hashlib
import shlex
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import torch

from decentra.runs.run_dir import RunDir
from decentra.simulation import arms, recipe
from decentra.simulation.report import ALL_PEERS
from decentra.simulation.swarm import UPDATE_DELAY, Weights
from tests.bench.measure import make_parser, print_result, report_progress, stored
from tests.support.corpus import Text, write_texts, write_tokenizer

SEEDS = (2, 3)  # The defaults were chosen with other seeds.
NUM_EVALUATIONS = 15
TOKENIZER_FILE = "bpe.json"  # `Trial.init` may name this file
OPTIONS = recipe.SharedOptions(device="cpu")

Result = dict[str, Any]


@dataclass(frozen=True)
class Trial:
    """One training.

    Attributes:
        inner_steps: The steps of each peer in a round.
        init: Further options of `decentra init`.
        seed: Decides the order of the rows. All trials have the same initial weights.
        num_peers: The peers, which share the text.
        num_steps: The steps of each peer.
        update_delay: The fraction of a round for which peers train on until its update arrives.
            DiLoCo's peers wait.
        num_own: The experts of each peer. With None, `init` chooses.
        text: What the peers read.
        host_upload: The host's uplink, which decides the codec of updates and how many peers send.
        is_validation: Whether to evaluate on the rows by which settings are chosen.
    """

    inner_steps: int
    init: str = ""
    seed: int = 1
    num_peers: int = 4
    num_steps: int = 1500
    update_delay: float = UPDATE_DELAY
    num_own: int | None = None
    text: Text = "code"
    host_upload: str = "1gbit"
    is_validation: bool = False

    def options(self) -> list[str]:
        """Returns the options of `decentra init`, apart from the budget."""
        options = [
            "--peers",
            str(self.num_peers),
            "--set",
            f"rounds.inner_steps={self.inner_steps}",
        ]
        options += ["--set", f"rounds.inner_steps={self.inner_steps}"]
        if self.num_own is not None:
            options += ["--num-experts", str(self.num_own)]
        return options + shlex.split(self.init)

    def key(self) -> str:
        """Returns a name for the result."""
        return hashlib.sha256(repr(self).encode()).hexdigest()[:12]


def create_run(trial: Trial, run_dir: Path) -> RunDir:
    command = [sys.executable, "-m", "decentra.cli.main", "init", str(run_dir)]
    command += ["--rounds", str(trial.num_steps // trial.inner_steps), *trial.options()]
    command += ["--set", "admission.mode=open"]  # as in a community, all peers are fully clipped
    if TOKENIZER_FILE in command:
        tokenizer_file = run_dir.with_name(TOKENIZER_FILE)
        write_tokenizer(tokenizer_file)
        command[command.index(TOKENIZER_FILE)] = str(tokenizer_file)
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return RunDir(run_dir)


def text_bytes_of(trial: Trial, run_dir: RunDir) -> int:
    """Returns how much text a peer needs so that it reads none twice."""
    manifest = run_dir.manifest()
    bytes_per_token = 1 if manifest.model.size.vocab_size < 1000 else 4
    num_tokens = trial.num_steps * manifest.batch_size * manifest.max_length
    return round(1.1 * bytes_per_token * num_tokens)


def run_trial(trial: Trial, *, num_evaluations: int = NUM_EVALUATIONS) -> Result:
    """Returns the losses of what `pull` writes by the steps, and the traffic of all peers."""
    torch.set_num_threads(1)
    with TemporaryDirectory(prefix="decentra-") as scratch:
        folder = Path(scratch)
        run_dir = create_run(trial, folder / "run")
        num_bytes = text_bytes_of(trial, run_dir)
        files, held_out = write_texts(
            folder, trial.num_peers, num_bytes, trial.text, is_validation=trial.is_validation
        )
        with (
            recipe.open_run(run_dir.root) as run,
            recipe.open_test_rows(run, held_out, OPTIONS) as test_rows,
        ):
            rows = {name: run.prepare_rows([file], {}).train for name, file in files.items()}
            trainer = recipe.make_shared_trainer(run, rows, OPTIONS)
            experiment = recipe.make_experiment(run_dir, trainer, rows, {"held out": test_rows})
            return _train(trial, experiment, num_evaluations)


def _train(trial: Trial, experiment: arms.Experiment, num_evaluations: int) -> Result:
    def loss_of(weights: Weights) -> float:
        experiment.model.load(weights)
        return experiment.evaluate()[ALL_PEERS]["loss"]

    learners = arms.start_arm(experiment, "together", trial.seed)
    swarm = arms.make_swarm(experiment, learners)
    swarm.update_delay = trial.update_delay
    curve = []
    while not swarm.is_over:
        swarm.run_round()
        num_steps = swarm.num_rounds * trial.inner_steps
        is_due = num_steps >= (len(curve) + 1) * trial.num_steps / num_evaluations
        if is_due or swarm.is_over:
            curve.append((num_steps, round(loss_of(swarm.pulled_weights()), 4)))
            report_progress(f"{trial}: {curve[-1]}")
    return {
        "trial": asdict(trial),
        "learning_rate": experiment.manifest.inner_lr,
        "curve": curve,
        "loss": curve[-1][1],
        "loss_of_average": round(loss_of(swarm.averaged_weights()), 4),
        "loss_of_last_weights": round(loss_of(swarm.weights), 4),
        "num_bytes": swarm.costs.num_bytes,
        "delta_bytes": swarm.costs.delta_bytes,
        "update_codec": experiment.manifest.codec.updates or experiment.manifest.codec_name,
    }


def result_of(trial: Trial, folder: Path) -> Result:
    """Returns a trial's result, which the folder caches. Only the default model has a curve."""
    has_curve = "model.config" not in trial.init
    run = partial(run_trial, trial, num_evaluations=NUM_EVALUATIONS if has_curve else 1)
    return stored(folder / f"{trial.key()}.json", run)


def mean_of(results: Sequence[Result], key: str = "loss") -> float:
    return fmean(result[key] for result in results)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--inner-steps", type=int, required=True)
    parser.add_argument("--init", default="", help="options for 'decentra init'")
    parser.add_argument("--seed", type=int, default=7, help="the report uses 2 and 3")
    parser.add_argument("--peers", type=int, default=Trial.num_peers)
    parser.add_argument("--steps", type=int, default=Trial.num_steps)
    args = parser.parse_args()
    trial = Trial(args.inner_steps, args.init, args.seed, args.peers, args.steps)
    if args.quick:
        trial = replace(trial, num_steps=2 * trial.inner_steps)
    print_result(run_trial(trial), args.json)


if __name__ == "__main__":
    main()
