"""A peer is warned if its optimizer or its layers work against the run."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentra.models.sharing.layer_settings import settings_of_layers
from tests.support.in_process_swarm import in_event_loop, in_thread, layout_of, paired

NUM_STEPS = 8


class CopyingSgd(Optimizer):
    """Copies the weights at one step, as Lookahead, MADGRAD and schedule-free optimizers do."""

    def __init__(self, parameters: Any, copy_step: int, dtype: torch.dtype) -> None:
        super().__init__(parameters, {})
        self._steps_left = copy_step
        self._dtype = dtype

    @torch.no_grad()
    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            if self._steps_left == 0:
                self.state[parameter]["slow"] = parameter.to(self._dtype, copy=True)
            parameter -= 0.1 * parameter.grad
        self._steps_left -= 1


def make_model() -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Linear(4, 1))
    nn.init.zeros_(model[3].weight)
    return model


async def warnings_of_steps(
    folder: Path, model: nn.Module, optimizer: Optimizer, run_model: nn.Module | None = None
) -> list[str]:
    def train() -> None:
        for _ in range(NUM_STEPS):
            optimizer.zero_grad()
            model(torch.randn(2, 4)).sum().backward()
            optimizer.step()

    layout = layout_of(run_model or model, folder)
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        async with paired(model, layout, optimizer):
            await in_thread(train)
    return [str(each.message) for each in caught]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("copy_step", [0, 5])
@in_event_loop
async def test_a_copy_in_the_state_gets_one_warning(
    tmp_path: Path, copy_step: int, dtype: torch.dtype
) -> None:
    model = make_model()
    optimizer = CopyingSgd(model.parameters(), copy_step, dtype)
    (message,) = await warnings_of_steps(tmp_path, model, optimizer)
    assert "CopyingSgd keeps its own copy of the weights" in message


@in_event_loop
async def test_a_copy_in_a_wrapper_gets_one_warning(tmp_path: Path) -> None:
    model = make_model()
    wrapper = CopyingSgd(model.parameters(), 0, torch.float32)
    wrapper.optimizer = torch.optim.SGD(model.parameters())
    wrapper.register_step_post_hook(lambda *_: wrapper.optimizer.step())
    wrapper.optimizer.param_groups[0]["lr"] = 0.0
    (message,) = await warnings_of_steps(tmp_path, model, wrapper)
    assert "CopyingSgd keeps its own copy of the weights" in message


@in_event_loop
async def test_master_weights_get_one_warning(tmp_path: Path) -> None:
    model = make_model()
    masters: list[Tensor] = [each.detach().double().requires_grad_() for each in model.parameters()]
    optimizer = torch.optim.SGD(masters)
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        async with paired(model, layout_of(model, tmp_path), optimizer):
            await in_thread(optimizer.step)
    assert ["its own copy" in str(each.message) for each in caught] == [True]


@pytest.mark.parametrize(
    "name", ["AdamW", "Adafactor", "Adagrad", "ASGD", "NAdam", "RMSprop", "Rprop", "SGD"]
)
@in_event_loop
async def test_the_optimizers_of_torch_get_none(tmp_path: Path, name: str) -> None:
    model = make_model()
    optimizer = getattr(torch.optim, name)(model.parameters())
    assert not await warnings_of_steps(tmp_path, model, optimizer)


@in_event_loop
async def test_another_activation_gets_one_warning(tmp_path: Path) -> None:
    model = make_model()
    model[1] = nn.ReLU()
    optimizer = torch.optim.SGD(model.parameters())
    (message,) = await warnings_of_steps(tmp_path, model, optimizer, make_model())
    assert "the class of 1 is ReLU here and Tanh in the run" in message


def encoder(**options: Any) -> nn.Module:
    return nn.TransformerEncoderLayer(8, **{"nhead": 2, **options})


@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        (encoder, lambda: encoder(nhead=4), "the num_heads of self_attn"),
        (encoder, lambda: encoder(activation="gelu"), "the activation of the model"),
        (encoder, lambda: encoder(norm_first=True), "the norm_first of the model"),
        (encoder, lambda: encoder(layer_norm_eps=0.1), "the eps of norm1"),
        (lambda: nn.Conv2d(1, 1, 3), lambda: nn.Conv2d(1, 1, 3, 2), "the stride of the model"),
        (lambda: nn.Conv1d(1, 1, 3), lambda: nn.Conv1d(1, 1, 3, 1, 1), "the padding of the model"),
        (encoder, lambda: encoder(dropout=0.5, batch_first=True), None),
        (lambda: nn.Conv1d(1, 1, 3, 1, "same"), lambda: nn.Conv1d(1, 1, 3, 1, 1), None),
        (lambda: nn.MaxPool2d(2), lambda: nn.MaxPool2d((2, 2)), None),
        (lambda: nn.BatchNorm2d(2), lambda: nn.SyncBatchNorm(2), None),
    ],
)
def test_only_settings_that_change_the_meaning_differ(
    first: Callable[[], nn.Module], second: Callable[[], nn.Module], difference: str | None
) -> None:
    ours = settings_of_layers(first())
    theirs = settings_of_layers(second())
    differences = [key for key in ours.keys() & theirs.keys() if ours[key] != theirs[key]]
    assert min(differences, default=None) == difference


def test_nothing_is_read_from_a_class_of_the_user() -> None:
    class Noisy(nn.Module):
        eps = 0.1

    assert not settings_of_layers(Noisy())
