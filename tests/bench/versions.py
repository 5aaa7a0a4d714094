"""Measures what the second version of an adapter forgets when it learns new intents.

    python -m tests.bench.results --only versions [--seeds 2]

Three simulated desks have 30 intents of Banking77. Every other intent of each desk is *old*, and
version 1 is trained on those. All runs have the defaults of `decentra init`, and each arm reports
its accuracy on the test rows of the old and of the new intents:

    with_old_rows  version 2 from version 1, on all rows
    default        version 2 from version 1, on the rows of the new intents
    new_rows_only  the same without replay
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from statistics import fmean

from decentra.models.folder import atomic_folder
from decentra.simulation import arms
from tests.bench import banking
from tests.bench.measure import report_progress, stored
from tests.bench.results_trial import MODEL, Result, Trial, open_experiment

GROUPS = ("old", "new")


@dataclass(frozen=True)
class Arm:
    """A run on some `GROUPS` of intents, which starts from the base model or from another arm."""

    groups: tuple[str, ...]
    parent: str | None = "first"
    init: str = ""


ARMS = {
    "first": Arm(("old",), parent=None),
    "with_old_rows": Arm(GROUPS),
    "default": Arm(("new",)),
    "new_rows_only": Arm(("new",), init="--set inner.replay=false"),
}
REPORTED_ARMS = ("default", "new_rows_only", "with_old_rows")


@cache
def group_by_intent() -> dict[str, str]:
    topics = json.loads((banking.BANKING / "topics.json").read_text())
    intents = [intent for own in topics.values() for intent in own]
    return {intent: GROUPS[index % 2] for index, intent in enumerate(intents)}


def select(rows: Sequence[banking.Row], *groups: str) -> list[banking.Row]:
    return [row for row in rows if group_by_intent()[row["completion"]] in groups]


def train(name: str, seed: int, keep: Path) -> Path:
    """Returns the folder with an arm's adapter, which is trained unless it exists."""
    folder = keep.absolute() / f"{name}-{seed}"
    if folder.exists():
        return folder
    arm = ARMS[name]
    model = MODEL if arm.parent is None else str(train(arm.parent, seed, keep))
    rows = {desk: select(own, *arm.groups) for desk, own in banking.desks_by_topic().items()}
    trial = Trial("banking", seed=seed, init=arm.init, model=model)
    report_progress(f"training {folder.name}")
    with open_experiment(trial, rows, {}) as (trainer, experiment, _):
        result = arms.run_arm(replace(experiment, evaluate=dict), "together", seed)
        report_progress(result.choice)
        with atomic_folder(folder) as draft:
            trainer.model.peft_config["default"].base_model_name_or_path = MODEL
            trainer.model.save_pretrained(draft)
    return folder


def accuracies_of(adapter: Path, split: str) -> dict[str, float]:
    def measure() -> dict[str, float]:
        rows = banking.read_rows(split)
        scores = {group: banking.score(adapter, select(rows, group)) for group in GROUPS}
        return {group: banking.accuracy(each) for group, each in scores.items()}

    return stored(adapter.with_name(f"{adapter.name}-{split}.json"), measure)


def measure_versions(keep: Path, num_seeds: int) -> Result:
    by_seed = [
        {name: accuracies_of(train(name, seed, keep), "test-all") for name in REPORTED_ARMS}
        for seed in range(num_seeds)
    ]
    means = {
        name: {group: fmean(each[name][group] for each in by_seed) for group in GROUPS}
        for name in REPORTED_ARMS
    }
    return {"seeds": num_seeds, **means, "by_seed": by_seed}
