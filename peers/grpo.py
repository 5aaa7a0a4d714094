"""Learns from rewards together with the peers of a run, with TRL's GRPOTrainer (arXiv 2402.03300).

    decentra init solver --model MODEL              # the organiser, once
    decentra host solver --uses 4                   # prints an invite for four peers
    python peers/grpo.py INVITE my-problems.jsonl   # each peer

A row has a "prompt", which is a list of messages, and the whole number that is its "answer". Each
peer samples and rewards its own completions. Only changes of the adapter travel.
"""

import re
import sys
from typing import Any

from datasets import load_dataset
from peft import PeftModel
from trl import GRPOConfig, GRPOTrainer

import decentra
from decentra.train import fetch_run

WRONG_NUMBER_REWARD = 0.1  # so that a model that is never right has something to learn
DEVICE_KEYS = ("use_cpu", "bf16", "fp16", "dataloader_pin_memory")  # chosen for this machine
ARGUMENTS = {
    "beta": 0.01,  # the weight of the distance to the reference; all peers should use the same
    "learning_rate": 5e-5,
    "lr_scheduler_type": "constant",
    "max_steps": 500,
    "per_device_train_batch_size": 8,
    "num_generations": 8,
    "max_completion_length": 256,
    "output_dir": "solver-model",
    "save_strategy": "no",
    "report_to": "none",
}


def reward_last_number(completions: list[Any], answer: list[int], **_: Any) -> list[float]:
    """Gives 1 to a completion whose last number is the answer, and 0 to one without a number."""
    rewards = []
    for messages, expected in zip(completions, answer, strict=True):
        numbers = re.findall(r"-?\d+", messages[-1]["content"])
        if not numbers:
            rewards.append(0.0)
        elif numbers[-1] == str(expected):
            rewards.append(1.0)
        else:
            rewards.append(WRONG_NUMBER_REWARD)
    return rewards


def train(invite: str, data: str, callback: decentra.SwarmCallback, **own: Any) -> GRPOTrainer:
    """Trains on a file of JSON lines, and returns the trainer. `own` overrides `ARGUMENTS`."""
    run = fetch_run(invite)
    plan = run.plan(None, {})
    model = run.model(plan=plan)
    if not isinstance(model, PeftModel):
        raise SystemExit("this script needs the run of a dense model, made without --full")
    defaults = run.arguments(None, {}, plan)
    for_device = {key: defaults[key] for key in DEVICE_KEYS if key in defaults}
    # TRL takes its reference from the model as it is now: the base model, with an empty adapter.
    # The run's newest adapter arrives in `train`, so a peer that joins late has the same reference.
    trainer = GRPOTrainer(
        model=model,
        reward_funcs=reward_last_number,
        args=GRPOConfig(**for_device | ARGUMENTS | own),
        train_dataset=load_dataset("json", data_files=data, split="train"),
        processing_class=run.tokenizer(),
        callbacks=[callback],
    )
    callback.train(trainer)  # unlike `trainer.train()`, it follows an excuse or a rollback
    return trainer


if __name__ == "__main__":
    invite, data = sys.argv[1:]
    train(invite, data, decentra.SwarmCallback(invite)).save_model()
