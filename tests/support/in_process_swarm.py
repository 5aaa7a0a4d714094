"""Connects a real `Swarm` to a real `TrainerProxy` in one process, with the test as the peer.

The socket and the shared memory are real. Calls of the `Swarm` block, so they run in threads.
"""

import asyncio
import functools
import os
import queue
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from decentra.deltas.fragments.layout import Layout, Transfer
from decentra.deltas.fragments.unshared import UnsharedTensors
from decentra.ids import FragmentId
from decentra.ipc.shared_memory import create_memory
from decentra.ipc.sidecar import SidecarProcess
from decentra.ipc.trainer_proxy import TrainerProgress, TrainerProxy
from decentra.models.hf.export import FROZEN_WEIGHTS_FILE
from decentra.runs.run_dir import RunDir
from decentra.sidecar.model_check import check_model
from decentra.swarm.swarm import Swarm
from decentra.swarm.trainer_swarm import TrainerSwarm
from tests.support.digests import fake_digest

torch.set_num_threads(1)

DENSE = FragmentId("dense/0")
DEADLINE_S = 60.0
EVALUATED_ROUND = 3
TURNS_UNTIL_IDLE = 100  # of the event loop, for the proxy's tasks to wake each other

_frozen_files: dict[UnsharedTensors, Path] = {}


class InProcessSwarm(TrainerSwarm):
    """A `Swarm` that starts no process. It queues the descriptors that a sidecar would inherit."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.launches: queue.Queue[tuple[int, int]] = queue.Queue()
        self._session.channel.launch = self._launch

    def make_evaluation_due(self) -> None:
        """Lets the next `evaluate` call ask for the newest weights, and only for those."""
        self.evaluations.has_tried_initial = True
        self.evaluations.schedule.next_at = 0.0
        self._session.metrics = {"rounds": 1.0}

    def _launch(self) -> SidecarProcess:
        trainer_end, sidecar_end = socket.socketpair()
        memory_fd = create_memory()
        self.launches.put((sidecar_end.detach(), os.dup(memory_fd)))
        return SidecarProcess(trainer_end, memory_fd)


@dataclass(frozen=True)
class Snapshot:
    """What the peer learns from `TrainerProxy.read`."""

    live_N: Tensor
    taken: TrainerProgress

    @property
    def num_tokens(self) -> int:
        return max(self.taken.tokens)


def in_event_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Lets pytest run an async test."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        asyncio.run(test(*args, **kwargs))

    return run


def in_thread[T](function: Callable[..., T], *args: Any) -> asyncio.Task[T]:
    return asyncio.create_task(asyncio.to_thread(function, *args))


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


async def run_ready_tasks() -> None:
    for _ in range(TURNS_UNTIL_IDLE):
        await asyncio.sleep(0)


def layout_of(model: nn.Module, folder: Path, **options: Any) -> Layout:
    """Creates a run of this model, and returns its layout."""
    Swarm.create(folder, model, **options)
    run_dir = RunDir(folder)
    manifest = run_dir.manifest()
    layout = run_dir.layout(manifest)
    parts = map(run_dir.read_initial_blob, manifest.files.get(FROZEN_WEIGHTS_FILE, ()))
    _frozen_files[layout.unshared] = folder / FROZEN_WEIGHTS_FILE
    _frozen_files[layout.unshared].write_bytes(b"".join(parts))
    return layout


async def connect(loop: InProcessSwarm) -> TrainerProxy:
    """Returns the proxy of the next sidecar that the loop starts."""
    descriptors = await asyncio.to_thread(loop.launches.get, timeout=DEADLINE_S)
    return await TrainerProxy.connect(descriptors, on_gone=lambda _reason: None)


async def start_training(
    proxy: TrainerProxy, layout: Layout, weights: Mapping[FragmentId, Tensor] | None = None
) -> None:
    """Lets the loop train all fragments, from these weights or else from those that it has.

    If the layout is from `layout_of`, the folder of the run serves as the peer's state directory.
    """

    async def fetch_frozen() -> Path:
        return _frozen_files[layout.unshared]

    frozen_file = _frozen_files.get(layout.unshared)
    check_model(proxy.model_description, layout)
    proxy.start(layout, seed=1, state_dir="" if frozen_file is None else str(frozen_file.parent))
    await proxy.provide_frozen(fetch_frozen)
    await proxy.set_trained(frozenset(fragment.id for fragment in layout.fragments))
    for fragment, values_N in (weights or {}).items():
        proxy.memory.put("load", fragment, values_N)
    await proxy.start_training()
    proxy.send_metrics({"peers": 1})


@asynccontextmanager
async def joined(loop: InProcessSwarm, layout: Layout) -> AsyncIterator[TrainerProxy]:
    """Yields the proxy of a loop whose `join` has returned."""
    joining = in_thread(loop.join)
    proxy = await connect(loop)
    starting = asyncio.create_task(start_training(proxy, layout))
    try:
        await asyncio.gather(starting, joining)  # either side may reject the other
        yield proxy
    finally:
        starting.cancel()
        await proxy.close()
        await asyncio.gather(joining, return_exceptions=True)
        loop.leave()


async def snapshot_of(proxy: TrainerProxy, fragment: FragmentId) -> Snapshot:
    async def copy() -> Snapshot:
        return Snapshot(proxy.memory.live(fragment).clone(), proxy.get_progress(fragment))

    return await proxy.read([fragment], copy)


async def step_until[T](step: Callable[[], object], request: Awaitable[T]) -> T:
    """Makes steps until the request is complete, and returns its result."""
    task = asyncio.ensure_future(request)
    while not task.done():
        await asyncio.to_thread(step)
    return task.result()


def idle_step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Makes a step whose gradient is zero, unless a weight is not finite."""
    total = sum(parameter.float().sum() for parameter in model.parameters())
    (0.0 * total).backward()
    optimizer.step()
    optimizer.zero_grad()


