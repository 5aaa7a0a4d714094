"""Changes and checks for runs that begin with a pretrained model."""

import json
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from decentra.deltas.fragments.layout import Layout
from decentra.models.sharing.roles import assign_roles
from decentra.sidecar.model_check import check_model
from decentra.swarm.model import describe_tensors

TOKENS_BT = torch.tensor([[1, 5, 9, 42, 7]])


def logits(model: Any) -> Tensor:
    return model.eval()(TOKENS_BT).logits


def change_config(folder: Path, **changes: Any) -> None:
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | changes))


def check_against_layout(model: nn.Module, layout: Layout) -> None:
    """Compares a model with its run, as a peer does when it joins."""
    check_model(describe_tensors(model, assign_roles(model)), layout)
