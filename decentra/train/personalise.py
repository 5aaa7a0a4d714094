"""Trains the final model of a run on one peer's rows, for `decentra join --personalise`."""

from __future__ import annotations

from pathlib import Path

from transformers.trainer import TRAINING_ARGS_NAME

from decentra.runtime import activity
from decentra.runtime.ranks import Ranks
from decentra.storage.output_folder import OutputFolder
from decentra.swarm.callback import SwarmCallback
from decentra.train.optimizer_state import OptimizerStateCallback
from decentra.train.trainer import SwarmTrainer


@activity.announce("personalising the model")
def personalise(trainer: SwarmTrainer, folder: Path, shared_loss: float | None) -> bool:
    """Trains the last weights alone for one more epoch, and saves them if they are better.

    Nothing of this reaches the run. Call it on every rank.

    Args:
        trainer: It has trained until the run's end, and has held-out rows.
        folder: Where the first rank saves a better model. Otherwise nothing is written.
        shared_loss: The held-out loss of the run's result. Default: that of the last weights.

    Returns:
        Whether its loss on the held-out rows is below that of the shared model.

    Raises:
        ConfigError: The folder has files of the user's.
    """
    Ranks.connect().wait_for_all()  # the first has saved the shared model meanwhile
    trainer.remove_callback(SwarmCallback)
    trainer.remove_callback(OptimizerStateCallback)
    trainer.swarm_callback = None
    assert trainer.steps_per_epoch is not None, "it has rows of its own"
    trainer.args.max_steps = trainer.steps_per_epoch
    trainer.args.lr_scheduler_type = "linear"
    trainer.args.lr_scheduler_kwargs = None
    trainer.args.warmup_steps = 0  # the optimizer has its moments
    _freeze_experts_of_others(trainer)

    if shared_loss is None:
        shared_loss = trainer.evaluate()["eval_loss"]
    trainer.train()
    own_loss = trainer.evaluate()["eval_loss"]
    has_improved = bool(own_loss < shared_loss)
    activity.print_line(
        f"loss on your held-out rows: shared {shared_loss:.3f}, personalised {own_loss:.3f}; "
        f"the {'personalised' if has_improved else 'shared'} model fits them better"
    )
    if has_improved:
        _save(trainer, folder)
    return has_improved


def _save(trainer: SwarmTrainer, folder: Path) -> None:
    if not trainer.args.should_save:
        trainer.save_model()  # this rank only hands over its shards
        return
    with OutputFolder(folder, "join").replacing() as draft:
        trainer.save_model(str(draft))
        (draft / TRAINING_ARGS_NAME).unlink()  # a pickle


def _freeze_experts_of_others(trainer: SwarmTrainer) -> None:
    """Leaving the run has made them trainable, and the memory was planned without them."""
    trained = trainer.optimizer.state
    if trained:
        for parameter in trainer.model.parameters():
            parameter.requires_grad_(parameter in trained)
