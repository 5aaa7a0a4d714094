"""Fine-tunes the model of a run together with its other peers.

`decentra join` runs this file. Copy it to change how you train:

    python finetune.py INVITE my-chats.jsonl
"""

import sys
from typing import Any

from trl import SFTConfig, SFTTrainer

import decentra
from decentra.doctor.plan import Strategy
from decentra.recipes import add_evaluation, fetch_run
from decentra.recipes.public_finetuning import feed
from decentra.recipes.public_rows import PublicRows
from decentra.recipes.schedule import add_schedule
from decentra.recipes.trainer_devices import add_memory_fallback, on_planned_device
from decentra.recipes.trainer_ranks import distribute


def train(
    invite: str,
    data: list[str],
    callbacks: list[Any],
    device: str = "auto",
    bits: int | None = None,
    num_experts: int | None = None,
    trust_tokenizer: bool = False,
    dataset: str | None = None,
    strategy: Strategy | None = None,
    **own: Any,
) -> SFTTrainer:
    """Trains until the run ends, and returns the trainer.

    Args:
        invite: The invite, or a file with it.
        data: Files or folders with this peer's rows. Without any, it reads the run's data set.
        callbacks: The trainer's callbacks. One of them is a `decentra.SwarmCallback`.
        device: "auto", "cpu", "mps", "cuda" or "cuda:N".
        bits: The precision of frozen weights; default: the highest that fits.
        num_experts: The share of a mixture that the callback asks for; default: the run's.
        trust_tokenizer: Use the run's tokenizer and chat template even if the Hub's differ.
        dataset: Where to read the run's data set, as for `decentra join --dataset`.
        strategy: How the ranks of torchrun hold the model; default: "ddp" where it fits.
        **own: Arguments of `SFTConfig`, which override those of the run.
    """
    run = fetch_run(invite, trust_tokenizer=trust_tokenizer)
    tokenizer = run.tokenizer()
    if data:
        prepared = run.prepare_rows(data, own)
        print(prepared.report, file=sys.stderr)
        rows = prepared.train
        held_out = prepared.held_out
    else:
        public = PublicRows(run, own, dataset)
        rows = public.sample
        held_out = public.held_out
    plan = run.plan(
        rows if data else None,  # a sample does not show how long the rows of a stream get
        own,
        device=device,
        bits=bits,
        num_experts=num_experts,
        strategy=strategy,
    )
    arguments = run.arguments(rows, {"do_eval": held_out is not None} | own, plan)
    trainer = SFTTrainer(
        model=run.model(plan=plan),
        args=on_planned_device(SFTConfig(**arguments), plan),
        train_dataset=rows,
        eval_dataset=held_out,  # the shared model is evaluated on these rows
        processing_class=tokenizer,
        callbacks=callbacks,
    )
    distribute(trainer, plan)
    add_memory_fallback(trainer)
    add_evaluation(trainer, run)
    if not data:
        feed(trainer, public)
    add_schedule(trainer, run.manifest, own)  # the rate decays, and the run ends by itself
    trainer.train()
    return trainer


if __name__ == "__main__":
    invite, *data = sys.argv[1:]
    trainer = train(invite, data, [decentra.SwarmCallback(invite)])
    trainer.save_model("tuned-model")
