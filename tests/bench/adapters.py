"""Combines the adapters of several owners into one model, which routes each question to one.

    python -m tests.bench.adapters [--json] [--seeds 3] [--owners 4]

Each owner independently teaches SmolLM2-135M-Instruct four made-up facts.

Figures, as fractions:
    own          The taught questions that are answered word for word.
    reworded     The reworded questions whose answer contains the keyword.
    routed       The reworded questions that reach their owner's adapter.
    general      The 40 general questions that are left to the base model.

Shapes: B rows, T tokens.
"""

from __future__ import annotations

import random
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

from decentra.runs.loading import load_for_inference
from decentra.tools.adapter_routing import RoutedAdapterModel, combine_adapters
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.bench.pretrained_base import base_model, greedy_answers
from tests.bench.questions import FACT_TEMPLATES, FACTS, GENERAL_QUESTIONS, SYLLABLES, Fact
from tests.support.chats import write_jsonl

NUM_STEPS = 16
LEARNING_RATE = 1e-3
RANK = 16
PAD_TOKEN = 2  # of SmolLM2
IGNORED_LABEL = -100
MAX_ANSWER_TOKENS = 24

FactsByOwner = dict[str, list[Fact]]


def make_facts(num_owners: int, seed: int) -> FactsByOwner:
    """Returns each owner's facts. With an even seed, the two wordings swap their roles."""
    rng = random.Random(seed)

    def invent_name() -> str:
        return "".join(rng.sample(SYLLABLES, 3)).capitalize()

    def fill(template: Fact) -> Fact:
        names = {"place": invent_name(), "name": invent_name()}
        return Fact(*(text.format(**names) for text in template))

    def swap_wordings(fact: Fact) -> Fact:
        return fact._replace(question=fact.reworded, reworded=fact.question)

    facts = dict(list(FACTS.items())[:num_owners])
    for index in range(len(facts), num_owners):
        facts[f"owner{index}"] = [fill(template) for template in FACT_TEMPLATES]
    if seed % 2 == 1:
        return facts
    return {owner: list(map(swap_wordings, own_facts)) for owner, own_facts in facts.items()}


def make_batch(tokenizer: Any, facts: Sequence[Fact]) -> dict[str, Tensor]:
    """Returns tokens and labels, each [B, T]. Only the answers have labels."""
    tokens = []
    labels = []
    for fact in facts:
        messages = [{"role": "user", "content": fact.question}]
        prompt = tokenizer.apply_chat_template(
            messages, add_generation_prompt=True, return_dict=False
        )
        answer = tokenizer(f"{fact.answer}<|im_end|>", add_special_tokens=False)["input_ids"]
        tokens.append(torch.tensor([*prompt, *answer]))
        labels.append(torch.tensor([IGNORED_LABEL] * len(prompt) + answer))
    return {
        "input_ids": pad_sequence(tokens, batch_first=True, padding_value=PAD_TOKEN),
        "labels": pad_sequence(labels, batch_first=True, padding_value=IGNORED_LABEL),
    }


def train_adapter(folder: Path, base: str, facts: Sequence[Fact], seed: int) -> None:
    torch.manual_seed(seed)
    batch = make_batch(AutoTokenizer.from_pretrained(base), facts)
    config = LoraConfig(r=RANK, lora_alpha=RANK, target_modules="all-linear", task_type="CAUSAL_LM")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32), config)
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, LEARNING_RATE, weight_decay=0.0)
    for _ in range(NUM_STEPS):
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(str(folder))


def build_routed_model(folder: Path, base: str, facts: FactsByOwner, seed: int) -> Path:
    """Trains an adapter for each owner, combines them, and returns the model's folder."""
    adapters = []
    question_files = []
    for index, (owner, own_facts) in enumerate(facts.items()):
        train_adapter(folder / owner, base, own_facts, seed=10 * seed + index)
        adapters.append(str(folder / owner))
        rows = [{"prompt": fact.question, "completion": fact.answer} for fact in own_facts]
        path = write_jsonl(folder / f"{owner}.jsonl", rows)
        question_files.append(f"{owner}={path}")
    combine_adapters(base, folder / "model", adapters, question_files, load_for_inference)
    return folder / "model"


def routed_answers(model: RoutedAdapterModel, questions: Sequence[str]) -> dict[str, str]:
    """Answers each question with the adapter that the router chooses for it."""
    adapter_of = {question: model.choose_owner(question) for question in questions}
    answers: dict[str, str] = {}
    for adapter in set(adapter_of.values()):
        batch = [question for question in questions if adapter_of[question] == adapter]
        tokenizer = model.encoder.tokenizer
        texts = greedy_answers(model.activate(adapter), tokenizer, batch, MAX_ANSWER_TOKENS)
        answers.update(zip(batch, texts, strict=True))
    return answers


def measure(folder: Path, seed: int, num_owners: int) -> dict[str, float]:
    facts_by_owner = make_facts(num_owners, seed)
    model_folder = build_routed_model(folder, str(base_model(folder)), facts_by_owner, seed)
    model = RoutedAdapterModel(model_folder, load_for_inference)
    owner_of: dict[Fact, str] = {}
    for owner, own_facts in facts_by_owner.items():
        owner_of |= dict.fromkeys(own_facts, owner)
    facts = list(owner_of)

    answers = routed_answers(model, [fact.question for fact in facts])
    answers |= routed_answers(model, [fact.reworded for fact in facts])
    return {
        "own": fmean(answers[fact.question] == fact.answer for fact in facts),
        "reworded": fmean(fact.keyword in answers[fact.reworded] for fact in facts),
        "routed": fmean(model.choose_owner(fact.reworded) == owner_of[fact] for fact in facts),
        "general": fmean(not model.choose_owner(question) for question in GENERAL_QUESTIONS),
    }


def main() -> None:
    parser = make_parser(__doc__, quick_help="use one seed")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--owners", type=int, default=len(FACTS))
    args = parser.parse_args()

    torch.set_num_threads(1)
    num_seeds = 1 if args.quick else args.seeds
    rows = []
    for seed in range(1, num_seeds + 1):
        with tempfile.TemporaryDirectory(prefix="decentra-adapters-") as folder:
            rows.append({"seed": seed, **measure(Path(folder), seed, args.owners)})
        report_progress(str(rows[-1]))

    means = {key: fmean(row[key] for row in rows) for key in rows[0] if key != "seed"}
    details = {"seeds": num_seeds, "owners": args.owners, "rows": rows}
    print_result({**means, **details, "machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
