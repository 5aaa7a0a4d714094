"""How a `Swarm` begins and ends, which models it accepts, and how it survives its sidecar."""

import asyncio
import subprocess
import sys
from itertools import cycle
from pathlib import Path

import pytest
import torch
from torch import nn

from decentra.errors import ConfigError, DecentraError, ManifestMismatch
from decentra.ipc import messages
from decentra.ipc.messages import TrainerSchedule
from decentra.models.sharing.roles import assign_roles
from decentra.models.sharing.tensors import shared_tensors
from decentra.runs.run_dir import RunDir
from decentra.swarm.swarm import Swarm
from tests.support.in_process_swarm import (
    DEADLINE_S,
    DENSE,
    InProcessSwarm,
    connect,
    in_event_loop,
    in_thread,
    joined,
    layout_of,
    one_weight,
    paired,
    snapshot_of,
    start_training,
    wait_until,
)

# Joining.


@in_event_loop
async def test_joining_twice_does_nothing(tmp_path: Path) -> None:
    model = one_weight()
    loop = InProcessSwarm("", model)
    async with joined(loop, layout_of(model, tmp_path)):
        assert loop.join() is loop


@in_event_loop
async def test_a_model_of_another_shape_is_refused(tmp_path: Path) -> None:
    layout = layout_of(nn.Linear(2, 2), tmp_path)
    with pytest.raises(ManifestMismatch, match=r"weight \[2, 3\] / \[2, 2\]"):
        async with paired(nn.Linear(3, 2), layout):
            pytest.fail("it took part")


def test_a_model_that_cannot_be_shared_is_refused() -> None:
    with pytest.raises(ConfigError, match="no parameter of the model has requires_grad"):
        Swarm("", nn.Linear(2, 2).requires_grad_(False))
    with pytest.raises(ConfigError, match="weight is on the meta device"):
        Swarm("", nn.Linear(2, 2, device="meta"))
    model = one_weight()
    with pytest.raises(ConfigError, match="got a tuple"):
        Swarm("", model, parameters=model.named_parameters())


def test_an_unsupported_optimizer_is_refused() -> None:
    class ScheduleFree(torch.optim.SGD):
        def train(self) -> None: ...
        def eval(self) -> None: ...

    model = one_weight()
    with pytest.raises(ConfigError, match="Instead of passing it to Swarm"):
        Swarm("", model, object())
    with pytest.raises(ConfigError, match="schedule-free optimizer"):
        Swarm("", model, ScheduleFree(model.parameters(), lr=0.1))


def test_a_step_cannot_be_counted_twice() -> None:
    model = one_weight()
    swarm = Swarm("", model, torch.optim.SGD(model.parameters(), lr=0.1))
    with pytest.raises(ConfigError, match=r"remove swarm\.step"):
        swarm.step()


def test_names_of_tensors_do_not_depend_on_wrappers() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model[0].bias.requires_grad_(False)
    like_ddp = nn.ModuleDict({"module": torch.compile(model)})
    names = {"0.weight", "1.weight", "1.bias", "1.running_mean", "1.running_var"}
    assert assign_roles(model).shared.keys() == names
    assert assign_roles(like_ddp).shared.keys() == names
    assert shared_tensors(model, parameters=[model[0].bias]).keys() == {"0.bias"}


def test_two_runs_of_the_same_model_have_different_ids(tmp_path: Path) -> None:
    model = one_weight()
    run_ids = set()
    for parent in ("a", "b"):
        folder = tmp_path / parent / "run"
        Swarm.create(folder, model)
        run_ids.add(RunDir(folder).manifest().run_id())
    assert len(run_ids) == 2


