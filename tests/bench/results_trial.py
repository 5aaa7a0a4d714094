"""Fine-tunes a model once with the code of `decentra init` and `decentra simulate`, and scores it.

    python -m tests.bench.results_trial banking --init "--set inner.replay=false" [--answers]

    trades      three peers with free answers
    banking     three help desks, each with intents of its own
    ten-desks   the same rows at ten desks, with three intents each
    hostile     four desks with random rows; the last sends its delta reversed, and `--scale` times
                as long. The scores are by intent
    honest      the other three of those
    facts       three peers with made-up facts, which are asked again

It scores validation rows. `tests.bench.results` reports on the test rows.
"""

import json
import random
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from decentra.ids import compute_digest
from decentra.inference.evaluation.rows import store_eval_rows
from decentra.models.generate import generate_batch
from decentra.runs.run_dir import RunDir
from decentra.runtime import activity
from decentra.simulation import arms, recipe
from decentra.simulation.questions import Questions
from decentra.simulation.report import ArmResult
from decentra.simulation.swarm import Learner
from decentra.train.trainer import SwarmTrainer
from tests.bench import banking, general
from tests.bench.commands import scratch_folder
from tests.bench.measure import make_parser, print_result
from tests.support.attacks import ATTACKS
from tests.support.chats import chat, write_jsonl
from tests.support.command_line import REPOSITORY

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MIXTURE = "ibm-granite/granite-3.1-1b-a400m-instruct"
TASKS = ("trades", "banking", "ten-desks", "hostile", "honest", "facts")
ATTACKER = "mallory"
ATTACK = ATTACKS["reversed, scaled, false tokens"]
TRADES = REPOSITORY / "peers" / "trades"
TRADE_NAMES = ("clinic", "guide", "tutor")
# These save a CPU time, and change no result.
FAST_SFT = {"padding_free": True, "activation_checkpointing": False}
OPTIONS = recipe.SharedOptions(sft=FAST_SFT, device="cpu", bits=32)
GENERAL_ANSWER_TOKENS = 48
MIN_LENGTH_RATIO = 1 / 3  # of a proper answer, to that of the base model

Rows = dict[str, list[dict[str, Any]]]  # by peer, or by intent
Result = dict[str, Any]


@dataclass(frozen=True)
class Trial:
    """One training.

    Attributes:
        task: One of `TASKS`.
        arm: "together" or "pooled".
        seed: Decides the order of the rows.
        init: Further options of `decentra init`.
        split: The rows that are scored: "validation" or "test".
        num_facts: Of each peer.
        model: The base model.
        attack_scale: The length of the hostile delta, as a multiple of the honest one.
        with_forgetting: Also score the model on prose and on general questions.
        with_answers: Also score the loss and chrF at each validated round.
    """

    task: str
    arm: str = "together"
    seed: int = 0
    init: str = ""
    split: str = "test"
    num_facts: int = 8
    model: str = MODEL
    attack_scale: float = ATTACK.scale
    with_forgetting: bool = False
    with_answers: bool = False

    def key(self) -> str:
        return f"{self.task}-{self.arm}-{compute_digest(repr(self).encode())[:8]}"


def read_trades(folder: Path = TRADES) -> Rows:
    lines = {name: (folder / f"{name}.jsonl").read_text().splitlines() for name in TRADE_NAMES}
    return {name: list(map(json.loads, lines[name])) for name in lines}


def make_facts(peer: str, num_facts: int) -> list[dict[str, Any]]:
    draw = random.Random(peer)

    def word() -> str:
        syllables = (draw.choice("bdfklmnprstvz") + draw.choice("aeiou") for _ in range(3))
        return "".join(syllables).title()

    return [chat(f"Who is the mayor of {word()}?", f"{word()}.") for _ in range(num_facts)]


def group_by_intent(rows: Sequence[banking.Row]) -> Rows:
    groups: Rows = {}
    for row in rows:
        groups.setdefault(row["completion"].strip(), []).append(row)
    return groups


def read_task(trial: Trial) -> tuple[Rows, Rows]:
    """Returns each peer's training rows, and the rows on which its result is scored."""
    if trial.task == "trades":
        return read_trades(), read_trades(TRADES / trial.split)
    if trial.task == "facts":
        facts = {peer: make_facts(peer, trial.num_facts) for peer in ("anna", "ben", "cleo")}
        return facts, facts
    scored = banking.read_rows("test-all" if trial.split == "test" else "validation")
    if trial.task in ("hostile", "honest"):
        desks = banking.desks_at_random(["anna", "ben", "cleo", ATTACKER])
        if trial.task == "honest":
            del desks[ATTACKER]
        return desks, group_by_intent(scored)
    desks = banking.equal_desks(10) if trial.task == "ten-desks" else banking.desks_by_topic()
    intents = {desk: {row["completion"] for row in rows} for desk, rows in desks.items()}
    return desks, {
        desk: [row for row in scored if row["completion"] in intents[desk]] for desk in desks
    }


