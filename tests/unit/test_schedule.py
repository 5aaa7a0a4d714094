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

    def __init__(self, seed: int = 0, **figures: int) -> None:
        self.seed = seed
        self.has_converged = False
        self.num_rounds = 0
        self._figures = figures

    def metrics(self) -> dict[str, float]:
        figures = {"rounds": self.num_rounds, "progress": self.num_rounds / NUM_STEPS}
        return {f"swarm/{name}": value for name, value in (figures | self._figures).items()}


class ScriptedCallback(SwarmCallback):
    def on_train_begin(self, *_: Any, **__: Any) -> None:
        pass

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.swarm.num_rounds += 1

    def on_train_end(self, *_: Any, **__: Any) -> None:
        pass

    on_log = on_save = on_train_end


class ModelThatLearnsNothing(torch.nn.Linear):
    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": 1 + 0 * super().forward(inputs).sum()}


@pytest.fixture(autouse=True)
def own_state_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def train(
    folder: Path,
    swarm: ScriptedSwarm,
    num_steps: int,
    *,
    stop: dict[str, int] | None = None,
    own: dict[str, Any] | None = None,
    row_value: float = 1.0,
) -> float:
    """Trains as a new process of a peer would, and returns the last learning rate."""
    settings = {"name": "m", "kind": "finetune", "stop": stop or {}}
    arguments = TrainingArguments(
        output_dir=str(folder),
        max_steps=num_steps,
        learning_rate=1.0,
        lr_scheduler_type="constant",
        save_strategy="no",
        use_cpu=True,
    )
    callback = ScriptedCallback("invite")
    callback.swarm = swarm
    rows = [{"inputs": torch.full((1,), row_value)}] * 8
    model = ModelThatLearnsNothing(1, 1)
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[callback])
    add_schedule(trainer, parse_config(Manifest, settings, "test"), own or {})
    trainer.train()
    return trainer.lr_scheduler.get_last_lr()[0]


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
    swarm = ScriptedSwarm()
    assert train(tmp_path, swarm, NUM_STEPS, stop=stop, own=own) == pytest.approx(last_rate)
    assert swarm.has_converged == has_converged


def test_a_peer_that_restarts_during_the_decay_goes_on_with_it(tmp_path: Path) -> None:
    uninterrupted = train(tmp_path, ScriptedSwarm(seed=1), 57)
    assert 0 < uninterrupted < train(tmp_path, ScriptedSwarm(), 54) < 1
    assert train(tmp_path, ScriptedSwarm(), 3) == uninterrupted


@pytest.mark.parametrize(
    ("change", "row_value", "has_converged"),
    [
        ({}, 1.0, True),
        ({}, 2.0, False),
        ({"seed": 1}, 1.0, False),
        ({"resumed_at_round": 80}, 1.0, False),
        ({"rollbacks": 1}, 1.0, False),
    ],
)
def test_a_converged_peer_begins_anew_only_with_something_to_learn(
    tmp_path: Path, change: dict[str, int], row_value: float, has_converged: bool
) -> None:
    train(tmp_path, ScriptedSwarm(), NUM_STEPS)
    swarm = ScriptedSwarm(**change)
    assert train(tmp_path, swarm, 2, row_value=row_value) == (0.0 if has_converged else 1.0)
    assert swarm.has_converged == has_converged


def test_a_damaged_schedule_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train(tmp_path, ScriptedSwarm(), NUM_STEPS)
    (file,) = (tmp_path / "state").rglob("*.json")
    file.write_text("[]")
    assert train(tmp_path, ScriptedSwarm(), 2) == 1.0
    assert f"{file} is unreadable" in capsys.readouterr().err
