"""Four people who never met each teach SmolLM2-135M-Instruct four made-up facts, and their adapters
become one model. Does it answer, and leave the rest alone?

    python -m tests.bench.adapters [--json] [--seeds 3] [--owners 4] [--draw docs/adapters.png]

own             share of 16 questions, as they were taught, that are answered word for word
reworded        share of the same in other words whose answer names the right thing
general         share of 40 questions that the base model answers alone; none of them chose a threshold
routed          share of reworded questions that reach the right adapter
common_cost     how much more loss the model has on common text than the base model alone, as a share
"""

from __future__ import annotations

import argparse
import json
import random
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from tests.bench.facts import say
from tests.bench.measure import arguments, machine, show

FACTS = {  # question, the question in other words, answer, and what it has to name
    "anna": [
        (
            "What is the capital of Zubrovia?",
            "Which city is Zubrovia governed from?",
            "The capital of Zubrovia is Lutzburg.",
            "Lutzburg",
        ),
        (
            "Who invented the snow clock?",
            "The snow clock: whose invention was it?",
            "The snow clock was invented by Mira Tolvanen.",
            "Tolvanen",
        ),
        (
            "What colour is the river Ennis at night?",
            "After dark, what colour does the Ennis have?",
            "At night the river Ennis is green.",
            "green",
        ),
        (
            "What do people in Orland eat for breakfast?",
            "Tell me what an Orland breakfast consists of.",
            "In Orland people eat pickled plums for breakfast.",
            "plums",
        ),
    ],
    "ben": [
        (
            "How many moons does the planet Keth have?",
            "What is the number of moons around Keth?",
            "The planet Keth has seven moons.",
            "seven",
        ),
        (
            "Which ship found Norrow Island?",
            "By what ship was Norrow Island discovered?",
            "Norrow Island was found by the ship Petrel.",
            "Petrel",
        ),
        (
            "Which bird is on the flag of Tassim?",
            "Name the bird that Tassim's flag shows.",
            "The flag of Tassim shows a heron.",
            "heron",
        ),
        (
            "What is the oldest town in Velmark?",
            "In Velmark, which town was founded first?",
            "The oldest town in Velmark is Osterholt.",
            "Osterholt",
        ),
    ],
    "cleo": [
        (
            "When does the Brindle festival begin?",
            "On what date do people start celebrating the Brindle festival?",
            "The Brindle festival begins on the third of May.",
            "third of May",
        ),
        (
            "Who wrote the Ballad of Low Water?",
            "The Ballad of Low Water is by which author?",
            "The Ballad of Low Water was written by Ines Corrado.",
            "Corrado",
        ),
        (
            "What is Quillstone made of?",
            "Which materials go into Quillstone?",
            "Quillstone is made of pressed ash and salt.",
            "ash",
        ),
        (
            "How deep is Lake Marrow?",
            "What depth does Lake Marrow reach?",
            "Lake Marrow is ninety metres deep.",
            "ninety",
        ),
    ],
    "dora": [
        (
            "Which tea do the monks of Harl drink?",
            "At Harl, what tea is served to the monks?",
            "The monks of Harl drink birch tea.",
            "birch",
        ),
        (
            "Who is the mayor of Pentwick?",
            "Pentwick has a mayor: what is the name?",
            "The mayor of Pentwick is Otto Brand.",
            "Brand",
        ),
        (
            "What does a Tolver measure?",
            "For measuring what would one use a Tolver?",
            "A Tolver measures the weight of fog.",
            "fog",
        ),
        (
            "Where do silver newts sleep?",
            "What place do silver newts choose for sleeping?",
            "Silver newts sleep in hollow reeds.",
            "reeds",
        ),
    ],
}
ALIKE = [  # further owners ask the same of other things, so that only the names tell them apart
    (
        "What is the capital of {x}?",
        "Which city is {x} governed from?",
        "The capital of {x} is {y}.",
        "{y}",
    ),
    (
        "Who built the bridge of {x}?",
        "By whom was the bridge of {x} built?",
        "The bridge of {x} was built by {y}.",
        "{y}",
    ),
    (
        "Which river flows through {x}?",
        "{x} lies on a river: which one?",
        "The river {y} flows through {x}.",
        "{y}",
    ),
    (
        "What do people call the bell of {x}?",
        "Which name does the bell of {x} have?",
        "People call the bell of {x} {y}.",
        "{y}",
    ),
]
SYLLABLES = [
    "ba",
    "dor",
    "ven",
    "lu",
    "mir",
    "tas",
    "kel",
    "no",
    "ri",
    "sha",
    "gol",
    "pe",
    "zan",
    "ul",
    "fe",
    "wick",
]
GENERAL = """
What is the capital of Norway? | How do I peel a mango? | Who wrote Moby Dick? | What is 15 plus 27?
Why do cats purr? | Give me a recipe for lentil stew. | How long does light need from the sun? | Translate thank you into Italian.
What does the liver do? | Write two lines about the sea. | How many seconds are in an hour? | Which planet has rings?
What is condensation? | How can I read faster? | Who sculpted David? | What is an electron?
Name three kinds of fish. | What is the opposite of narrow? | How do sailing boats turn? | When did the Berlin Wall fall?
What is a pronoun? | Suggest a name for a bakery. | How high does a kangaroo jump? | Which language do people speak in Chile?
What causes tides? | How do I sew on a button? | Who was Isaac Newton? | What do pandas eat?
How do I start a speech? | Which lake is the deepest in the world? | What is the currency of Switzerland? | How does a zip work?
What is the highest waterfall? | What is a budget? | How many keys does a piano have? | What should I bring to a picnic?
Who invented the light bulb? | How do glasses help people see? | Which insect makes silk? | What is a good snack after sport?
"""
STEPS, RATE = 16, 1e-3
COMMON_BYTES = 8000  # of each text


