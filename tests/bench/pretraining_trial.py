"""Trains one model from scratch with the code of `decentra init` and `decentra simulate`.

    python -m tests.bench.pretraining_trial --inner-steps 30 --init "--set codec.name=int2" --seed 7

The text is source code that is installed with decentra, and each peer gets other files. Losses are
those of held-out files, in nats per token.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import subprocess
import sys
import time
from dataclasses import asdict, dataclass, replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import torch
from tokenizers.implementations import ByteLevelBPETokenizer

from decentra.runs.run_dir import RunDir
from decentra.simulation import arms, recipe
from decentra.simulation.report import EVERYBODY
from decentra.simulation.swarm import Learner, Weights
from tests.bench.measure import make_parser, print_result, report_progress
from tests.support.chats import write_jsonl

DOCUMENT_BYTES = 8192  # only the beginning of a file is read, so that no file dominates
NUM_HELD_OUT_DOCUMENTS = 128
HELD_OUT_CHARACTERS = 256  # of each of these
NUM_EVALUATIONS = 15
TOKENIZER_FILE = "bpe.json"  # `Trial.init` may name this file
VOCAB_SIZE = 8192
OPTIONS = recipe.CommonOptions(device="cpu")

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
        has_late_updates: Peers train on during a round, as in a real run. DiLoCo's peers wait.
    """

    inner_steps: int
    init: str = ""
    seed: int = 1
    num_peers: int = 4
    num_steps: int = 3000
    has_late_updates: bool = True

    def key(self) -> str:
        """Returns a name for the result. Another Python or torch has other text, and so another."""
        digest = hashlib.sha256(repr((self, read_documents())).encode())
        return digest.hexdigest()[:12]


def package_folder(name: str) -> Path:
    spec = find_spec(name)
    assert spec is not None, f"{name} is not installed"
    return Path(str(spec.origin)).parent


@cache
def read_documents() -> list[str]:
    """Returns the source files of Python, torch and sympy, in the order of their hashes."""
    sources = [
        (Path(os.__file__).parent, "*.py"),
        (package_folder("torch"), "*.py"),
        (package_folder("torch") / "include/torch", "*.h"),
        (package_folder("sympy"), "*.py"),
    ]
    documents = set()
    for root, pattern in sources:
        for path in root.rglob(pattern):
            name = path.relative_to(root).as_posix()
            if "site-packages" in name or "test" in name:
                continue
            text = path.read_bytes()[:DOCUMENT_BYTES].decode(errors="ignore")
            if len(text) >= 4 * HELD_OUT_CHARACTERS and "\0" not in text:
                documents.add(text)
    return sorted(documents, key=lambda text: hashlib.sha256(text.encode()).digest())


def write_texts(
    folder: Path, num_peers: int, peer_bytes: int, *, is_validation: bool = False
) -> tuple[dict[str, Path], Path]:
    """Returns a file for each peer, with this much text if there is enough, and a held-out one.

    The rows that are reported begin in the middle of the held-out files. Validation rows, by which
    settings are chosen, begin at three quarters.
    """
    documents = read_documents()
    files = {}
    for index in range(num_peers):
        rows = []
        num_bytes = 0
        for text in documents[NUM_HELD_OUT_DOCUMENTS + index :: num_peers]:
            rows.append({"text": text})
            num_bytes += len(text)
            if num_bytes >= peer_bytes:
                break
        files[f"peer-{index}"] = write_jsonl(folder / f"peer-{index}.jsonl", rows)
    quarters = 3 if is_validation else 2
    ends = [text[quarters * len(text) // 4 :] for text in documents[:NUM_HELD_OUT_DOCUMENTS]]
    held_out = [{"text": text[:HELD_OUT_CHARACTERS]} for text in ends]
    return files, write_jsonl(folder / "held-out.jsonl", held_out)


def write_tokenizer(path: Path) -> None:
    """Trains a BPE tokenizer on the peers' text."""
    tokenizer = ByteLevelBPETokenizer()
    documents = read_documents()[NUM_HELD_OUT_DOCUMENTS:]
    tokenizer.train_from_iterator(
        documents, VOCAB_SIZE, show_progress=False, special_tokens=["<|endoftext|>"]
    )
    tokenizer.save(str(path))


def create_run(trial: Trial, run_dir: Path) -> RunDir:
    command = [sys.executable, "-m", "decentra.cli.main", "init", str(run_dir)]
    command += ["--peers", str(trial.num_peers)]
    command += ["--rounds", str(trial.num_steps // trial.inner_steps)]
    command += ["--set", f"rounds.inner_steps={trial.inner_steps}", *shlex.split(trial.init)]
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


def run_trial(
    trial: Trial, *, is_validation: bool = False, num_evaluations: int = NUM_EVALUATIONS
) -> Result:
    """Returns the losses of what `pull` writes by the steps, and the traffic of all peers."""
    torch.set_num_threads(1)
    with TemporaryDirectory(prefix="decentra-") as scratch:
        folder = Path(scratch)
        run_dir = create_run(trial, folder / "run")
        num_bytes = text_bytes_of(trial, run_dir)
        files, held_out = write_texts(
            folder, trial.num_peers, num_bytes, is_validation=is_validation
        )
        with (
            recipe.open_run(run_dir.root) as run,
            recipe.open_test_rows(run, held_out, OPTIONS) as test_rows,
        ):
            rows = {name: run.prepare_rows([file], {}).train for name, file in files.items()}
            trainer = recipe.make_common_trainer(run, rows, OPTIONS)
            experiment = recipe.make_experiment(run_dir, trainer, rows, {"held out": test_rows})
            return _train(trial, experiment, num_evaluations)


def _train(trial: Trial, experiment: arms.Experiment, num_evaluations: int) -> Result:
    def loss_of(weights: Weights) -> float:
        experiment.model.load(weights)
        return experiment.evaluate()[EVERYBODY]["loss"]

    steps_cpu_s = []

    def timed(learner: Learner) -> Learner:
        def step(number: int) -> None:
            began_s = time.process_time()
            learner.step(number)
            steps_cpu_s.append(time.process_time() - began_s)

        return replace(learner, step=step)

    learners = arms.start_arm(experiment, "together", trial.seed)
    swarm = arms.make_swarm(experiment, {name: timed(each) for name, each in learners.items()})
    swarm.has_late_updates = trial.has_late_updates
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
        "loss_of_last_weights": round(loss_of(swarm.weights), 4),
        "num_bytes": swarm.costs.num_bytes,
        "step_cpu_s": fmean(steps_cpu_s),
    }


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
