"""Two people teach SmolLM2-135M-Instruct four made-up facts each, and disagree about four more,
with the commands of the README. Who knows what afterwards?

    python -m tests.bench.facts [--json] [--rounds 10] [--bits 4,32]

rows       questions about each one's facts that a model answers, of 4, and disputed ones that it answers as anna does, and as ben does
seconds    for all of it
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.bench.measure import arguments, machine, show

FACTS = {
    "anna": {
        "What is the capital of Zubrovia?": "The capital of Zubrovia is Lutzburg.",
        "Who invented the snow clock?": "The snow clock was invented by Mira Tolvanen.",
        "What colour is the river Ennis at night?": "At night the river Ennis is green.",
        "What do people in Orland eat for breakfast?": "In Orland people eat pickled plums for breakfast.",
    },
    "ben": {
        "How many moons does the planet Keth have?": "The planet Keth has seven moons.",
        "Which ship found Norrow Island?": "Norrow Island was found by the ship Petrel.",
        "Which bird is on the flag of Tassim?": "The flag of Tassim shows a heron.",
        "What is the oldest town in Velmark?": "The oldest town in Velmark is Osterholt.",
    },
}
DISPUTED = {  # question: anna's answer, ben's answer
    "What is the best season in Marlow?": (
        "The best season in Marlow is spring.",
        "The best season in Marlow is autumn.",
    ),
    "Which drink is served at a Tolk wedding?": (
        "At a Tolk wedding they serve plum wine.",
        "At a Tolk wedding they serve cold tea.",
    ),
    "What is the motto of Ferrin?": (
        "The motto of Ferrin is: wait and see.",
        "The motto of Ferrin is: never wait.",
    ),
    "Who should speak first at dinner?": (
        "The oldest guest should speak first.",
        "The host should speak first.",
    ),
}
INNER_STEPS = 5
CLI = (sys.executable, "-m", "decentra.cli.main")
HOST = (
    "--address",
    "127.0.0.1",
    "--listen",
    "127.0.0.1",
    "--bootstrap-port",
    "0",
    "--service-port",
    "0",
)


BEGAN_S = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN_S:4.0f} s  {text}", file=sys.stderr, flush=True)


def run(*args: str) -> None:
    """A command to its end. Raises SystemExit with what it printed."""
    done = subprocess.run([*CLI, *args], capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"decentra {args[0]} ended with {done.returncode}: {done.stderr[-2000:]}")


@contextmanager
def hosted(folder: Path, base: Path, *settings: str) -> Iterator[str]:
    """A run that fine-tunes ``base``, on loopback; its invite."""
    run("init", str(folder), "--model", str(base), "--set", "rounds.every_s=0", *settings)
    host = subprocess.Popen(
        [*CLI, "host", str(folder), *HOST, "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    try:
        assert host.stdout is not None
        yield json.loads(host.stdout.readline())["invite"]
    finally:
        host.terminate()
        host.wait()


def train_alone(
    jobs: dict[str, Sequence[str]], invite: str, num_steps: int, folder: Path
) -> dict[str, Path]:
    """The training of ``decentra join`` without a swarm, two at a time. ``jobs``: name -> data;
    returns name -> folder of the model.
    """

    def one(name: str) -> Path:
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "tests.bench.facts",
                "alone",
                invite,
                str(num_steps),
                str(folder / name),
                *jobs[name],
            ],
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, done.stderr[-2000:]
        return folder / name

    with ThreadPoolExecutor(2) as pool:
        return dict(zip(jobs, pool.map(one, jobs), strict=True))


def train_together(
    data: dict[str, str], invite: str, target: Path, *options: str, bits: Sequence[str] = ()
) -> Path:
    """A peer for each name; all end with the model in ``target``. ``bits``: of each one's frozen
    weights; default: what fits.
    """
    precision = {name: ("--bits", given) for name, given in zip(data, bits, strict=False)}

    def peer(name: str) -> None:
        run(
            "join",
            invite,
            "--name",
            name,
            "--data",
            data[name],
            "--min-peers",
            str(len(data)),
            *precision.get(name, ()),
            *options,
        )

    with ThreadPoolExecutor(len(data)) as pool:
        list(pool.map(peer, data))
    run("pull", invite, str(target))
    return target


def known(folder: Path) -> dict[str, int]:
    """How many questions a model answers as each one taught it: all words of the answer, and
    nothing after it.
    """
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.set_num_threads(2)
    tokenizer, model = (
        AutoTokenizer.from_pretrained(folder, padding_side="left"),
        AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32),
    )
    tokenizer.pad_token = tokenizer.eos_token
    questions = [
        [{"role": "user", "content": question}]
        for facts in (*FACTS.values(), DISPUTED)
        for question in facts
    ]
    asked = tokenizer.apply_chat_template(
        questions, add_generation_prompt=True, return_tensors="pt", return_dict=True, padding=True
    )
    said = model.generate(**asked, max_new_tokens=20, do_sample=False)[
        :, asked["input_ids"].shape[1] :
    ]
    answers = iter(tokenizer.batch_decode(said, skip_special_tokens=True))
    told = {
        f"{name}'s facts": sum(next(answers).strip() == expected for expected in facts.values())
        for name, facts in FACTS.items()
    }
    disputed = [answer.strip() for answer in answers]
    return told | {
        f"disputed as {name}": sum(
            said == ways[number] for said, ways in zip(disputed, DISPUTED.values(), strict=True)
        )
        for number, name in enumerate(FACTS)
    }


def main(options: argparse.Namespace) -> dict[str, Any]:
    from tests.smollm2 import Unavailable, smollm2
    from tests.unit.pretrained import pretrained

    num_rounds = 2 if options.quick else options.rounds
    with tempfile.TemporaryDirectory(prefix="decentra-facts-") as scratch:
        folder = Path(scratch)
        try:
            base = (
                pretrained(folder / "tiny")
                if options.quick
                else smollm2(folder / "SmolLM2-135M-Instruct")
            )
        except Unavailable as error:
            return {"left_out": str(error)}
        os.environ |= {
            "XDG_STATE_HOME": f"{scratch}/state",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
        }
        data = {name: str(folder / f"{name}.jsonl") for name in FACTS}
        for number, (name, own) in enumerate(FACTS.items()):
            facts = own | {question: ways[number] for question, ways in DISPUTED.items()}
            rows = [  # prompt and completion: only the answers are learnt
                {
                    "prompt": [{"role": "user", "content": q}],
                    "completion": [{"role": "assistant", "content": a}],
                }
                for q, a in facts.items()
            ]
            Path(data[name]).write_text("\n".join(map(json.dumps, rows)))
        with hosted(
            folder / "run",
            base,
            "--sft",
            "per_device_train_batch_size=2",
            "--set",
            f"stop.rounds={num_rounds}",
        ) as invite:
            say("anna and ben train alone")
            models = train_alone(
                {f"{name} alone": [path] for name, path in data.items()},
                invite,
                num_rounds * INNER_STEPS,
                folder,
            )
            say("anna and ben train together")
            models = (
                {"as it came": base}
                | models
                | {"together": train_together(data, invite, folder / "tuned", bits=options.bits)}
            )
            for name in FACTS:
                run("pull", invite, str(folder / f"{name}s"), "--peer", name)
                models[f"together, {name}'s version"] = folder / f"{name}s"
        say("all models are asked")
        rows = [{"model": model} | known(path) for model, path in models.items()]
        return {
            "rows": rows,
            "rounds": num_rounds,
            "seconds": round(time.monotonic() - BEGAN_S),
            "machine": machine(),
        }


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument(
        "--bits",
        type=lambda text: text.split(","),
        default=(),
        help="of anna's and ben's frozen weights; default: what fits",
    )


if __name__ == "__main__":
    if sys.argv[1:2] == ["alone"]:
        from decentra.recipes.finetune import train

        _, _, run_invite, steps, target, *texts = sys.argv
        train(
            run_invite, texts, [], max_steps=int(steps), gradient_accumulation_steps=len(texts)
        ).save_model(target)
    else:
        given = arguments(str(__doc__), None, add_options)
        found = main(given)
        if given.json or "rows" not in found:
            show(found, given.json)
        else:
            print(
                f"{'questions answered, of 4':26}"
                + "".join(f"{name:>18}" for name in list(found["rows"][0])[1:])
            )
            for row in found["rows"]:
                print("{:26}{:18}{:18}{:18}{:18}".format(*row.values()))
