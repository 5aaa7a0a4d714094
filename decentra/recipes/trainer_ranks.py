"""Makes a `Trainer` of transformers hold its model on several ranks as a device plan says."""

from __future__ import annotations

from typing import Any

from decentra.doctor.plan import DevicePlan
from decentra.models.experts import named_projections
from decentra.models.parallel import FollowingDDP
from decentra.runs.loading import own_device


def distribute(trainer: Any, plan: DevicePlan) -> None:
    """Keeps a trainer's own DDP away from a sharded model, and from one with a share of experts.

    Args:
        trainer: It has not trained or evaluated yet.
        plan: The plan that the model was loaded with.
    """
    model = trainer.model
    has_share = bool(named_projections(model))
    if plan.strategy == "single" or (plan.strategy == "ddp" and not has_share):
        return
    # In this mode accelerate adds autocast, and no DDP.
    trainer.accelerator.prepare_model(model, device_placement=False, evaluation_mode=True)
    model._is_accelerate_prepared = True
    if plan.strategy == "ddp":
        trainer.model_wrapped = FollowingDDP(model, own_device(plan))
