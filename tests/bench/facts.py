"""Two peers teach SmolLM2-135M-Instruct made-up facts, with the commands of the README.

    python -m tests.bench.facts [--json] [--epochs 3] [--bits 4,32]

Anna and Ben have four facts each. Each row counts the facts that one model answers word for word.
`seconds` is the duration of the whole benchmark.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from decentra.runs.defaults import EPOCHS
from decentra.train.trainer import MIN_EPOCH_STEPS
from tests.bench.commands import (
    hosted_run,
    join_together,
    run_decentra,
    scratch_folder,
    train_alone,
)
from tests.bench.measure import (
    describe_machine,
    elapsed_s,
    make_parser,
    print_result,
    report_progress,
)
from tests.bench.pretrained_base import base_model, greedy_answers
from tests.bench.questions import FACTS
from tests.e2e.chats import write_jsonl

NAMES = ("anna", "ben")
MAX_ANSWER_TOKENS = 20


def own_answers(name: str) -> dict[str, str]:
    return {fact.question: fact.answer for fact in FACTS[name]}


def write_training_rows(folder: Path, name: str) -> str:
    """Writes prompts and completions, so that only the answers count in the loss."""
    rows = []
    for question, answer in own_answers(name).items():
        prompt = [{"role": "user", "content": question}]
        completion = [{"role": "assistant", "content": answer}]
        rows.append({"prompt": prompt, "completion": completion})
    return str(write_jsonl(folder / f"{name}.jsonl", rows))


def train_models(folder: Path, base: Path, num_epochs: int, bits: Sequence[str]) -> dict[str, Path]:
    """Returns the folders of all models to compare, by their label."""
    data = {name: write_training_rows(folder, name) for name in NAMES}
    options = ["--epochs", str(num_epochs)]
    models = {"as it came": base}
    with hosted_run(folder / "run", "--model", base, *options) as invite:
        report_progress("anna and ben train alone")
        jobs = {f"{name} alone": [data[name]] for name in NAMES}
        models |= train_alone(invite, jobs, num_epochs * MIN_EPOCH_STEPS, folder)

        report_progress("anna and ben train together")
        join_options = {name: ["--data", data[name]] for name in NAMES}
        for name, num_bits in zip(NAMES, bits, strict=False):
            join_options[name] += ["--bits", num_bits]
        join_together(invite, join_options)

        run_decentra("pull", invite, folder / "together")
        models["together"] = folder / "together"
    return models


def count_correct_answers(model_folder: Path) -> dict[str, int]:
    torch.set_num_threads(2)
    tokenizer = AutoTokenizer.from_pretrained(model_folder)
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(model_folder, dtype=torch.float32)
    questions = [*own_answers("anna"), *own_answers("ben")]
    texts = greedy_answers(model, tokenizer, questions, MAX_ANSWER_TOKENS)
    answers = dict(zip(questions, texts, strict=True))

    def num_correct(expected: dict[str, str]) -> int:
        return sum(answers[question] == answer for question, answer in expected.items())

    return {f"{name}'s facts": num_correct(own_answers(name)) for name in NAMES}


def print_table(rows: Sequence[dict[str, Any]]) -> None:
    _, *columns = rows[0]
    row_format = "{:26}" + "{:>18}" * len(columns)
    print(row_format.format("questions answered, of 4", *columns))
    for row in rows:
        print(row_format.format(*row.values()))


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--epochs", type=int, default=EPOCHS)
    parser.add_argument("--bits", help="of anna's and ben's frozen weights; default: what fits")
    args = parser.parse_args()

    num_epochs = 1 if args.quick else args.epochs
    bits = args.bits.split(",") if args.bits else []
    with scratch_folder("facts") as folder:
        base = base_model(folder, is_tiny=args.quick)
        models = train_models(folder, base, num_epochs, bits)
        report_progress("asking all models")
        rows = [{"model": label, **count_correct_answers(path)} for label, path in models.items()]

    if not args.json:
        print_table(rows)
        return
    result = {
        "rows": rows,
        "epochs": num_epochs,
        "seconds": round(elapsed_s()),
        "machine": describe_machine(),
    }
    print_result(result, as_json=True)


if __name__ == "__main__":
    main()
