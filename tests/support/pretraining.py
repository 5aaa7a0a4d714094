"""Describes a run from scratch without its folder, and gives `SimulatedSwarm` loops over windows.

Loss, optimizer and schedule are the recipe's. Without its `Trainer`, a tiny model's step is short.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from decentra.config import Manifest, merge_settings, parse_config
from decentra.deltas.fragments.layout import Layout
from decentra.models.building import build_empty, read_tensor
from decentra.models.head_loss import HeadLoss
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.optimizer import make_optimizer
from decentra.models.scratch import build_model, make_config
from decentra.models.size import measure_model_size
from decentra.runs.creating import defaults
from decentra.runs.creating.initial_checkpoint import add_layout, read_fragment
from decentra.runs.creating.initial_weights import full_weights
from decentra.runs.creating.scaling import MUON_LR_FACTOR
from decentra.simulation.swarm import Learner, SimulatedModel, SimulatedSwarm
from decentra.train.schedule import Schedule
from tests.support.training import (
    ARGUMENTS,
    SFT_ARGUMENTS,
    WindowSampler,
    backward,
    make_adamw,
    optimizer_step,
)

DOMAINS = ("code", "prose", "headers", "math")


def scratch_manifest(settings: Mapping[str, Any]) -> Manifest:
    """Returns a manifest with these tables, and the training settings of a run from scratch."""
    preset = defaults.get_preset(defaults.Task.PRETRAINING, "async", settings)
    usual = {
        "sft": SFT_ARGUMENTS | {"learning_rate": MUON_LR_FACTOR * SFT_ARGUMENTS["learning_rate"]},
        "inner": {"optimizer": "muon"},
        "outer": defaults.ASYNC_PRETRAINING["outer"],
        "codec": preset.get("codec", {}),
    }
    return parse_config(Manifest, merge_settings(usual, settings), "settings")


def describe_run(manifest: Manifest) -> tuple[Manifest, Layout]:
    """Returns the manifest with what `decentra init` computes from the model, and its layout."""
    config = make_config(manifest.model.config)
    weights = full_weights(config, lambda _name: torch.empty(0))
    size = measure_model_size(build_meta_model(config))
    manifest, layout, _ = add_layout(manifest, weights, size)
    return manifest, layout


class Pretraining:
    """A run of so many rounds, at a constant rate. By default, every peer trains all experts."""

    def __init__(self, settings: Mapping[str, Any], num_rounds: int = 1) -> None:
        constant_rate = {"lr_scheduler_type": "constant_with_warmup"}
        chosen = merge_settings(settings, {"stop": {"rounds": num_rounds}, "sft": constant_rate})
        self.manifest, layout = describe_run(scratch_manifest(chosen))
        config = make_config(self.manifest.model.config)
        read = partial(read_tensor, build_model(config, self.manifest.seed))
        self.initial_weights = {each.id: read_fragment(read, each) for each in layout.fragments}
        storage = FrozenStorage(self.manifest.model.bits or 32)
        self.model = SimulatedModel(build_empty(config, storage), layout)
        self.model.load(self.initial_weights)

    def learner(self, windows: WindowSampler, batch_size: int = 0, speed: int = 1) -> Learner:
        """Returns a peer's loop. `speed` multiplies its steps in a round."""
        manifest = self.manifest
        module = self.model.module
        name = manifest.inner.optimizer
        make = make_adamw if name == "adamw" else partial(make_optimizer, name=name)
        optimizer = make(module, ARGUMENTS | manifest.sft)
        schedule = Schedule(manifest.sft)
        head_loss = HeadLoss(module)

        def step(number: int) -> None:
            tokens_BT1 = windows.next_batch(batch_size or manifest.batch_size)
            backward(module.train(), tokens_BT1, head_loss)
            optimizer_step(optimizer, manifest.inner_lr * schedule.factor(number, progress=0))

        return Learner(step, speed * manifest.stop.rounds * manifest.rounds.inner_steps)

    def swarm(self, learners: Mapping[str, Learner]) -> SimulatedSwarm:
        return SimulatedSwarm(self.manifest, self.model, self.initial_weights, learners)
