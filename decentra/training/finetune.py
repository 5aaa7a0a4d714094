"""Fine-tunes the model of a run together with its other members. 'decentra join' runs this file;
copy it to change how you train:

python finetune.py INVITE my-chats.jsonl
"""

import sys
from typing import Any

from trl import SFTConfig, SFTTrainer

import decentra
from decentra.training import fetch_run, keep_back, read_rows, warn_of_long_rows


def train(
    invite: str, data: list[str], callbacks: list[Any], bits: int | None = None, **arguments: Any
) -> SFTTrainer:
    """``bits``: of frozen weights; default: what fits. ``arguments``: of SFTConfig, over those that
    the run sets for all members.
    """
    run = fetch_run(invite)  # from the Hugging Face Hub, or else from the host
    rows, kept = keep_back(read_rows(data))
    trainer = SFTTrainer(
        model=run.model(bits),
        args=SFTConfig(**run.arguments(rows, {"do_eval": kept is not None} | arguments)),
        train_dataset=rows,
        eval_dataset=kept,  # on these the shared model is measured
        processing_class=run.tokenizer(),
        callbacks=callbacks,
    )
    warn_of_long_rows(rows, trainer)
    trainer.train()
    return trainer


if __name__ == "__main__":
    train(sys.argv[1], sys.argv[2:], [decentra.SwarmCallback(sys.argv[1])]).save_model(
        "tuned-model"
    )