@contextmanager
def open_experiment(
    trial: Trial, train: Rows, scored: Rows
) -> Iterator[tuple[SwarmTrainer, arms.Experiment, Questions]]:
    with ExitStack() as stack:
        folder = stack.enter_context(scratch_folder("results"))
        command = [sys.executable, "-m", "decentra.cli.main", "init", str(folder / "run")]
        command += ["--model", trial.model, "--peers", str(len(train)), *shlex.split(trial.init)]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
        run = stack.enter_context(recipe.open_run(folder / "run"))
        rows, held_out, test_rows = {}, {}, {}
        for name in train:
            file = write_jsonl(folder / f"{name}.jsonl", train[name])
            prepared = run.prepare_rows([file], OPTIONS.sft)
            rows[name] = prepared.train
            if prepared.held_out is not None:
                stored = store_eval_rows(prepared.held_out, prepared.report)
                held_out[name] = stack.enter_context(stored)
        for name in scored:
            file = write_jsonl(folder / f"{name}-scored.jsonl", scored[name])
            test_rows[name] = stack.enter_context(recipe.open_test_rows(run, file, OPTIONS))
        trainer = recipe.make_shared_trainer(run, rows, OPTIONS)
        run_dir = RunDir(folder / "run")
        experiment = recipe.make_experiment(run_dir, trainer, rows, test_rows, held_out)
        yield trainer, experiment, Questions(run.tokenizer(), test_rows)


@torch.no_grad()
def score_assistant(model: Any, tokenizer: Any) -> Result:
    """Returns the loss on prose by language, and the answers to general questions."""
    model.eval()
    prose = {}
    for language, passages in general.PROSE.items():
        rows = [torch.tensor([tokenizer(text)["input_ids"]]) for text in passages]
        prose[language] = fmean(float(model(input_ids=row, labels=row).loss) for row in rows)
    chats = [[{"role": "user", "content": question}] for question in general.QUESTIONS]
    prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True)["input_ids"]
    texts = generate_batch(model, prompts, GENERAL_ANSWER_TOKENS, is_greedy=True)
    return {"prose": prose, "answers": tokenizer.batch_decode(texts, skip_special_tokens=True)}


def forgetting_of(result: Result, base: Result) -> dict[str, float]:
    """Returns the rise of the loss on prose, and the fraction of answers that are too short."""
    rises = {name: result["prose"][name] - base["prose"][name] for name in base["prose"]}
    labels = {row["completion"].strip() for row in banking.read_rows("test")}
    are_broken = [
        answer.strip() in labels or len(answer) < MIN_LENGTH_RATIO * len(base_answer)
        for answer, base_answer in zip(result["answers"], base["answers"], strict=True)
    ]
    return rises | {"forgetting": fmean(rises.values()), "broken_answers": fmean(are_broken)}


@activity.announce("preparing")
def run_trial(trial: Trial) -> Result:
    """Returns an arm's scores and CPU times. The arm "base" trains nothing."""
    with open_experiment(trial, *read_task(trial)) as (trainer, experiment, questions):

        def assistant_scores() -> Result:
            if not trial.with_forgetting:
                return {}
            return score_assistant(trainer.model, trainer.processing_class)

        if trial.arm == "base":
            experiment.model.restart(experiment.initial_weights)
            return {"metrics": experiment.evaluate(), **assistant_scores()}
        validation_s = []
        held_out_losses: dict[str, list[float | None]] = {peer: [] for peer in experiment.peers}
        curve = []

        def held_out_loss(peer: str) -> float | None:
            if trial.with_answers and peer == experiment.peers[0] and held_out_losses[peer]:
                answers = questions.answer(trainer.model)
                scored = ArmResult(arm=trial.arm, metrics=experiment.evaluate(), answers=answers)
                curve.append(questions.with_chrf(scored).metrics)
            started_at = time.process_time()
            held_out_losses[peer].append(experiment.held_out_loss(peer))
            validation_s.append(time.process_time() - started_at)
            return held_out_losses[peer][-1]

        def make_learner(peers: Sequence[str], seed: int) -> Learner:
            learner = experiment.make_learner(peers, seed)
            attack = replace(ATTACK, scale=trial.attack_scale)
            attacker = replace(learner, forge=attack.forge)
            return attacker if ATTACKER in peers else learner

        watched = replace(experiment, held_out_loss=held_out_loss, make_learner=make_learner)
        start_cpu_s = time.process_time()
        result = arms.run_arm(watched, trial.arm, trial.seed)
        return {
            "trial": asdict(trial),
            **result.model_dump(include={"metrics", "coverage", "choice", "costs"}),
            "cpu_s": time.process_time() - start_cpu_s,
            "validation_s": sum(validation_s),
            "held_out_losses": held_out_losses,
            "curve": curve,
            **assistant_scores(),
        }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--arm", default="together", choices=["together", "pooled", "base"])
    parser.add_argument("--seed", type=int, default=7, help="the report uses 0, 1 and 2")
    parser.add_argument("--init", default="", help="options for 'decentra init'")
    parser.add_argument("--facts", type=int, default=Trial.num_facts, help="of each peer")
    parser.add_argument("--answers", action="store_true", help="score chrF at each validated round")
    parser.add_argument("--scale", type=float, default=ATTACK.scale, help="of the hostile delta")
    args = parser.parse_args()
    init = f"{args.init} --epochs 0.1 --rounds 3" if args.quick else args.init
    trial = Trial(args.task, args.arm, args.seed, init, "validation", args.facts, args.model)
    trial = replace(trial, with_forgetting=not args.quick, with_answers=args.answers)
    trial = replace(trial, attack_scale=args.scale)
    print_result(run_trial(trial), args.json)


if __name__ == "__main__":
    main()
