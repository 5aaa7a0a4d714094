"""Ten help desks fine-tune with the recipe, beside FedAvg and pooled rows. One seed, no replay.

    python -m tests.bench.federated_desks long "FedAvg" --keep DIR [--model NAME]

    short   Dirichlet 0.1; one epoch in 80 rounds, which is about one step in each
    long    Dirichlet 0.5; 12 rounds of 25 steps at an average desk, with two rows in a step
    full    the same, with all weights instead of an adapter

The desks share 3,000 rows of Banking77. The default model is a cut-down distilgpt2, with which an
arm takes a slow core ten minutes instead of over an hour.
"""

from __future__ import annotations

import shlex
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
from tests.bench.banking import BANKING, Row, desks_by_topic
from tests.bench.commands import scratch_folder
from tests.bench.measure import make_parser, print_result, stored
from tests.bench.results_trial import OPTIONS
from tests.support.chats import write_jsonl

NUM_DESKS = 10
WHOLE_MODEL = "distilbert/distilgpt2"
NUM_LAYERS = 2
VOCAB_SIZE = 3000
LONG_SLICES = "--epochs 2.25 --rounds 12 --sft per_device_train_batch_size=2"
# The concentration of the split, and options of `decentra init`.
SETTINGS = {
    "short": (0.1, "--epochs 1"),
    "long": (0.5, LONG_SLICES),
    "full": (0.5, f"{LONG_SLICES} --full"),
}
FEDAVG = "--set outer.optimizer=mean --set outer.clipping=false --set codec.name=fp32"
# Further options, and a factor on the default learning rate.
ARMS = {
    "default": ("", 1),
    "FedAvg": (FEDAVG, 1),
    "FedAvg at 3 times the rate": (FEDAVG, 3),
    "pooled": ("", 1),
}
SCORED = {"validation": BANKING / "validation.jsonl", "test": BANKING / "test-all.jsonl"}


@torch.no_grad()
def write_small_model(folder: Path, rows: list[Row]) -> str:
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
    init += ["--peers", str(NUM_DESKS), *shlex.split(options)]
    typer.main.get_command(app).main(init, standalone_mode=False)
    return RunDir(folder)


def run_trial(setting: str, arm: str, model: str = "") -> dict[str, Any]:
    """Returns the loss and the accuracy on each file of `SCORED`."""
    concentration, common_options = SETTINGS[setting]
    arm_options, lr_factor = ARMS[arm]
    options = f"{common_options} {arm_options}"
    rows = list(chain.from_iterable(desks_by_topic(has_more_rows=True).values()))
    with scratch_folder("desks") as folder:
        model = model or write_small_model(folder / "model", rows)
        run = create_run(folder / "run", model, options)
        if lr_factor != 1:
            options += f" --sft learning_rate={lr_factor * run.manifest().inner_lr:f}"
            run = create_run(folder / "faster-run", model, options)
        partition = Partition(NUM_DESKS, "completion", concentration)
        desks = partition.write(write_jsonl(folder / "rows.jsonl", rows), folder / "desks")
        arms = ["pooled" if arm == "pooled" else "together"]
        report = simulate_recipe(run.root, desks, SCORED, OPTIONS, wanted_arms=arms, num_seeds=1)
    return {name: report.results[-1].metrics[name] for name in SCORED}


def stored_trial(setting: str, arm: str, keep: Path, model: str = "") -> dict[str, Any]:
    name = f"desks {setting} {arm} {Path(model).name}".strip()
    return stored(keep / f"{name}.json", partial(run_trial, setting, arm, model))


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("setting", choices=SETTINGS)
    parser.add_argument("arms", nargs="+", choices=ARMS)
    parser.add_argument("--keep", type=Path, required=True, help="a folder for finished arms")
    parser.add_argument("--model", default="")
    args = parser.parse_args()
    results = {arm: stored_trial(args.setting, arm, args.keep, args.model) for arm in args.arms}
    print_result(results, args.json)


if __name__ == "__main__":
    main()
