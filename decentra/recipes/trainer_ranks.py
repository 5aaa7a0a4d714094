"""Makes a `Trainer` of transformers hold its model on several ranks as a device plan says."""

from __future__ import annotations

from typing import Any

from decentra.doctor.plan import DevicePlan
from decentra.errors import ConfigError
from decentra.models.experts import named_projections
from decentra.models.parallel import FollowingDDP
from decentra.runs.loading import own_device
from decentra.runtime.ranks import Ranks
from decentra.swarm.counting import length_of


def distribute(trainer: Any, plan: DevicePlan) -> None:
    """Keeps a trainer's own DDP away from a sharded model, and from one with a share of experts.

    Args:
        trainer: It has not trained or evaluated yet.
        plan: The plan that the model was loaded with.

    Raises:
        ConfigError: The ranks have different numbers of rows.
    """
    _check_same_rows(trainer, Ranks.connect())
    model = trainer.model
    has_share = bool(named_projections(model))
    if plan.strategy == "single" or (plan.strategy == "ddp" and not has_share):
        return
    # In this mode accelerate adds autocast, and no DDP.
    trainer.accelerator.prepare_model(model, device_placement=False, evaluation_mode=True)
    model._is_accelerate_prepared = True
    if plan.strategy == "ddp":
        trainer.model_wrapped = FollowingDDP(model, own_device(plan))


def _check_same_rows(trainer: Any, ranks: Ranks) -> None:
    """A rank whose epoch or evaluation ends before another's would wait for it forever."""
    counts = [length_of(rows) or 0 for rows in (trainer.train_dataset, trainer.eval_dataset)]
    least = ranks.minimum(counts)
    most = ranks.maximum(counts)
    if least != most:
        raise ConfigError(
            f"expected the same rows on all ranks, but they have {least[0]} to {most[0]} to train "
            f"on, and {least[1]} to {most[1]} held out. Give every node the same data and options; "
            "each rank takes its part"
        )
