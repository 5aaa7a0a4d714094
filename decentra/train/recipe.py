"""Trains a run's model together with the other peers, using TRL's `SFTTrainer`.

This script is the recipe that `decentra join` runs. It covers fine-tuning and pretraining, dense
and MoE models, and local and public datasets. To customise training, copy this file and run it:

    python finetune.py INVITE my-chats.jsonl
"""

import sys
from collections.abc import Mapping
from functools import partial
from typing import Any

from trl import SFTConfig

from decentra.config import PeerConfig
from decentra.config.stages import DEFAULT_SCHEDULER
from decentra.errors import ConfigError
from decentra.runs.identity import identify
from decentra.runs.loading import print_adoption_notice
from decentra.runs.peer_state import expected_share_size
from decentra.train import Run, fetch_run
from decentra.train.rows.public import PublicRows
from decentra.train.trainer import ENDLESS_STEPS, PretrainingTrainer, SwarmTrainer


def make_trainer(
    run: Run, peer: PeerConfig, swarm_options: Mapping[str, Any] | None
) -> SwarmTrainer:
    """Returns a trainer whose `train` method joins the run and trains until the run ends.

    Args:
        run: The `Run` from `fetch_run`, which has the model, tokenizer and training arguments.
        peer: This peer's data and device settings. `peer.sft` overrides the run's `SFTConfig`
            arguments.
        swarm_options: Keyword arguments for `decentra.Swarm`, or None to train without peers.

    Raises:
        ConfigError: A setting is invalid, or the model does not fit in this machine's memory.
        DataError: The data cannot be read, or no row is usable.
    """
    if run.manifest.is_sync and "num_train_epochs" in peer.sft and swarm_options is not None:
        raise ConfigError(
            f"num_train_epochs: all peers train for the run's {run.manifest.stop.epochs:g} epochs; "
            "remove this setting, or use --max-steps to test your machine"
        )
    overrides: Mapping[str, Any] = peer.sft
    public = None
    earlier_sets: Mapping[str, Any] = {}
    if peer.data:
        prepared = run.prepare_rows(
            peer.data, peer.sft, peer.columns, peer.eval_data, peer.earlier, peer=peer
        )
        print(prepared.report, prepared.held_out_notice, sep="\n", file=sys.stderr)
        rows = prepared.train
        held_out = prepared.held_out
        earlier_sets = prepared.earlier_sets
        prompt_format = prepared.prompt_format
    else:
        public = PublicRows(run, peer.sft, peer.dataset)
        rows = public.sample
        held_out = public.held_out
        prompt_format = public.prompt_format
        overrides = public.overrides

    plan = run.plan(
        rows if peer.data else None,  # a public dataset may have longer rows than its sample
        overrides,
        device=peer.device,
        bits=peer.bits,
        num_experts=expected_share_size(run.manifest, peer),
        strategy=peer.strategy,
    )
    if peer.experts is None and peer.num_experts is None:
        print_adoption_notice(run.manifest, plan)

    defaults: dict[str, Any] = {
        "disable_tqdm": True,  # the total number of steps is unknown
        "do_eval": held_out is not None,
        "lr_scheduler_type": DEFAULT_SCHEDULER,
    }
    if "num_train_epochs" not in peer.sft:
        defaults["max_steps"] = ENDLESS_STEPS
    arguments = defaults | run.arguments(rows, peer.sft, plan)
    trainer_class = PretrainingTrainer if run.manifest.has_pretraining_loss else SwarmTrainer
    return trainer_class(
        model=run.model(plan=plan),
        args=SFTConfig(**arguments),
        train_dataset=rows,
        eval_dataset=held_out,  # the global model is evaluated on these rows
        earlier_sets=earlier_sets,
        processing_class=run.tokenizer(),
        run=run,
        plan=plan,
        stream=None if public is None else partial(public.stream, plan=plan),
        prompt_format=prompt_format,
        swarm_options=swarm_options,
    )


if __name__ == "__main__":
    invite, *data = sys.argv[1:]
    _, peer = identify(invite, PeerConfig(data=tuple(data)))
    trainer = make_trainer(fetch_run(invite), peer, swarm_options={})
    trainer.train()
    trainer.save_model("tuned-model")  # saves the last round; `decentra pull` exports the best one
