"""Trains on the preference data of all peers in a run, with TRL's DPOTrainer (arXiv 2305.18290).

    decentra init liked --model MODEL                 # the organiser, once
    decentra host liked --uses 4                      # prints an invite for four peers
    python peers/dpo.py INVITE my-preferences.jsonl   # each peer

Each row has the fields "prompt", "chosen" and "rejected", as strings or as lists of messages.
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
    "beta": 0.1,  # use the same value on all peers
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
    trainer = DPOTrainer(
        model=model,
        args=DPOConfig(**for_device | ARGUMENTS | own),
        train_dataset=load_dataset("json", data_files=data, split="train"),
        processing_class=run.tokenizer(),
        callbacks=[callback],
    )
    callback.train(trainer)  # like `trainer.train()`, but resumes after an excuse or a rollback
    return trainer


if __name__ == "__main__":
    invite, data = sys.argv[1:]
    train(invite, data, decentra.SwarmCallback(invite)).save_model()
