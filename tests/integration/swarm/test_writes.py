"""What a loop writes into its weights is its training. Only a loaded checkpoint is taken back."""

from __future__ import annotations

import copy
import io
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from tests.support.in_process_swarm import (
    InProcessSwarm,
    idle_step,
    in_event_loop,
    in_thread,
    joined,
    layout_of,
    paired,
    step_until,
)


def make_agent() -> nn.ModuleDict:
    online = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    return nn.ModuleDict({"online": online, "target": nn.Sequential(nn.Linear(4, 4))})


def weights_of(module: nn.Module) -> list[float]:
    return parameters_to_vector(module.parameters()).tolist()


def load_other(module: nn.Module) -> None:
    module.load_state_dict({name: value + 1 for name, value in module.state_dict().items()})


@torch.no_grad()
def copy_other(module: nn.Module) -> None:
    for parameter in module.parameters():
        parameter.add_(1)


@pytest.mark.parametrize("part", ["", "online", "online.0"])
@in_event_loop
async def test_a_checkpoint_is_taken_back_and_no_training_with_it(
    part: str, tmp_path: Path
) -> None:
    model = make_agent()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        copy_other(model)
        trained = copy.deepcopy(model.state_dict())
        load_other(model.get_submodule(part))
        load_other(model.get_submodule(part))
        with pytest.warns(match=r"loaded other weights into .*online\.0\.weight"):
            await pair.snapshot()
        torch.testing.assert_close(model.state_dict()["online.1.running_mean"], torch.zeros(4))
        for name, parameter in model.named_parameters():
            assert torch.equal(parameter, trained[name])


@in_event_loop
async def test_a_checkpoint_after_the_last_step_is_not_sent(tmp_path: Path) -> None:
    model = make_agent()
    loop = InProcessSwarm("", model)
    async with joined(loop, layout_of(model, tmp_path)) as proxy:
        before = weights_of(model)
        load_other(model)
        pending = in_thread(loop.wait_until, lambda: before == weights_of(model))
        with pytest.warns(match="loaded other weights"):
            await proxy.read(proxy.trained, lambda: in_thread(int))
        assert await pending


@pytest.mark.parametrize("swap_in", [load_other, copy_other])
@pytest.mark.parametrize("swaps_out_by_load", [False, True])
@in_event_loop
async def test_an_average_can_be_swapped_in_for_an_evaluation(
    swap_in: Callable[[nn.Module], None], swaps_out_by_load: bool, tmp_path: Path
) -> None:
    model = make_agent()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        await pair.snapshot()
        copy_other(model.target)  # as an average inside the model is updated after the step
        own = copy.deepcopy(model.state_dict())
        before = weights_of(model)
        swap_in(model)
        if swaps_out_by_load:
            model.load_state_dict(own)
        else:
            for name, value in model.state_dict().items():
                value.copy_(own[name])
        with warnings.catch_warnings(action="error"):
            await pair.snapshot()
        assert weights_of(model) == before


@in_event_loop
async def test_a_load_into_a_target_network_is_training(tmp_path: Path) -> None:
    model = make_agent()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    async with paired(model, layout_of(model, tmp_path), optimizer) as pair:
        pair.step = partial(idle_step, model.online, optimizer)
        model.target[0].load_state_dict(model.online[0].state_dict())
        with warnings.catch_warnings(action="error"):
            await pair.snapshot()
        assert weights_of(model.target) == weights_of(model.online[0])


@in_event_loop
async def test_a_later_optimizer_with_more_parameters_takes_over(tmp_path: Path) -> None:
    model = make_agent()
    first = torch.optim.SGD(model.online.parameters(), lr=0.1)
    async with paired(model, layout_of(model, tmp_path), first) as pair:
        idle_step(model, first)
        idle_step(model, torch.optim.SGD(model.target.parameters(), lr=0.1))
        assert pair.loop.num_steps == 1, "the second optimizer of a GAN makes no step of its own"
        idle_step(model, torch.optim.SGD(model.parameters(), lr=0.1))
        assert pair.loop.num_steps == 2


@in_event_loop
async def test_pruning_in_place_is_sent(tmp_path: Path) -> None:
    model = nn.Linear(4, 4)
    async with paired(model, layout_of(model, tmp_path)) as pair:
        await pair.snapshot()
        with torch.no_grad():
            model.weight[:2] = 0
        assert (await pair.snapshot()).live_N.count_nonzero() == 12


@in_event_loop
async def test_a_model_that_is_saved_in_the_block_has_nothing_of_decentra(tmp_path: Path) -> None:
    model = make_agent()
    model.online.register_forward_hook(slice)  # one of the user's own, which a pickle can name
    async with paired(model, layout_of(model, tmp_path)):
        file = io.BytesIO()
        torch.save(model, file)
    assert b"decentra" not in file.getvalue()
    assert b"_WrappedHook" not in file.getvalue()
    assert b"slice" in file.getvalue()


@in_event_loop
async def test_sparse_moments_and_lbfgs_survive_an_exchange(tmp_path: Path) -> None:
    model = nn.ModuleList([nn.Embedding(9, 2, sparse=True), nn.Linear(2, 1)])
    sparse = torch.optim.SGD(model[0].parameters(), lr=0.1, momentum=0.9)
    lbfgs = torch.optim.LBFGS(model[1].parameters(), max_iter=2)

    def loss() -> torch.Tensor:
        model.zero_grad()
        value = model[1](model[0](torch.tensor([1, 1, 2]))).square().sum()
        value.backward()
        return value

    loop = InProcessSwarm("", model)
    layout = layout_of(model, tmp_path)
    async with joined(loop, layout) as proxy:
        lbfgs.step(loss)
        sparse.step()
        (fragment,) = layout.fragments
        proxy.memory.put("load", fragment.id, torch.zeros(fragment.num_elements))
        await step_until(loop.step, proxy.wait_until_applied())
    assert sparse.state[model[0].weight]["momentum_buffer"].is_sparse
    assert not lbfgs.state, "its history does not explain the others' update"
