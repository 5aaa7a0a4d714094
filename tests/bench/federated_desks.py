"""Help desks fine-tune with the recipe, beside FedAvg and pooled rows. There is no replay.

    python -m tests.bench.federated_desks long "FedAvg" --keep DIR [--init OPTIONS] [--seed N]

    few     three desks with 510 rows and intents of their own; about two steps in a round
    short   ten desks with 3,000 rows, Dirichlet 0.1; one epoch, so about one step in a round
    long    Dirichlet 0.5; 12 rounds of 25 steps at an average desk, with two rows in a step
    full    the same, with all weights instead of an adapter
    whole   ten desks with all 10,003 rows of Banking77, Dirichlet 0.1, and the defaults

The model is a cut-down distilgpt2, with which an arm takes a tenth of the time of SmolLM2. Choose
settings by the validation rows. `whole` trains on those, and so has only test rows.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch
import typer
from transformers import AutoModelForCausalLM, AutoTokenizer

from decentra.cli.commands import app
from decentra.runs.run_dir import RunDir
from decentra.simulation.partition import Partition
from decentra.simulation.recipe import simulate_recipe
from tests.bench.banking import Row, desks_by_topic, read_rows, read_whole
from tests.bench.commands import scratch_folder
from tests.bench.measure import make_parser, print_result, stored
from tests.bench.results_trial import OPTIONS
from tests.support.chats import write_jsonl

WHOLE_MODEL = "distilbert/distilgpt2"
NUM_LAYERS = 2
VOCAB_SIZE = 3000
NUM_FEW_ROWS = 510
LONG_SLICES = "--epochs 2.25 --rounds 12 --sft per_device_train_batch_size=2"
FEDAVG = "--set outer.optimizer=mean --set outer.clipping=false --set codec.name=fp32"
# Further options, and a factor on the default learning rate.
ARMS = {
    "default": ("", 1),
    "FedAvg": (FEDAVG, 1),
    "FedAvg at 3 times the rate": (FEDAVG, 3),
    "pooled": ("", 1),
}


@dataclass(frozen=True)
class Setting:
    """The desks and their run.

    Attributes:
        num_rows: Of all desks: 510, 3,000, or None for all of Banking77.
        num_desks: How many share them.
        concentration: Of the Dirichlet split. Without one, each intent goes to one desk.
        options: Of `decentra init`.
    """

    num_rows: int | None
    num_desks: int
    concentration: float | None
    options: str = ""

    def read(self) -> tuple[list[Row], dict[str, list[Row]]]:
        """Returns the training rows, and by split those that are scored."""
        if self.num_rows is None:
            return read_whole("train"), {"test": read_whole("test")}
        desks = desks_by_topic(has_more_rows=self.num_rows > NUM_FEW_ROWS)
        scored = {"validation": read_rows("validation"), "test": read_rows("test-all")}
        return list(chain.from_iterable(desks.values())), scored


SETTINGS = {
    "few": Setting(NUM_FEW_ROWS, 3, None),
    "short": Setting(3000, 10, 0.1, "--epochs 1"),
    "long": Setting(3000, 10, 0.5, LONG_SLICES),
    "full": Setting(3000, 10, 0.5, f"{LONG_SLICES} --full"),
    "whole": Setting(None, 10, 0.1),
}


@torch.no_grad()
def write_small_model(folder: Path, rows: Sequence[Row]) -> str:
    """Keeps the first layers. Each token of a new vocabulary gets the embedding of its text."""
    model = AutoModelForCausalLM.from_pretrained(WHOLE_MODEL, n_layer=NUM_LAYERS)
    old_tokenizer = AutoTokenizer.from_pretrained(WHOLE_MODEL)
    texts = [row["prompt"] + row["completion"] for row in rows]
    tokenizer = old_tokenizer.train_new_from_iterator(texts, VOCAB_SIZE, show_progress=False)
    embeddings = []
    for token in range(len(tokenizer)):
        old_tokens = old_tokenizer.encode(tokenizer.decode([token]))
        embeddings.append(model.get_input_embeddings().weight[old_tokens].mean(dim=0))
    model.resize_token_embeddings(len(tokenizer)).weight.copy_(torch.stack(embeddings))
    for config in (model.config, model.generation_config):
        config.bos_token_id = config.eos_token_id = tokenizer.eos_token_id
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


def create_run(folder: Path, model: str, options: str) -> RunDir:
    init = ["init", str(folder), "--model", model, "--set", "inner.replay=false", "--json"]
    typer.main.get_command(app).main([*init, *shlex.split(options)], standalone_mode=False)
    return RunDir(folder)


def run_trial(name: str, arm: str, init: str, seed: int) -> dict[str, Any]:
    """Returns the loss and the accuracy by split. The seed decides the run and who gets a row."""
    setting = SETTINGS[name]
    arm_options, lr_factor = ARMS[arm]
    options = (
        f"--peers {setting.num_desks} --set seed={seed} {setting.options} {arm_options} {init}"
    )
    rows, scored = setting.read()
    with scratch_folder("desks") as folder:
        model = write_small_model(folder / "model", rows)
        run = create_run(folder / "run", model, options)
        if lr_factor != 1:
            options += f" --sft learning_rate={lr_factor * run.manifest().inner_lr:f}"
            run = create_run(folder / "faster-run", model, options)
        partition = Partition(setting.num_desks, "completion", setting.concentration, seed)
        desks = partition.write(write_jsonl(folder / "rows.jsonl", rows), folder / "desks")
        files = {split: write_jsonl(folder / f"{split}.jsonl", scored[split]) for split in scored}
        arms = ["pooled" if arm == "pooled" else "together"]
        report = simulate_recipe(run.root, desks, files, OPTIONS, wanted_arms=arms, num_seeds=1)
    return {split: report.results[-1].metrics[split] for split in scored}


def stored_trial(name: str, arm: str, keep: Path, init: str = "", seed: int = 0) -> dict[str, Any]:
    path = keep / f"desks, {name}, {arm}, {init}, seed {seed}.json"
    return stored(path, partial(run_trial, name, arm, init, seed))


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("setting", choices=SETTINGS)
    parser.add_argument("arms", nargs="+", choices=ARMS)
    parser.add_argument("--keep", type=Path, required=True, help="a folder for finished arms")
    parser.add_argument("--init", action="append", help="options for 'decentra init'; repeatable")
    parser.add_argument("--seed", type=int, default=7, help="the report uses 0")
    args = parser.parse_args()
    results = {}
    for arm in args.arms:
        for init in args.init or [""]:
            label = f"{arm} {init}".strip()
            results[label] = stored_trial(args.setting, arm, args.keep, init, args.seed)
    print_result(results, args.json)


if __name__ == "__main__":
    main()
