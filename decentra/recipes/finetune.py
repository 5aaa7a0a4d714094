"""Fine-tunes the model of a run together with its other peers. 'decentra join' runs this file;
copy it to change how you train:

python finetune.py INVITE my-chats.jsonl
"""

import sys
from typing import Any

from trl import SFTConfig, SFTTrainer

import decentra
from decentra.recipes import fetch_run, hold_out, read_rows, warn_of_long_rows


def train(
    invite: str,
    data: list[str],
    callbacks: list[Any],
    bits: int | None = None,
    num_experts: int | None = None,
    trust_tokenizer: bool = False,
    **arguments: Any,
) -> SFTTrainer:
    """Trains until the run ends, and returns the trainer.

    Args:
        invite: The invite, or a file with it.
        data: Files or folders with this peer's rows.
        callbacks: For the trainer; one of them is a `decentra.SwarmCallback`.
        bits: Of frozen weights; default: as many as fit.
        num_experts: The share of a mixture that the callback asks for; default: the run's.
        trust_tokenizer: Use the run's tokenizer and chat template where they are not the Hub's.
        **arguments: Of `SFTConfig`, over those that the run sets for all peers.
    """
    run = fetch_run(invite, trust_tokenizer=trust_tokenizer)
    all_rows = read_rows(data)
    tokenizer = run.tokenizer(all_rows)
    rows, kept = hold_out(all_rows)
    arguments = run.arguments(rows, {"do_eval": kept is not None} | arguments)
    trainer = SFTTrainer(
        model=run.model(bits, run.workload(rows, arguments, num_experts)),
        args=SFTConfig(**arguments),
        train_dataset=rows,
        eval_dataset=kept,  # on these the shared model is measured
        processing_class=tokenizer,
        callbacks=callbacks,
    )
    warn_of_long_rows(rows, trainer)
    trainer.train()
    return trainer


if __name__ == "__main__":
    invite, *data = sys.argv[1:]
    trainer = train(invite, data, [decentra.SwarmCallback(invite)])
    trainer.save_model("tuned-model")
