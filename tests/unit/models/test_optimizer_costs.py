"""What Muon asks of a device: arithmetic, kernel launches, memory and operators."""

import re
from pathlib import Path
from typing import Any

import pytest
import torch
import torchgen
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from decentra.devices import footprint
from decentra.models import muon
from decentra.models.moe.experts import unfreeze_experts
from decentra.models.optimizer import count_muon_flops, make_optimizer
from decentra.models.scratch import build_model, make_config
from tests.support import optimizer_counts
from tests.support.pretraining import describe_run, scratch_manifest
from tests.support.tiny import tiny_model
from tests.support.training import ARGUMENTS

OPERATOR_TABLE = Path(torchgen.__file__).parent / "packaged/ATen/native/native_functions.yaml"


class Recording(TorchDispatchMode):
    """Records the names of the tensor operators, and the size of the largest result."""

    def __init__(self) -> None:
        super().__init__()
        self.names: set[str] = set()
        self.max_elements = 0

    def __torch_dispatch__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = function(*args, **(kwargs or {}))
        if function.namespace == "aten":
            self.names.add(function.__name__.removesuffix(".default"))
        if isinstance(result, torch.Tensor):
            self.max_elements = max(self.max_elements, result.numel())
        return result


def stepped_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    optimizer = make_optimizer(model, ARGUMENTS)
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    return optimizer


@pytest.mark.parametrize("num_peers", [2, 4, 16, 64])
def test_muon_adds_at_most_5_percent_to_a_step_of_the_fineweb_recipe(num_peers: int) -> None:
    counts = optimizer_counts.measure(num_peers)
    layout = describe_run(optimizer_counts.recipe_manifest(num_peers))[1]
    assert counts["flops"] == count_muon_flops(layout.shapes)
    assert 0 < counts["added_flops_causal"] <= 0.05
    assert 0 < counts["added_launches"] <= 0.05
    assert counts["waits"] == 0


def test_temporary_tensors_do_not_grow_with_the_number_of_matrices() -> None:
    model = nn.ParameterList(torch.empty(512, 1024, device="meta") for _ in range(100))
    with Recording() as recording:
        stepped_optimizer(model)
    assert recording.max_elements == muon.DEVICE_BATCH_ELEMENTS


def test_apple_gpus_have_every_operator() -> None:
    model = tiny_model()
    unfreeze_experts(model)
    with Recording() as recording:
        stepped_optimizer(model)
    entries = re.split(r"^- func: ", OPERATOR_TABLE.read_text(), flags=re.MULTILINE)
    table = {entry.partition("(")[0]: entry for entry in entries}
    assert "baddbmm" in recording.names
    for name in recording.names:
        delegate = re.search(r"structured_delegate: (\S+)", table[name])
        entry = table[delegate[1] if delegate else name]
        assert "dispatch:" not in entry or re.search(r"\b(MPS|Composite\w+)[,:]", entry), name


@pytest.mark.parametrize("is_tied", [False, True])
def test_the_forecast_of_the_state_is_right(is_tied: bool) -> None:
    config = {"hidden_size": 32, "num_hidden_layers": 1, "tie_word_embeddings": is_tied}
    manifest, _ = describe_run(scratch_manifest({"name": "run", "model": {"config": config}}))
    model = build_model(make_config(config), seed=0)
    unfreeze_experts(model)
    states = stepped_optimizer(model).state.values()
    num_bytes = sum(each.nbytes for state in states for each in state.values())
    workload = footprint.Workload(manifest.model.num_experts, step_tokens=1)
    assert footprint.optimizer_state_bytes(manifest, workload) == pytest.approx(num_bytes, rel=0.01)
