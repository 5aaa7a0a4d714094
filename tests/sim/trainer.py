"""A simulated trainer. Shapes: N elements of a fragment."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decentra.deltas.fragments.layout import Layout
from decentra.ids import FragmentId, get_experts
from decentra.ipc.messages import TrainerSchedule
from decentra.ipc.trainer_proxy import TrainerProgress, TrainerTotals
from decentra.peer.tasks import Signal

TOKENS_PER_STEP = 8
REPLY_S = 0.001
NOISE_DIVISOR = 4096  # a step adds random int8 values divided by this


@dataclass
class Ledger:
    """What one process has trained in one fragment.

    Attributes:
        total_N: The sum of all its steps, fp64.
        totals_at_reads: That sum each time the peer read the live weights.
        total_at_load_N: That sum when the live weights were last replaced.
        was_given_up: The fragment moved to another peer, and its unsent progress was dropped.
    """

    total_N: Tensor
    totals_at_reads: list[Tensor] = field(default_factory=list)
    total_at_load_N: Tensor | float = 0.0
    was_given_up: bool = False


class SimTrainer:
    """Stands in for `TrainerProxy` and its shared memory. Each step adds noise to the weights.

    Args:
        layout: The model's fragments.
        rng: Draws the noise.
        step_s: The duration of a step.
        max_steps: It finishes after this many steps. None means never.
        wait_until_awake: Returns once the machine is not suspended.

    Attributes:
        values: The live weights of each fragment.
        ledgers: What was trained in each fragment.
        keeps_ledgers: Otherwise they stay empty, which saves time and memory with large models.
        step_s: The duration of its further steps.
        drift: Each step also adds this to every weight.
        drift_by_fragment: Replaces `drift` in some fragments.
        num_overflow_reports: See `TrainerTotals`.
        expert_tokens_per_step: Less than `TOKENS_PER_STEP` if a router splits the tokens.
    """

    def __init__(
        self,
        layout: Layout,
        rng: random.Random,
        *,
        step_s: float,
        max_steps: int | None,
        wait_until_awake: Callable[[], Awaitable[None]],
    ) -> None:
        self.values = {f.id: torch.zeros(f.num_elements) for f in layout.fragments}
        self.ledgers = {f: Ledger(values_N.double()) for f, values_N in self.values.items()}
        self.keeps_ledgers = True
        self.drift = 0.0
        self.drift_by_fragment: dict[FragmentId, float] = {}
        self.num_overflow_reports = 0
        self.expert_tokens_per_step = TOKENS_PER_STEP
        self.num_steps = 0
        self.schedule = TrainerSchedule()

        self.trained = frozenset[FragmentId]()
        self.is_paused = True
        self.is_finished = False
        self.waits_for_others = True
        self.shard_report = None

        self._layout = layout
        self._rng = rng
        self.step_s = step_s
        self._max_steps = max_steps
        self._wait_until_awake = wait_until_awake
        self._on_steps: Callable[[], None] = lambda: None
        self._step_limit: int | None = None
        self._step_ended = Signal()
        self._snapshot: dict[FragmentId, Tensor] = {}  # while the peer reads it
        self._awaiting_load = set[FragmentId]()  # adopted, and trained from their next load on

    async def run(self) -> None:
        """Trains until `max_steps`."""
        while self._max_steps is None or self.num_steps < self._max_steps:
            await asyncio.sleep(self.step_s)
            await self._wait_until_awake()
            if self._may_step:
                self._step()
            self._step_ended.set()
        self.is_finished = True
        self._on_steps()

    @property
    def _may_step(self) -> bool:
        is_at_limit = self._step_limit is not None and self.num_steps >= self._step_limit
        return not (self.is_paused or self.is_finished or is_at_limit)

    def finish(self) -> None:
        """Makes the current step the last one."""
        self._max_steps = self.num_steps

    def _step(self) -> None:
        for fragment in sorted(self.trained - self._awaiting_load):
            noise = bytearray(self._rng.randbytes(self.values[fragment].numel()))
            drift = self.drift_by_fragment.get(fragment, self.drift)
            step_N = torch.frombuffer(noise, dtype=torch.int8) / NOISE_DIVISOR + drift
            self.values[fragment] = self.values[fragment] + step_N
            if self.keeps_ledgers:
                self.ledgers[fragment].total_N += step_N
        self.num_steps += 1
        self._on_steps()

    # ------------------------------------------------------------ as `TrainerProxy`

    @property
    def totals(self) -> TrainerTotals:
        return TrainerTotals(
            num_steps=self.num_steps,
            num_tokens=TOKENS_PER_STEP * self.num_steps,
            loss=1.0,
            num_overflow_reports=self.num_overflow_reports,
            tokens_per_s=TOKENS_PER_STEP / self.step_s if self.num_steps else 0.0,
        )

    @property
    def memory(self) -> SimTrainer:
        return self

    def set_step_callback(self, callback: Callable[[], None]) -> None:
        self._on_steps = callback

    def get_progress(self, fragment: FragmentId) -> TrainerProgress:
        is_expert = bool(get_experts(self._layout[fragment].module))
        tokens_per_step = self.expert_tokens_per_step if is_expert else TOKENS_PER_STEP
        return TrainerProgress(self.num_steps, (tokens_per_step * self.num_steps,))

    async def set_trained(self, trained: frozenset[FragmentId]) -> None:
        self._awaiting_load |= trained - self.trained
        for fragment in self.trained - trained:
            self.ledgers[fragment].was_given_up = True
        self.trained = trained

    async def read[T](
        self, fragments: Collection[FragmentId], use: Callable[[], Awaitable[T]]
    ) -> T:
        await self.settle()
        for fragment in fragments if self.keeps_ledgers else ():
            ledger = self.ledgers[fragment]
            ledger.totals_at_reads.append(ledger.total_N.clone())
        self._snapshot = {fragment: self.values[fragment].clone() for fragment in fragments}
        try:
            return await use()
        finally:
            self._snapshot = {}

    async def settle(self) -> None:
        """Waits for the end of the running step, where a real trainer serves requests."""
        if self._may_step:
            await self._step_ended.next().wait()
        await asyncio.sleep(REPLY_S)

    def exchanging(self, _arriving: object = ()) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    async def wait_for_capacity(self) -> None:
        pass

    def get_packed_bits(self, _fragment: FragmentId) -> dict[str, int]:
        return {}

    def send_pending(self) -> None:
        pass

    async def start_training(self) -> None:
        self.is_paused = False

    async def wait_until_applied(self) -> None:
        pass

    def forget_losses(self) -> None:
        pass

    def set_schedule(self, schedule: TrainerSchedule) -> None:
        self.schedule = schedule

    def set_step_limit(self, limit: int | None) -> None:
        self._step_limit = limit

    # ------------------------------------------------------------ as `SharedMemory`

    def live(self, fragment: FragmentId) -> Tensor:
        return self._snapshot[fragment]

    def shift_snapshot(self, fragment: FragmentId, values_N: Tensor) -> None:
        self.put("shift", fragment, values_N)

    def put(self, operation: str, fragment: FragmentId, values_N: Tensor) -> None:
        is_load = operation == "load"
        if is_load:
            self._awaiting_load.discard(fragment)
            ledger = self.ledgers[fragment]
            ledger.total_at_load_N = ledger.total_N.clone()
        for weights in (self.values, self._snapshot):
            if fragment in weights:
                weights[fragment] = values_N.clone() if is_load else weights[fragment] + values_N
