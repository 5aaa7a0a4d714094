"""Which learning rates a real `Trainer` gets from `add_schedule`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import Trainer, TrainingArguments

from decentra.config import Manifest, parse_config
from decentra.recipes.schedule import add_schedule
from decentra.swarm.callback import SwarmCallback

NUM_STEPS = 80


class ScriptedSwarm:
    """A run in which each step is a round, and the last step reaches `stop.rounds`."""

    def __init__(self) -> None:
        self.has_converged = False
        self.num_rounds = 0

    def metrics(self) -> dict[str, float]:
        return {"swarm/rounds": self.num_rounds, "swarm/progress": self.num_rounds / NUM_STEPS}


class ScriptedCallback(SwarmCallback):
    def on_train_begin(self, *_: Any, **__: Any) -> None:
        self.swarm = ScriptedSwarm()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.swarm.num_rounds += 1

    def on_train_end(self, *_: Any, **__: Any) -> None:
        pass

    on_log = on_save = on_train_end


class ModelThatLearnsNothing(torch.nn.Linear):
    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": 1 + 0 * super().forward(inputs).sum()}


@pytest.mark.parametrize(
    ("stop", "own", "last_rate", "has_converged"),
    [
        ({}, {}, 0.0, True),
        ({}, {"lr_scheduler_type": "constant"}, 1.0, True),
        ({}, {"max_steps": NUM_STEPS}, 1.0, False),
        ({"rounds": NUM_STEPS}, {}, 0.1, False),
        ({"rounds": NUM_STEPS}, {"lr_scheduler_type": "constant"}, 1.0, False),
    ],
)
def test_the_rate_decays_unless_the_user_has_chosen_otherwise(
    tmp_path: Path, stop: dict[str, int], own: dict[str, Any], last_rate: float, has_converged: bool
) -> None:
    manifest = parse_config(Manifest, {"name": "m", "kind": "finetune", "stop": stop}, "test")
    arguments = TrainingArguments(
        output_dir=str(tmp_path),
        max_steps=NUM_STEPS,
        learning_rate=1.0,
        lr_scheduler_type="constant",
        save_strategy="no",
        use_cpu=True,
    )
    callback = ScriptedCallback("invite")
    rows = [{"inputs": torch.ones(1)}] * 8
    model = ModelThatLearnsNothing(1, 1)
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[callback])
    add_schedule(trainer, manifest, own)
    trainer.train()
    assert trainer.lr_scheduler.get_last_lr()[0] == pytest.approx(last_rate)
    assert callback.swarm.has_converged == has_converged