@pytest.mark.slow
def test_the_trainers_process_imports_no_network_library() -> None:
    """A fork of a process with gRPC may hang, and training loops fork their data workers."""
    code = """
import sys, decentra
assert "torch" not in sys.modules
decentra.Swarm
assert not {"grpc", "hivemind", "uvloop"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


# Leaving.


@in_event_loop
async def test_batches_declare_their_total_and_wait_after_a_slice(tmp_path: Path) -> None:
    model = one_weight()
    batches = []
    async with paired(model, layout_of(model, tmp_path)) as pair:

        def train() -> None:
            for batch in pair.loop.batches([1, 2, 3], num_steps=8):
                batches.append(batch)
                pair.step()

        pair.proxy.set_schedule(TrainerSchedule(budget_epochs=2.0))
        pair.proxy.set_step_limit(4)
        training = in_thread(train)
        await wait_until(lambda: pair.proxy.totals.num_steps == 4)
        for _ in range(3):  # a loop that trained on would make a step between two snapshots
            assert (await snapshot_of(pair.proxy, DENSE)).taken.num_steps == 4
        assert pair.loop.progress == 0.5
        assert pair.proxy.totals.total_steps == 8

        pair.proxy.set_step_limit(None)
        await training
        assert batches == [1, 2, 3, 1, 2, 3, 1, 2]


@in_event_loop
async def test_restarted_batches_go_on_at_their_slice(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.proxy.set_schedule(TrainerSchedule(budget_epochs=3.0, step_offset=4, slice_start=4))
        batches = pair.loop.batches([1, 2, 3])
        assert [await in_thread(lambda: next(batches)) for _ in range(4)] == [2, 3, 1, 2]


@in_event_loop
async def test_a_loop_without_a_total_is_refused_in_a_run_with_epochs(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.proxy.set_schedule(TrainerSchedule(budget_epochs=1.0))
        await in_thread(pair.step)  # a real sidecar has said so before the loop begins
        with pytest.raises(ConfigError, match=r'total_steps=N.*mode="async"'):
            await in_thread(pair.step)
        with pytest.raises(ConfigError, match=r'total_steps=N.*mode="async"'):
            next(pair.loop.batches(cycle([1, 2])))


@pytest.mark.filterwarnings("ignore:.*(are ignored|overwrite these changes)")
@in_event_loop
async def test_a_loop_that_trains_past_the_end_still_gets_the_last_weights(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        await pair.step_until(pair.end_run(last_weight=7.0, reason="it was long enough"))
        assert pair.loop.is_over
        assert pair.loop.reason == "it was long enough"
        assert model.weight.item() == 7.0
        nn.init.zeros_(model.weight)
        pair.loop.finish()
        assert model.weight.item() == 7.0


@in_event_loop
async def test_stop_ends_with_a_last_exchange_and_waits_for_nobody(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.loop.stop("the machine is needed")
        await in_thread(pair.step)
        assert pair.loop.is_over

        finishing = in_thread(pair.loop.finish)
        await wait_until(lambda: pair.proxy.is_finished)
        assert not pair.proxy.waits_for_others
        await pair.end_run(last_weight=7.0)
        await finishing
        assert pair.loop.reason == "the machine is needed"
        assert model.weight.item() == 7.0


@in_event_loop
async def test_finish_raises_if_the_sidecar_leaves_without_the_last_weights(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        await pair.proxy.stop(None, {"reason": "the host is offline"})
        with pytest.raises(DecentraError, match="offline; the final global model was not loaded"):
            await in_thread(pair.loop.finish)


def test_finish_without_join_returns() -> None:
    Swarm("", one_weight()).finish()


@in_event_loop
async def test_training_without_counted_steps_is_an_error_at_the_end(tmp_path: Path) -> None:
    model = one_weight()
    loop = InProcessSwarm("", model)
    async with joined(loop, layout_of(model, tmp_path)):
        (-model(torch.ones(3, 1)).sum()).backward()
        torch.optim.SGD(model.parameters(), lr=1.0).step()
        with pytest.raises(ConfigError, match=r"call swarm\.step"):
            await in_thread(loop.finish)
        assert model.weight.item() == 4.0, "the script still has its training"


@pytest.mark.filterwarnings("ignore:.*later steps are ignored")
@in_event_loop
async def test_finish_unfreezes_the_model_and_says_why_it_lacks_the_last_weights(
    tmp_path: Path,
) -> None:
    model = nn.Linear(4, 4)
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.proxy._channel.send(messages.ForeignTensors(names=("bias",), fragments=()))
        pair.proxy._channel.send(messages.SidecarEnded("the host is offline"))
        await pair.step_until(wait_until(lambda: pair.loop.is_over))
        assert not model.bias.requires_grad

        with pytest.raises(DecentraError, match="the host is offline"):
            pair.loop.finish()
        assert model.bias.requires_grad
        pair.loop.finish()
        with pytest.raises(ConfigError, match="create a new one"):
            pair.loop.join()


# A sidecar that is killed.


@pytest.mark.filterwarnings("ignore:.*restarting it")
@pytest.mark.parametrize("instruction", [messages.HoldSteps(), messages.StepLimit(0)])
@in_event_loop
async def test_the_instructions_of_a_killed_sidecar_end_with_it(
    instruction: messages.SidecarMessage, tmp_path: Path
) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.proxy._channel.send(instruction)
        await pair.proxy.close()
        stepping = in_thread(pair.step)

        pair.proxy = await connect(pair.loop)
        await start_training(pair.proxy, pair.layout)
        await asyncio.wait_for(stepping, DEADLINE_S)
        assert not pair.loop.is_over
        await pair.proxy.close()


@pytest.mark.filterwarnings("ignore:.*restarting it")
@in_event_loop
async def test_a_new_sidecar_is_asked_for_the_weights_that_the_old_one_owed(tmp_path: Path) -> None:
    model = one_weight()
    async with paired(model, layout_of(model, tmp_path)) as pair:
        pair.loop.make_evaluation_due()
        measuring = in_thread(pair.loop.evaluate, model.weight.item)
        await pair.proxy.evaluation_requested.wait()
        await pair.proxy.close()

        pair.proxy = await connect(pair.loop)
        await start_training(pair.proxy, pair.layout)
        await asyncio.wait_for(pair.proxy.evaluation_requested.wait(), DEADLINE_S)
        await pair.show(7.0)
        await measuring
        assert pair.loop.evaluations.loss == 7.0
        await pair.proxy.close()


@pytest.mark.filterwarnings("ignore:.*restarting it")
@in_event_loop
async def test_a_sidecar_restarts_after_the_model_has_lost_a_frozen_tensor(tmp_path: Path) -> None:
    """A peer's frozen experts are replaced when it gets other experts to train."""
    model = one_weight()
    layout = layout_of(model, tmp_path)
    model.foreign = nn.Parameter(torch.zeros(1, dtype=torch.uint8), requires_grad=False)
    async with paired(model, layout) as pair:
        model.foreign = None
        await pair.proxy.close()
        stepping = in_thread(pair.step)

        pair.proxy = await connect(pair.loop)
        await start_training(pair.proxy, pair.layout)
        await asyncio.wait_for(stepping, DEADLINE_S)
        assert not pair.loop.is_over
        await pair.proxy.close()