@dataclass
class Pair:
    """A loop that has joined, its proxy, and what tests often do with the two."""

    loop: InProcessSwarm
    proxy: TrainerProxy
    layout: Layout
    step: Callable[[], object]

    def put(self, transfer: Transfer, values_N: Tensor, fragment: FragmentId = DENSE) -> None:
        self.proxy.memory.put(transfer, fragment, values_N)
        self.proxy.send_pending()

    async def step_until[T](self, request: Awaitable[T]) -> T:
        return await step_until(self.step, request)

    async def make_slow_step(self) -> None:
        """Makes a step that serves only earlier requests, and lets the proxy handle the answers."""
        await run_ready_tasks()
        num_steps = self.proxy.totals.num_steps
        self.step()  # blocks the event loop
        await wait_until(lambda: self.proxy.totals.num_steps > num_steps)
        await run_ready_tasks()

    async def snapshot(self, fragment: FragmentId = DENSE) -> Snapshot:
        return await self.step_until(snapshot_of(self.proxy, fragment))

    async def settle(self) -> None:
        await self.step_until(self.proxy.wait_until_applied())

    async def end_run(self, last_weight: float, reason: str = "the run is over") -> None:
        await self.proxy.stop({DENSE: torch.tensor([last_weight])}, {"reason": reason})

    async def show(self, weight: float) -> None:
        """Lets a model of one weight evaluate this value."""

        async def fill(fragments: Collection[FragmentId]) -> tuple[int, str]:
            assert list(fragments) == [DENSE]
            self.proxy.memory.fill(DENSE, torch.tensor([weight]))
            return EVALUATED_ROUND, fake_digest(str(weight))

        await self.proxy.serve_evaluation(fill)


@asynccontextmanager
async def paired(
    model: nn.Module,
    layout: Layout,
    optimizer: torch.optim.Optimizer | None = None,
    total_steps: int | None = None,
    **options: Any,
) -> AsyncIterator[Pair]:
    """Joins with a model whose steps are `idle_step`. The default optimizer is SGD."""
    optimizer = optimizer or torch.optim.SGD(model.parameters(), lr=0.1)
    loop = InProcessSwarm("", model, optimizer, total_steps=total_steps, **options)
    async with joined(loop, layout) as proxy:
        yield Pair(loop, proxy, layout, step=functools.partial(idle_step, model, optimizer))


def one_weight(dtype: torch.dtype = torch.float32) -> nn.Linear:
    """Returns a model whose only weight is 1."""
    model = nn.Linear(1, 1, bias=False, dtype=dtype)
    nn.init.ones_(model.weight)
    return model
