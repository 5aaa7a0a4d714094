"""One arm of `decentra simulate` on the help desks. This is how the defaults were searched.

    python -m tests.bench.splits_trial topics-3 --keep DIR --init="--lora-rank 8 --rounds 30"

It scores on the validation rows, unless `--rows test-all` is given. With `--keep`, the weights are
stored under the run's rules, so equal rules are trained only once. Delete them if the code changes.

All splits have the same rows: those that the desks of `topics-3` do not hold out.
    pooled             one machine
    topics-3           desks with 17, 9 and 4 of the 30 intents
    like-3             desks of the same sizes, with random rows
    topics-N, like-N   N equal desks; ten repeat some rows, and make 3.9 passes in 3 epochs
    dirichlet-N        each intent is spread over N desks, with a concentration of 0.1
    honest-3           the first three desks of like-4
"""

from __future__ import annotations

import gc
import random
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import safetensors.torch
import torch
import typer

from decentra.cli.commands import app
from decentra.config import ADAPTER
from decentra.ids import digest_of, experts_of
from decentra.inference.evaluation.scoring import score_rows
from decentra.runs.run_dir import RunDir
from decentra.simulation import recipe
from decentra.simulation.arms import Experiment, run_arm
from decentra.simulation.partition import Partition
from decentra.simulation.swarm import Learner
from decentra.train.evaluation import GeneralTextLoss
from decentra.train.rows.encoding import IGNORED_LABEL
from decentra.train.run import Run
from decentra.train.trainer import SwarmTrainer
from tests.bench import bf16_products
from tests.bench.banking import BANKING, accuracy, desks_by_topic, loss, read_rows
from tests.bench.commands import scratch_folder
from tests.bench.measure import make_parser, print_result, stored
from tests.support.attacks import ATTACKS
from tests.support.chats import write_jsonl

DENSE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MIXTURE = "ibm-granite/granite-3.1-1b-a400m-instruct"
CONCENTRATION = 0.1
# These save a CPU time, and change no result.
OPTIONS = recipe.CommonOptions(
    sft={"padding_free": True, "activation_checkpointing": False}, device="cpu", bits=32
)

Result = dict[str, Any]


@dataclass(frozen=True)
class Trial:
    """One training.

    Attributes:
        split: See the module's docstring.
        seed: As in `decentra simulate`.
        model: The base model.
        init: Further options of `decentra init`.
        attack: The last desk makes this one of `ATTACKS`.
        has_more_rows: The desks have 3,000 rows instead of 510.
    """

    split: str
    seed: int = 0
    model: str = DENSE_MODEL
    init: str = ""
    attack: str = ""
    has_more_rows: bool = False


def run_trial(trial: Trial, rows: str, keep: Path, *, without_experts: bool = False) -> Result:
    """Returns the fields of `ArmResult`, each desk's intents, and the scores on a file of rows."""
    with scratch_folder("splits") as folder:
        init = ["init", str(folder / "run"), "--model", trial.model, "--peers", "3", "--json"]
        typer.main.get_command(app).main(init + shlex.split(trial.init), standalone_mode=False)
        with recipe.open_run(folder / "run") as run:
            result = _Training(trial, run, folder, keep).result(rows, without_experts)
    bf16_products.release()
    gc.collect()
    return result


def accuracy_by_desk(result: Result, intents: dict[str, list[str]], rows: str) -> dict[str, float]:
    """Returns the fraction of right answers on the intents of each desk."""
    answers = [row["completion"].strip() for row in read_rows(rows)]
    matches = np.array(result["scores"]["matches_R"])
    return {desk: float(matches[np.isin(answers, own)].mean()) for desk, own in intents.items()}