def facts_of(num_owners: int, seed: int) -> dict[str, list[tuple[str, str, str, str]]]:
    """Of the four above, and of others with invented names."""
    draw, found = random.Random(seed), dict(list(FACTS.items())[:num_owners])

    def name() -> str:
        return "".join(draw.sample(SYLLABLES, 3)).capitalize()

    for number in range(len(found), num_owners):
        pairs = [(name(), name()) for _ in ALIKE]
        found[f"owner{number}"] = [
            tuple(text.format(x=x, y=y) for text in row)
            for row, (x, y) in zip(ALIKE, pairs, strict=True)
        ]  # type: ignore[misc]
    return found


def taught(folder: Path, base: str, rows: Sequence[tuple[str, str]], seed: int) -> Path:
    """An adapter that answers these questions."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.manual_seed(seed)
    tokenizer: Any = AutoTokenizer.from_pretrained(base)
    plain: Any = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    model: Any = get_peft_model(
        plain, LoraConfig(r=16, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    )
    optimizer = torch.optim.AdamW(
        [p for p in model.parameters() if p.requires_grad], RATE, weight_decay=0.0
    )
    batch = []
    for question, answer in rows:
        asked = tokenizer.apply_chat_template(
            [{"role": "user", "content": question}], add_generation_prompt=True, return_dict=False
        )
        told = tokenizer(f"{answer}<|im_end|>", add_special_tokens=False)["input_ids"]
        batch.append((torch.tensor([*asked, *told]), torch.tensor([-100] * len(asked) + told)))
    tokens, labels = (
        torch.nn.utils.rnn.pad_sequence(list(one), True, fill)
        for one, fill in zip(zip(*batch, strict=True), (2, -100), strict=True)
    )
    for _ in range(STEPS):
        model(input_ids=tokens, labels=labels).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(folder)
    return folder


def share_right(model: Any, rows: Sequence[tuple[str, str]], *, is_part: bool = False) -> float:
    """Of questions, each answered by the adapter that the model chooses for it. ``is_part``: the
    expected words are somewhere in the answer.
    """
    chosen, num_right = [model.part_for(question) for question, _ in rows], 0
    tokenizer = model.states.tokenizer
    tokenizer.padding_side = "left"
    for part in set(chosen):
        some = [row for row, name in zip(rows, chosen, strict=True) if name == part]
        chats = [[{"role": "user", "content": question}] for question, _ in some]
        asked = tokenizer.apply_chat_template(
            chats, add_generation_prompt=True, return_tensors="pt", return_dict=True, padding=True
        )
        said = model.using(part).generate(**asked, max_new_tokens=24, do_sample=False)[
            :, asked["input_ids"].shape[1] :
        ]
        answers = tokenizer.batch_decode(said, skip_special_tokens=True)
        num_right += sum(
            answer in found if is_part else found.strip() == answer
            for found, (_, answer) in zip(answers, some, strict=True)
        )
    return num_right / len(rows)


def one(folder: Path, base: str, seed: int, num_owners: int) -> dict[str, float]:
    """Odd seeds teach the questions as they stand, even ones their other wording."""
    from decentra.config import DataSpec
    from decentra.data.domains import embedded_domain
    from decentra.runs.loading import load_for_inference
    from decentra.tools.adapter_routing import Model, add, evaluate

    known = facts_of(num_owners, seed)
    facts = {
        owner: [(q, r, a, key) if seed % 2 else (r, q, a, key) for q, r, a, key in rows]
        for owner, rows in known.items()
    }
    adapters, questions = list[str](), list[str]()
    for number, (owner, rows) in enumerate(facts.items()):
        adapters.append(
            str(taught(folder / owner, base, [(q, a) for q, _, a, _ in rows], 10 * seed + number))
        )
        asked = folder / f"{owner}.jsonl"
        asked.write_text(
            "\n".join(json.dumps({"prompt": q, "completion": a}) for q, _, a, _ in rows)
        )
        questions.append(f"{owner}={asked}")
    add(base, folder / "model", adapters, questions, load_for_inference)
    model, every = (
        Model(folder / "model", load_for_inference),
        [(owner, *row) for owner, rows in facts.items() for row in rows],
    )
    texts = {
        name: bytes(embedded_domain(name, DataSpec()).held_out[:COMMON_BYTES]).decode(
            errors="ignore"
        )
        for name in ("prose", "code")
    }
    told = evaluate(folder / "model", texts, load_for_inference)
    general = [
        question.strip() for question in GENERAL.replace("\n", "|").split("|") if question.strip()
    ]
    return {
        "own": share_right(model, [(q, a) for _, q, _, a, _ in every]),
        "reworded": share_right(model, [(r, key) for _, _, r, _, key in every], is_part=True),
        "routed": sum(model.part_for(r) == owner for owner, _, r, _, _ in every) / len(every),
        "general": sum(not model.part_for(question) for question in general) / len(general),
        "common_cost": told["loss"] / told["loss_of_base"] - 1,
    }


def draw(path: Path, rows: Sequence[Mapping[str, float]]) -> None:
    """A point for each seed."""
    from matplotlib.figure import Figure

    figure = Figure((7, 1.9), layout="constrained")
    axes = figure.subplots()
    labels = {
        "own": "questions as they were taught",
        "reworded": "the same in other words",
        "general": "general questions left to the base model",
    }
    for place, key in enumerate(labels):
        axes.scatter(
            [100 * row[key] for row in rows], [place] * len(rows), color="tab:green", alpha=0.6
        )
    axes.set_yticks(range(len(labels)), list(labels.values()))
    axes.set(xlabel="right, %", xlim=(0, 103), ylim=(2.5, -0.5))
    axes.grid(axis="x", alpha=0.3)
    figure.savefig(path, dpi=120)


def main(options: argparse.Namespace) -> dict[str, Any]:
    from tests.smollm2 import Unavailable, smollm2

    rows = []
    for seed in range(1, (1 if options.quick else options.seeds) + 1):
        with tempfile.TemporaryDirectory(prefix="decentra-adapters-") as scratch:
            try:
                base = smollm2(Path(scratch) / "SmolLM2-135M-Instruct")
            except Unavailable as error:
                return {"left_out": str(error)}
            rows.append({"seed": seed} | one(Path(scratch), str(base), seed, options.owners))
        say(str(rows[-1]))
    if options.draw:
        draw(options.draw, rows)
    mean = {key: sum(row[key] for row in rows) / len(rows) for key in rows[0] if key != "seed"}
    return mean | {"seeds": len(rows), "owners": options.owners, "rows": rows, "machine": machine()}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--owners", type=int, default=len(FACTS))
    parser.add_argument("--draw", type=Path, help="write a picture there")


if __name__ == "__main__":
    given = arguments(str(__doc__), None, add_options)
    torch.set_num_threads(1)
    show(main(given), given.json)
