"""A training loop and the trainer's face of it, over a real socket and shared memory in one
process: what happens to weights between two steps.
"""

from __future__ import annotations

import asyncio
import copy
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from decentra.errors import ConfigError, DecentraError, ManifestMismatch
from decentra.fragments.flatten import gather, scatter
from decentra.fragments.layout import Fragment, Layout
from decentra.ids import FragmentId, PeerId, experts_of
from decentra.ipc.sidecar import SidecarProcess, shared_memory
from decentra.ipc.trainer_proxy import TrainerProgress, TrainerProxy
from decentra.models.shared import shared_tensors
from decentra.runs.run_dir import RunDir
from decentra.swarm.swarm import Swarm, TokenCounter

torch.set_num_threads(1)
DENSE, STATISTICS = FragmentId("dense/0"), FragmentId("statistics/0")


class Loop(Swarm):
    """Beside it there is this test and no other process."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._start = self._start_nothing  # type: ignore[assignment]

    def _start_nothing(self) -> SidecarProcess:
        line, self.theirs = socket.socketpair()
        self.memory = shared_memory()
        return SidecarProcess(line, os.dup(self.memory))


def layout_of(model: nn.Module, folder: Path) -> Layout:
    Swarm.create(folder, model)
    return RunDir(folder).layout(RunDir(folder).manifest())


@asynccontextmanager
async def joined(loop: Loop, layout: Layout, num_peers: int = 1) -> AsyncIterator[TrainerProxy]:
    """The trainer of a loop that has begun."""
    joining = asyncio.create_task(asyncio.to_thread(loop.join))
    while not hasattr(loop, "memory"):  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    trainer = await TrainerProxy.connect(
        (os.dup(loop.theirs.fileno()), loop.memory), lambda _: None
    )
    loop.theirs.close()
    try:
        trainer.start(layout, PeerId("anna"))
        await trainer.set_trained(frozenset(fragment.id for fragment in layout.fragments))
        await trainer.resume()
        trainer.tell_metrics({"peers": num_peers})
        await joining
        yield trainer
    finally:
        loop.leave()
        await trainer.close()


@dataclass(frozen=True)
class Snapshot:
    live_N: torch.Tensor
    taken: TrainerProgress
    is_replaced: bool

    @property
    def num_tokens(self) -> int:
        return max(self.taken.tokens)


async def snapshot_of(trainer: TrainerProxy, fragment: FragmentId) -> Snapshot:
    async def use(is_replaced: bool) -> Snapshot:
        return Snapshot(trainer.memory.live(fragment).clone(), trainer.taken(fragment), is_replaced)

    return await trainer.read([fragment], use)


def put(trainer: TrainerProxy, what: str, fragment: FragmentId, values_N: torch.Tensor) -> None:
    trainer.memory.put(what, fragment, values_N)
    trainer.hand_over()


async def between(loop: Loop, step: Callable[[], object], asked: Awaitable[Any]) -> Any:
    """What the trainer asks for gets done after steps."""
    asking = asyncio.ensure_future(asked)
    while not asking.done():
        await asyncio.to_thread(step)
    return asking.result()


def training(model: nn.Module, optimizer: torch.optim.Optimizer) -> Callable[[], None]:
    """One step, whose gradient is zero unless a weight is not finite."""

    def step() -> None:
        (0.0 * sum(p.float().sum() for p in model.parameters())).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def test_weights_of_16_bits_keep_what_they_cannot_hold(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False).bfloat16()
    nn.init.ones_(model.weight)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            for _ in range(40):
                put(trainer, "shift", DENSE, torch.tensor([1e-3]))
            snapshot = await between(loop, training(model, optimizer), snapshot_of(trainer, DENSE))
            assert abs(snapshot.live_N.item() - 1.04) < 1e-6
            assert abs(model.weight.item() - 1.04) < 2**-8

    asyncio.run(story())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_loop_evaluates_the_runs_weights_and_trains_on_with_its_own(
    dtype: torch.dtype, tmp_path: Path
) -> None:
    model = nn.Linear(1, 1, bias=False).to(dtype)
    nn.init.ones_(model.weight)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            loop._measures_at, loop._metrics = 0.0, {"rounds": 1.0}

            async def fill(fragments: Collection[FragmentId]) -> None:
                assert list(fragments) == [DENSE]
                trainer.memory.fill(DENSE, torch.tensor([7.0]))

            async def answered() -> None:
                await trainer.is_asked_for_weights.wait()
                await trainer.show(fill)

            def evaluated() -> float:
                put_meanwhile = asyncio.run_coroutine_threadsafe(shifted(), clock)
                put_meanwhile.result(10)
                return model.weight.item()

            async def shifted() -> None:
                put(trainer, "shift", DENSE, torch.tensor([0.25]))

            clock, answering = asyncio.get_running_loop(), asyncio.create_task(answered())
            await asyncio.to_thread(loop.measure, evaluated)
            assert (loop.shared_loss, loop.first_loss, model.weight.item()) == (7.0, 7.0, 1.0)
            await answering
            snapshot = await between(loop, training(model, optimizer), snapshot_of(trainer, DENSE))
            assert snapshot.live_N.item() == 1.25, "what came meanwhile"
            assert not snapshot.is_replaced
            assert trainer.totals.measured == (7.0, 7.0)
            await asyncio.to_thread(loop.measure, evaluated)  # not again at once

    asyncio.run(story())


def test_weights_that_come_while_the_loop_of_a_large_model_is_on_hold(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False)
    layout = layout_of(model, tmp_path)

    async def story() -> None:
        loop = Loop("", model, torch.optim.SGD(model.parameters(), 0.1))
        async with joined(loop, layout) as trainer:
            loop._measures_at, loop._metrics, trainer.memory.is_large = 0.0, {"rounds": 1.0}, True

            async def fill(fragments: Collection[FragmentId]) -> None:
                assert list(fragments) == [DENSE]
                trainer.memory.fill(DENSE, torch.tensor([7.0]))

            async def answered() -> None:
                await trainer.is_asked_for_weights.wait()
                async with trainer.held():
                    showing = asyncio.create_task(trainer.show(fill))
                    while model.weight.item() != 7.0:  # noqa: ASYNC110
                        await asyncio.sleep(0.001)
                await showing

            answering = asyncio.create_task(answered())
            async with asyncio.timeout(30):
                await asyncio.to_thread(loop.measure, model.weight.item)
            await answering
            assert loop.shared_loss == 7.0

    asyncio.run(story())


def test_a_large_matrix_travels_in_pieces(tmp_path: Path) -> None:
    model = nn.Linear(1024, 1100, bias=False).bfloat16()
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)
    before, first = model.weight.detach().float(), layout[DENSE]
    assert len(layout.fragments) > 1

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            put(trainer, "shift", DENSE, torch.full((first.num_elements,), 1e-3))
            for fragment in layout.fragments:
                snapshot = await between(
                    loop, training(model, optimizer), snapshot_of(trainer, fragment.id)
                )
                change_N = snapshot.live_N - gather({"weight": before}, fragment)
                assert torch.allclose(
                    change_N, torch.tensor(1e-3 if fragment is first else 0.0), atol=1e-6
                )

    asyncio.run(story())


class Mixture(nn.Module):
    """Four experts: numbered ones, and a tensor with a row for each."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(3, 4)
        self.experts = nn.ModuleList(nn.Linear(3, 3) for _ in range(4))
        self.more = nn.ModuleDict(
            {"experts": nn.ParameterDict({"up": nn.Parameter(torch.randn(4, 3, 3))})}
        )