@dataclass
class _Training:
    """Loads the model only if something is not stored."""

    trial: Trial
    run: Run
    folder: Path
    keep: Path

    def result(self, rows: str, without_experts: bool) -> Result:
        result = stored(self._path("json"), self._train)
        scored = self._path(f"{rows}{'-without-experts' * without_experts}.json")
        return result | stored(scored, lambda: self._score(rows, without_experts))

    def _path(self, suffix: str) -> Path:
        manifest = self.run.manifest
        rules = [replace(self.trial, init=""), manifest.files[ADAPTER], manifest.stop.epochs]
        rules += sorted(manifest.sft.items())
        if self.trial.split != "pooled":
            rules += [manifest.stop.rounds, manifest.outer, manifest.codec, manifest.placement]
        name = f"{self.trial.split}-{self.trial.seed}-{digest_of(repr(rules).encode())[:8]}"
        return self.keep / f"{name}.{suffix}"

    @cached_property
    def _desks(self) -> dict[str, datasets.Dataset]:
        desks = {}
        for desk, rows in desks_by_topic(has_more_rows=self.trial.has_more_rows).items():
            data = write_jsonl(self.folder / f"{desk}.jsonl", rows)
            desks[desk] = self.run.prepare_rows([data], OPTIONS.sft).train
        return _deal(self.trial.split, desks, self._intent_of)

    def _intent_of(self, row: dict[str, Any]) -> str:
        answer = [label for label in row["labels"] if label != IGNORED_LABEL]
        return self.run.tokenizer().decode(answer, skip_special_tokens=True).strip()

    @cached_property
    def _trainer(self) -> SwarmTrainer:
        return recipe.make_common_trainer(self.run, self._desks, OPTIONS)

    @cached_property
    def _experiment(self) -> Experiment:
        honest = recipe.make_experiment(RunDir(self.folder / "run"), self._trainer, self._desks, {})

        def make_learner(peers: Sequence[str], seed: int) -> Learner:
            learner = honest.make_learner(peers, seed)
            if self.trial.attack and honest.peers[-1] in peers:
                return replace(learner, forge=ATTACKS[self.trial.attack].forge)
            return learner

        return replace(honest, make_learner=make_learner, evaluate=dict)

    def _train(self) -> Result:
        experiment = self._experiment
        general_loss = GeneralTextLoss(self._trainer)
        initial_general_loss = general_loss()
        arm = "pooled" if self.trial.split == "pooled" else "together"
        result = run_arm(experiment, arm, self.trial.seed).model_dump()
        result["forgetting"] = general_loss() - initial_general_loss
        result["intents"] = {}
        for desk, rows in self._desks.items():
            result["intents"][desk] = sorted(set(map(self._intent_of, rows)))

        weights = {key: torch.empty_like(old) for key, old in experiment.initial_weights.items()}
        experiment.model.copy_to(weights)
        self.keep.mkdir(parents=True, exist_ok=True)
        safetensors.torch.save_file(weights, self._path("safetensors"))
        return result

    def _score(self, rows: str, without_experts: bool) -> Result:
        model = self._experiment.model
        weights = safetensors.torch.load_file(self._path("safetensors"))
        for fragment in model.layout.fragments:
            if without_experts and experts_of(fragment.module):
                weights[fragment.id] = self._experiment.initial_weights[fragment.id]
        model.load(weights)
        with recipe.open_test_rows(self.run, BANKING / f"{rows}.jsonl", OPTIONS) as test_rows:
            scores = score_rows(model.module.eval(), test_rows)
        return {"scores": {name: figures.tolist() for name, figures in vars(scores).items()}}


def _deal(
    split: str, desks: dict[str, datasets.Dataset], intent_of: Callable[[Any], str]
) -> dict[str, datasets.Dataset]:
    if split in ("pooled", "topics-3"):
        return desks
    if split == "honest-3":
        return dict(list(_deal("like-4", desks, intent_of).items())[:3])
    rows = datasets.concatenate_datasets(list(desks.values()))
    if split == "like-3":
        owners = [desk for desk, own_rows in desks.items() for _ in range(len(own_rows))]
        random.Random(0).shuffle(owners)
    else:
        kind, _, num_desks = split.partition("-")
        options = {"like": (), "topics": ("intent",), "dirichlet": ("intent", CONCENTRATION)}
        partition = Partition(int(num_desks), *options[kind])
        owners = [partition.peer_of(intent_of(row)) for row in rows]
    return {
        desk: rows.select(np.flatnonzero(np.equal(owners, desk))) for desk in sorted(set(owners))
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("split")
    parser.add_argument("--keep", type=Path, required=True)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--model", default=DENSE_MODEL)
    parser.add_argument("--init", default="", help="options for 'decentra init'")
    parser.add_argument("--attack", choices=ATTACKS, default="")
    parser.add_argument("--more-rows", action="store_true")
    parser.add_argument("--without-experts", action="store_true", help="reset them for scoring")
    parser.add_argument("--rows", choices=("validation", "test-all"), default="validation")
    parser.add_argument("--bf16", action="store_true", help="see tests.bench.bf16_products")
    args = parser.parse_args()
    if args.bf16:
        bf16_products.install()
    trial = Trial(args.split, args.seed, args.model, args.init, args.attack, args.more_rows)
    result = run_trial(trial, args.rows, args.keep, without_experts=args.without_experts)
    figures = {
        "loss": loss(result["scores"]),
        "accuracy": accuracy(result["scores"]),
        "by_desk": list(accuracy_by_desk(result, result["intents"], args.rows).values()),
        "forgetting": result["forgetting"],
        "coverage": list(result["coverage"].values()),
        "mb": result["costs"]["num_bytes"] / 1e6,
        "duration_s": result["duration_s"],
    }
    print_result(figures, args.json)


if __name__ == "__main__":
    main()
