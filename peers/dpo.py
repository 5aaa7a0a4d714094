"""Learns from the preferences of all peers of a run, with TRL's DPOTrainer (arXiv 2305.18290).

    decentra init liked --model MODEL                 # the organiser, once
    decentra host liked --uses 4                      # prints an invite for four peers
    python peers/dpo.py INVITE my-preferences.jsonl   # each peer

A row has "prompt", "chosen" and "rejected", as texts or as lists of messages.
"""

import sys
from typing import Any

from datasets import load_dataset
from peft import PeftModel
from trl import DPOConfig, DPOTrainer

import decentra
from decentra.train import fetch_run

DEVICE_KEYS = ("use_cpu", "bf16", "fp16", "dataloader_pin_memory")  # chosen for this machine
ARGUMENTS = {
    "beta": 0.1,  # all peers should use the same
    "learning_rate": 5e-5,
    "lr_scheduler_type": "constant",
    "max_steps": 500,
    "per_device_train_batch_size": 2,
    "max_length": 512,
    "output_dir": "liked-model",
    "save_strategy": "no",
    "report_to": "none",
}


def train(invite: str, data: str, callback: decentra.SwarmCallback, **own: Any) -> DPOTrainer:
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
    trainer = DPOTrainer(
        model=model,
        args=DPOConfig(**for_device | ARGUMENTS | own),
        train_dataset=load_dataset("json", data_files=data, split="train"),
        processing_class=run.tokenizer(),
        callbacks=[callback],
    )
    callback.train(trainer)  # unlike `trainer.train()`, it follows an excuse or a rollback
    return trainer


if __name__ == "__main__":
    invite, data = sys.argv[1:]
    train(invite, data, decentra.SwarmCallback(invite)).save_model()