def test_a_peer_trains_some_of_the_experts(tmp_path: Path) -> None:
    """What it makes of the others is replaced in every round."""

    async def story() -> None:
        model = Mixture()
        Swarm.create(tmp_path / "run", model, experts="experts")
        manifest = RunDir(tmp_path / "run").manifest()
        layout = RunDir(tmp_path / "run").layout(manifest)
        assert (manifest.model.num_experts, manifest.placement.experts_per_peer) == (4, 2)
        mine = [f for f in layout.fragments if set(experts_of(f.module)) <= {0, 1}]
        other = layout[FragmentId("expert.3/0")]
        loop = Loop(
            "", model, optimizer := torch.optim.AdamW(model.parameters(), 0.1, weight_decay=0.5)
        )
        async with joined(loop, layout) as trainer:
            await trainer.set_trained(frozenset(f.id for f in mine))
            before, step = gather(dict(model.named_parameters()), other), training(model, optimizer)
            await between(loop, step, snapshot_of(trainer, DENSE))
            step()
            assert [p.requires_grad for p in model.experts[3].parameters()] == [False, False]
            assert all(
                p.requires_grad
                for p in (*model.experts[0].parameters(), *model.router.parameters())
            )
            anchor_N = before + 1
            put(trainer, "load", other.id, anchor_N)
            await between(loop, step, trainer.settled())
            await between(loop, step, snapshot_of(trainer, DENSE))
            assert torch.equal(
                model.experts[3].weight, anchor_slot(anchor_N, other, "experts.3.weight")
            )
            assert (await between(loop, step, snapshot_of(trainer, mine[-1].id))).num_tokens > 0
            await trainer.set_trained(frozenset(f.id for f in layout.fragments))
            await between(loop, step, snapshot_of(trainer, DENSE))
            assert not model.experts[3].weight.requires_grad, "its exact weights come first"
            for fragment in layout.fragments:
                put(trainer, "load", fragment.id, torch.zeros(fragment.num_elements))
            await between(loop, step, trainer.settled())
            assert all(p.requires_grad for p in model.parameters()), "placed anew, with all of them"

    asyncio.run(story())


