"""Reinforcement learning across the peers of a run, with TRL's GRPOTrainer (arXiv 2402.03300).

    decentra init solver --model MODEL              # the organiser, once
    decentra host solver --uses 4                   # prints an invite for four peers
    python peers/grpo.py INVITE my-problems.jsonl   # each peer

Each row has a "prompt", which is a list of messages, and an integer "answer". Each peer samples and
scores its own completions. Only the adapter's weight changes are sent.
"""

import re
import sys
from typing import Any

from datasets import load_dataset
from peft import PeftModel
from trl import GRPOConfig, GRPOTrainer

import decentra
from decentra.train import fetch_run

WRONG_NUMBER_REWARD = 0.1  # provides a learning signal even if no answer is correct
DEVICE_KEYS = ("use_cpu", "bf16", "fp16", "dataloader_pin_memory")  # chosen for this machine
ARGUMENTS = {
    "beta": 0.01,  # the KL penalty coefficient; use the same value on all peers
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
    """Returns each completion's reward, based on the last number in it.

    The reward is 1 for the correct number, `WRONG_NUMBER_REWARD` for a wrong one, and 0 for none.
    """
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
    """Trains on a JSON Lines file, and returns the trainer. `own` overrides `ARGUMENTS`."""
    run = fetch_run(invite)
    plan = run.plan(None, {})
    model = run.model(plan=plan)
    if not isinstance(model, PeftModel):
        raise SystemExit("this script needs a run with a dense model, created without --full")
    defaults = run.arguments(None, {}, plan)
    for_device = {key: defaults[key] for key in DEVICE_KEYS if key in defaults}
    # TRL uses the current model as the reference: the base model with an untrained adapter. The
    # run's latest adapter is loaded only in `train`, so late joiners have the same reference.
    trainer = GRPOTrainer(
        model=model,
        reward_funcs=reward_last_number,
        args=GRPOConfig(**for_device | ARGUMENTS | own),
        train_dataset=load_dataset("json", data_files=data, split="train"),
        processing_class=run.tokenizer(),
        callbacks=[callback],
    )
    callback.train(trainer)  # like `trainer.train()`, but resumes after an excuse or a rollback
    return trainer


if __name__ == "__main__":
    invite, data = sys.argv[1:]
    train(invite, data, decentra.SwarmCallback(invite)).save_model()
