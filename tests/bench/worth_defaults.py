"""Which learning rate, rank and outer step should `decentra init` choose for an adapter?

    python -m tests.bench.worth_defaults --json [--only NAME ...]

The three peers of `tests.bench.worth` take turns in one process, with exact deltas and a third of
the steps. For each setting it prints the loss on unseen answers, and the rise of the loss on
general text, both in nats per token. One setting takes about seven CPU-minutes.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import mean
from typing import Any

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from tests.bench import worth_baselines as baselines
from tests.bench.commands import scratch_folder
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.bench.pretrained_base import base_model
from tests.bench.translations import NUM_TRAIN_ROWS, Row, Split, split_rows

BATCH_SIZE = 4
INNER_STEPS = 5
NUM_ROUNDS = 10
NUM_WARMUP_STEPS = 10
NUM_TEST_ROWS = 60
MAX_GRAD_NORM = 1.0


@dataclass(frozen=True)
class Setting:
    """What is compared. The learning rate is `lr_scale` divided by the hidden size."""

    lr_scale: float = 0.6
    rank: int = 16
    outer_lr: float = 2.0
    answers_only: bool = True


SETTINGS = {
    "rate 1.2": Setting(lr_scale=1.2),
    "rate 0.6": Setting(),
    "rate 0.3": Setting(lr_scale=0.3),
    "plain mean": Setting(lr_scale=1.2, outer_lr=1.0),
    "rank 64": Setting(lr_scale=0.3, rank=64),
    "all tokens": Setting(answers_only=False),
}


def endless_batches(rows: Sequence[Row], seed: int) -> Iterator[list[Row]]:
    rng = random.Random(seed)
    while True:
        shuffled = rng.sample(rows, len(rows))
        for start in range(0, len(shuffled), BATCH_SIZE):
            yield shuffled[start : start + BATCH_SIZE]


def lr_factor(step: int, num_steps: int) -> float:
    """Returns a linear warm-up, and a linear decay over the last quarter of the steps."""
    warmup = (step + 1) / NUM_WARMUP_STEPS
    decay = (num_steps - step) / (num_steps / 4)
    return min(1.0, warmup, max(0.1, decay))


def train_in_turns(
    base: str, setting: Setting, splits: Mapping[str, Split], num_rounds: int, seed: int
) -> Any:
    """Returns the model after DiLoCo's rounds, with a scaled mean as the outer step."""
    tokenizer = baselines.tokenizer_of(base)
    model = baselines.with_new_adapter(base, setting.rank, seed)
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    peak_lr = setting.lr_scale / model.config.hidden_size
    optimizers = [torch.optim.AdamW(parameters, weight_decay=0.0) for _ in splits]
    loaders = [endless_batches(split.train, seed) for split in splits.values()]
    committed = parameters_to_vector(parameters).detach()

    for round_number in range(num_rounds):
        deltas = []
        for optimizer, loader in zip(optimizers, loaders, strict=True):
            vector_to_parameters(committed.clone(), parameters)
            for inner_step, rows in enumerate(itertools.islice(loader, INNER_STEPS)):
                step = round_number * INNER_STEPS + inner_step
                factor = lr_factor(step, num_rounds * INNER_STEPS)
                optimizer.param_groups[0]["lr"] = peak_lr * factor
                examples = [baselines.tokenize(tokenizer, row) for row in rows]
                baselines.token_losses(model, examples, setting.answers_only).mean().backward()
                torch.nn.utils.clip_grad_norm_(parameters, MAX_GRAD_NORM)
                optimizer.step()
                optimizer.zero_grad()
            deltas.append(parameters_to_vector(parameters).detach() - committed)
        committed += setting.outer_lr * torch.stack(deltas).mean(dim=0)

    vector_to_parameters(committed, parameters)
    return model.merge_and_unload()


def compare(base: str, names: Sequence[str], *, is_quick: bool, seed: int) -> dict[str, Any]:
    splits = split_rows(NUM_TRAIN_ROWS, NUM_TEST_ROWS, seed)
    num_rounds = 1 if is_quick else NUM_ROUNDS
    results = {}
    for name in names:
        model = train_in_turns(base, SETTINGS[name], splits, num_rounds, seed)
        losses = baselines.losses_by_language(model, base, splits)
        results[name] = {
            **asdict(SETTINGS[name]),
            "loss": mean(losses.values()),
            "forgetting": baselines.forgetting(model, base),
        }
        report_progress(f"{name}: {results[name]}")
    return {"settings": results, "machine": describe_machine()}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=SETTINGS, default=list(SETTINGS))
    parser.add_argument("--seed", type=int, default=0)  # `worth` judges on other seeds
    args = parser.parse_args()
    with scratch_folder("worth-defaults") as folder:
        base = str(base_model(folder, is_tiny=args.quick))
        result = compare(base, args.only, is_quick=args.quick, seed=args.seed)
    print_result(result, args.json)


if __name__ == "__main__":
    main()