def anchor_slot(values_N: torch.Tensor, fragment: Fragment, name: str) -> torch.Tensor:
    return next(values for slot, values in scatter(values_N, fragment) if slot.name == name)


def test_a_step_weighs_what_the_model_was_given_for_it(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Embedding(9, 2), nn.Linear(2, 1))
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    def step(*batches: torch.Tensor) -> None:
        for batch in batches:
            model(batch).sum().backward()
        with torch.no_grad():
            model.eval()(torch.zeros(50, 50, dtype=torch.int64))  # an evaluation counts for nothing
        model.train()
        optimizer.step()

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            await asyncio.to_thread(
                step, torch.ones(3, 5, dtype=torch.int64), torch.ones(1, 4, dtype=torch.int64)
            )
            snapshot = await between(loop, training(model, optimizer), snapshot_of(trainer, DENSE))
            assert snapshot.num_tokens - (snapshot.taken.num_steps - 1) == 3 * 5 + 4
            # an average of the weights, perhaps
            copy.deepcopy(model)(torch.zeros(2, 2, dtype=torch.int64))

    asyncio.run(story())


def test_rounds_go_on_from_weights_that_a_loop_has_yet_to_take_in(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            put(trainer, "load", DENSE, torch.tensor([7.0]))
            put(trainer, "shift", DENSE, torch.tensor([1.0]))
            await between(loop, training(model, optimizer), trainer.settled())
            for expected in (9.0, 10.0):
                put(trainer, "shift", DENSE, torch.tensor([1.0]))
                await between(loop, training(model, optimizer), trainer.settled())
                assert (
                    (
                        await between(loop, training(model, optimizer), snapshot_of(trainer, DENSE))
                    ).live_N.item()
                    == model.weight.item()
                    == expected
                )

    asyncio.run(story())


def test_a_loaded_checkpoint_is_not_offered_and_clamping_is(tmp_path: Path) -> None:
    model = nn.Linear(4, 4)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.AdamW(model.parameters(), 1e-3)
    before = {name: values.clone() for name, values in model.state_dict().items()}
    step = training(model, optimizer)

    def clamped_step() -> None:
        step()
        with torch.no_grad():
            model.weight.clamp_(-1, 1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:

            async def is_bad(a_step: Callable[[], None]) -> bool:
                return bool((await between(loop, a_step, snapshot_of(trainer, DENSE))).is_replaced)

            assert not await is_bad(step)
            model.load_state_dict(before)
            assert await is_bad(step)
            assert await is_bad(step), "until it has the run's weights again"
            put(trainer, "load", DENSE, torch.zeros(20))
            assert not await is_bad(step)
            clamped_step()
            put(trainer, "load", DENSE, torch.zeros(20))
            for _ in range(3):
                assert not await is_bad(clamped_step)
            assert not await is_bad(step)
            with torch.no_grad():  # evaluated with other weights, such as an average of them
                own = model.weight.clone()
                model.weight.zero_()
                model.weight.copy_(own)
            assert not await is_bad(step)

    asyncio.run(story())


def test_after_a_loss_that_was_not_finite_training_goes_on(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    layout, optimizer = layout_of(model, tmp_path), torch.optim.AdamW(model.parameters(), 1e-3)
    step = training(model, optimizer)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            with torch.no_grad():
                model[0].weight.fill_(torch.nan)
            step()
            put(trainer, "load", DENSE, torch.ones(layout[DENSE].num_elements))
            put(trainer, "shift", STATISTICS, torch.full((8,), -2.0))
            await between(loop, step, snapshot_of(trainer, STATISTICS))
            step()
            assert all(p.isfinite().all() for p in model.parameters())
            assert model[1].running_mean.tolist() == [-2.0] * 4
            assert model[1].running_var.tolist() == [0.0] * 4

    asyncio.run(story())


def test_a_loop_that_trains_on_ends_with_the_runs_weights_all_the_same(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            await between(
                loop,
                training(model, optimizer),
                trainer.stop({DENSE: torch.tensor([7.0])}, {"reason": "it was long enough"}),
            )
            assert (loop.is_over, loop.reason, model.weight.item()) == (
                True,
                "it was long enough",
                7.0,
            )
            nn.init.zeros_(model.weight)
            loop.finish()
            assert model.weight.item() == 7.0

    asyncio.run(story())


def test_steps_of_a_scaler_under_autocast_count(tmp_path: Path) -> None:
    model = nn.Linear(4, 4)
    layout, optimizer, scaler = (
        layout_of(model, tmp_path),
        torch.optim.AdamW(model.parameters(), 1e-3),
        torch.amp.GradScaler("cpu"),
    )

    def step() -> None:
        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = model(torch.ones(2, 4)).sum()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            snapshot = await between(loop, step, snapshot_of(trainer, DENSE))
            assert snapshot.taken.num_steps > 0
            assert snapshot.num_tokens == 2 * snapshot.taken.num_steps
            assert not snapshot.is_replaced

    asyncio.run(story())


def test_a_layer_that_is_unfrozen_or_replaced_later_is_reported(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 4), nn.Linear(4, 4))
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            step = training(model, optimizer)
            await between(loop, step, snapshot_of(trainer, DENSE))
            model[0].bias.requires_grad_(True)
            model[2] = nn.Linear(4, 4)
            trainer.tell_metrics({})
            with pytest.warns(
                UserWarning, match=r"trained but not shared: 0\.bias, 2\.weight, 2\.bias\."
            ):
                await between(loop, step, snapshot_of(trainer, DENSE))

    asyncio.run(story())


def test_batches_are_repeated_until_all_peers_are_done(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop, seen = Loop("", model, optimizer), []
        async with joined(loop, layout) as trainer:

            def train() -> None:
                step = training(model, optimizer)
                for batch in loop.batches([1, 2, 3], num_steps=2):
                    seen.append(batch)
                    step()

            training_on = asyncio.create_task(asyncio.to_thread(train))
            while not trainer.is_done or trainer.totals.num_steps < 10:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            assert not trainer.is_finished
            await trainer.stop({DENSE: torch.tensor([7.0])}, {"reason": "all peers are done"})
            await training_on
            assert seen[:7] == [1, 2, 3, 1, 2, 3, 1]
            assert (loop.is_over, loop.reason, model.weight.item()) == (
                True,
                "all peers are done",
                7.0,
            )

    asyncio.run(story())


def test_a_signal_handler_can_stop_a_loop(tmp_path: Path) -> None:
    """It ends with a last exchange, and waits for no others."""
    model = nn.Linear(1, 1, bias=False)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            loop.stop("the machine is needed")
            await asyncio.to_thread(training(model, optimizer))
            assert loop.is_over
            finishing = asyncio.create_task(asyncio.to_thread(loop.finish))
            while not trainer.is_finished:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            assert not trainer.waits_for_others
            await trainer.stop({DENSE: torch.tensor([7.0])}, {"reason": "did its steps"})
            await finishing
            assert (loop.reason, model.weight.item()) == ("the machine is needed", 7.0)

    asyncio.run(story())


def test_a_loop_can_wait_for_other_peers_to_join(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer, min_peers=3)
        async with joined(loop, layout, num_peers=3):
            assert loop.metrics() == {"swarm/peers": 3}

    asyncio.run(story())


def test_a_host_that_is_silent_is_not_waited_for(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)
    with pytest.raises(DecentraError, match="no answer from the run's host for 0 s"):
        Loop("", model, optimizer, timeout_s=0.0).join()

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout):
            assert loop.join() is loop, "once is enough"
            loop._line.timeout_s = 0.0
            with pytest.warns(UserWarning, match="does not hold the run's last weights: no answer"):
                await asyncio.to_thread(loop.finish)

    asyncio.run(story())


def test_a_loop_that_tells_of_no_step_is_heard_in_the_end(tmp_path: Path) -> None:
    model = nn.Linear(1, 1, bias=False)
    layout = layout_of(model, tmp_path)

    async def story() -> None:
        loop = Loop("", model)
        async with joined(loop, layout) as trainer:
            (-model(torch.ones(3, 1)).sum()).backward()
            torch.optim.SGD(model.parameters(), 1.0).step()
            trained = model.weight.item()

            async def end() -> None:
                finishing = asyncio.create_task(asyncio.to_thread(loop.finish))
                snapshot = await snapshot_of(trainer, DENSE)
                assert (snapshot.num_tokens, snapshot.is_replaced, snapshot.live_N.item()) == (
                    3,
                    False,
                    trained,
                )
                await trainer.stop({DENSE: torch.tensor([7.0])}, {"reason": "it was long enough"})
                await finishing

            with pytest.warns(UserWarning, match=r"call swarm\.step"):
                await end()
            assert model.weight.item() == 7.0

    asyncio.run(story())


def test_after_the_block_the_model_is_its_owners(tmp_path: Path) -> None:
    """All of it can be trained again. Whoever lacks the run's last weights is told, and why."""
    model = nn.Linear(4, 4)
    layout, optimizer = layout_of(model, tmp_path), torch.optim.SGD(model.parameters(), 0.1)

    async def story() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as trainer:
            trainer._line.say(others=["bias"], foreign=[])
            trainer._line.say(over="the host is away")
            step = training(model, optimizer)
            while not loop.is_over:
                await asyncio.to_thread(step)
            assert not model.bias.requires_grad
            with pytest.warns(UserWarning, match="the host is away"):
                loop.finish()
            assert model.bias.requires_grad
            loop.finish()
            with pytest.raises(ConfigError, match="make another one"):
                loop.join()

    asyncio.run(story())


def test_who_begins_again_in_the_same_process_ends_what_was_before() -> None:
    line, theirs = socket.socketpair()
    with theirs:
        beside = SidecarProcess(line, shared_memory())
        beside.close()
        assert "began again" in str(beside.hear())


def test_steps_are_counted_once() -> None:
    class Bare:
        pass

    model = nn.Linear(1, 1)
    with pytest.raises(ConfigError, match="leave it out"):
        Swarm("", model, Bare())  # type: ignore[arg-type]

    class ScheduleFree(torch.optim.SGD):
        def train(self) -> None: ...
        def eval(self) -> None: ...

    with pytest.raises(ConfigError, match="a second copy of the weights"):
        Swarm("", model, ScheduleFree(model.parameters(), 0.1))
    with pytest.raises(ConfigError, match=r"leave out swarm\.step"):
        Swarm("", model, torch.optim.SGD(model.parameters(), 0.1)).step()
    with pytest.raises(ConfigError, match="got a tuple"):
        Swarm("", model, parameters=model.named_parameters())  # type: ignore[arg-type]


def test_the_same_model_once_more_is_another_run(tmp_path: Path) -> None:
    ids, model = set(), nn.Linear(1, 1)
    for folder in ("a", "b"):
        Swarm.create(tmp_path / folder / "run", model)
        ids.add(RunDir(tmp_path / folder / "run").manifest().run_id())
    assert len(ids) == 2


def test_a_loop_gets_torch_and_nothing_of_the_network() -> None:
    """A fork of a process with gRPC in it may hang, and loops fork their data workers."""
    code = "import sys, decentra; assert 'torch' not in sys.modules; decentra.Swarm; assert not {'grpc', 'hivemind', 'uvloop'} & sys.modules.keys()"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_names_do_not_depend_on_wrappers() -> None:
    class Wrapper(nn.Module):
        def __init__(self, module: nn.Module) -> None:
            super().__init__()
            self.module = module

    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model[0].bias.requires_grad_(False)
    names = {"0.weight", "1.weight", "1.bias", "1.running_mean", "1.running_var"}
    assert (
        shared_tensors(model).keys()
        == shared_tensors(Wrapper(torch.compile(model))).keys()
        == names
    )  # type: ignore[arg-type]
    assert shared_tensors(model, parameters=[model[0].bias]).keys() == {"0.bias"}


def test_what_cannot_be_shared_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no parameter of the model has requires_grad"):
        Swarm("", nn.Linear(2, 2).requires_grad_(False))
    with pytest.raises(ConfigError, match=r"weight has no values yet.*"):
        Swarm("", nn.Linear(2, 2, device="meta"))
    layout = layout_of(nn.Linear(2, 2), tmp_path)

    async def story() -> None:
        with pytest.raises(ManifestMismatch, match=r"weight \[2, 3\] / \[2, 2\]"):
            async with joined(Loop("", nn.Linear(3, 2)), layout):
                raise AssertionError("it took part")

    asyncio.run(story())


def test_another_base_model_is_refused_and_another_precision_is_not(tmp_path: Path) -> None:
    def adapted(seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(50, 50).requires_grad_(False), nn.Linear(50, 1))

    layout = layout_of(adapted(0), tmp_path)

    async def story() -> None:
        for same in (adapted(0), adapted(0).bfloat16(), adapted(0).half()):
            async with joined(Loop("", same), layout):
                pass
        with pytest.raises(ManifestMismatch, match=r"frozen differs.*0\.weight"):
            async with joined(Loop("", adapted(1)), layout):
                raise AssertionError("it took part")

    asyncio.run(story())


def test_padding_is_not_counted_as_training() -> None:
    counter = TokenCounter()
    batch = {
        "input_ids": torch.zeros(2, 8, dtype=torch.int64),
        "attention_mask": torch.tensor([[1] * 8, [1] * 3 + [0] * 5]),
    }
    counter(nn.Identity(), (), batch)
    assert counter.num == 11


def test_a_new_sidecar_knows_the_tokens_that_the_loop_has_trained(tmp_path: Path) -> None:
    """Else its first delta would claim them again."""
    model = nn.Linear(1, 1, bias=False)
    layout = layout_of(model, tmp_path)

    async def story() -> None:
        loop = Loop("", model)
        loop._num_steps = 1000
        loop._num_tokens = 512_000
        async with joined(loop, layout) as trainer:
            assert trainer.taken(DENSE) == TrainerProgress(1000, (512_000,))

    asyncio.run(story())
