"""The trainer as its sidecar sees it. `ipc.messages` describes their conversation.

Shapes: N elements of a fragment.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from torch import Tensor

from decentra.deltas.fragments.layout import Layout
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.errors import TrainingError
from decentra.ids import Digest, FragmentId, experts_of, module_of_fragment
from decentra.ipc import messages
from decentra.ipc.memory_policy import describe_holding, must_hold_steps
from decentra.ipc.messages import Pace
from decentra.ipc.model_check import check_model
from decentra.ipc.shared_memory import SharedMemory
from decentra.ipc.trainer_channel import TrainerChannel
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.messages import NO_DIGEST
from decentra.protocol.shards import ShardGrant, ShardReport

T = TypeVar("T")

RATE_WINDOW_S = 2.0
MAX_LINE_BYTES = 64 << 20
MAX_IN_FLIGHT_ELEMENTS = 1 << 25  # see `wait_for_room`


@dataclass(frozen=True)
class TrainerTotals:
    """A trainer's counters since it began.

    Attributes:
        num_steps: Optimizer steps.
        num_tokens: Tokens, or examples, of these steps.
        tokens_per_s: Its recent throughput.
        loss: Its newest training loss, if that is finite.
        expert_tokens: The tokens of each expert that it trains.
        held_out_losses: The held-out losses of the run's weights: the newest and the first.
        held_out_round: The round of the weights that were evaluated last.
        held_out_weights: Their digest.
        stats: Further figures for people.
        total_steps: See `StepReport`.
        has_own_end: See `StepReport`.
        num_overflow_reports: The number of `StepsOverflow` messages.
    """

    num_steps: int = 0
    num_tokens: int = 0
    tokens_per_s: float = 0.0
    loss: float | None = None
    expert_tokens: Mapping[int, int] = field(default_factory=dict)
    held_out_losses: tuple[float | None, float | None] = (None, None)
    held_out_round: int = 0
    held_out_weights: Digest = NO_DIGEST
    stats: TrainingStats = field(default_factory=TrainingStats)
    total_steps: int | None = None
    has_own_end: bool = False
    num_overflow_reports: int = 0

    @property
    def news(self) -> object:
        """The values whose changes the host should hear of at once."""
        evaluation = (self.held_out_weights, self.held_out_losses, self.stats.initial_general_loss)
        return evaluation, self.stats.prompt_format


@dataclass(frozen=True)
class TrainerProgress:
    """The training behind one fragment's live weights.

    Attributes:
        num_steps: Optimizer steps.
        tokens: One total for each expert of the fragment, or a single one if it has no experts.
    """

    num_steps: int
    tokens: tuple[int, ...]


class _Throughput:
    """Measures tokens per second, over windows of at least `RATE_WINDOW_S`."""

    def __init__(self) -> None:
        self.tokens_per_s = 0.0
        self.begin_window(0)

    def begin_window(self, num_tokens: int) -> None:
        self._began_at = time.monotonic()
        self._first_tokens = num_tokens

    def update(self, num_tokens: int) -> None:
        elapsed_s = time.monotonic() - self._began_at
        if elapsed_s > RATE_WINDOW_S:
            self.tokens_per_s = (num_tokens - self._first_tokens) / elapsed_s
            self.begin_window(num_tokens)


class TrainerProxy:
    """Lets the peer read and change the weights of a trainer in another process.

    Make one with `connect`, and call `start` once the run's layout is known.

    Attributes:
        layout: The run's layout, from `start` on.
        memory: The vectors through which weights travel, from `start` on.
        totals: The trainer's newest report.
        max_held_experts: See `StepReport`.
        trained: The fragments that this peer trains.
        has_news: Set when `totals` has a new evaluation or format. The peer clears it.
        evaluation_wanted: Set when the trainer waits for `serve_evaluation`. The peer clears it.
        is_paused: True until `start_training`.
        shard_report: See `StepReport.shards`.
        is_finished: The trainer makes no further step.
        waits_for_others: The trainer wants to stay until all peers are done.
        holds_steps: The trainer stands still during exchanges, as `memory_policy` explains. That
            of a large model does so until it has measured its memory.
        on_memory_notice: Gets a sentence for the user when memory becomes short, or suffices again.
    """

    layout: Layout
    memory: SharedMemory

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        memory_fd: int,
        hello: messages.TrainerHello,
        on_gone: Callable[[str], None],
    ) -> None:
        self.totals = TrainerTotals(
            hello.report.num_steps, hello.report.num_tokens, has_own_end=hello.report.has_own_end
        )
        self.max_held_experts = hello.report.max_held_experts
        self.trained: frozenset[FragmentId] = frozenset()
        self._on_steps: Callable[[], None] = lambda: None
        self.evaluation_wanted = asyncio.Event()
        self.has_news = asyncio.Event()
        self.is_paused = True
        self.shard_report: ShardReport | None = None
        self._sent_plans: tuple[bytes, ...] | None = None
        self.is_finished = False
        self.waits_for_others = True
        self.holds_steps = False
        self.on_memory_notice: Callable[[str], None] = lambda _notice: None

        self._has_announced_holding = False
        self._spare_bytes = 0.0
        self._memory_reported = asyncio.Event()
        self._has_final_weights = False
        self._needs_frozen: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._channel = TrainerChannel(reader, writer, self._dispatch, on_gone)
        self._memory_fd = memory_fd
        self._hello = hello
        self._start_message = messages.StartTraining(seed=0)
        self._sent_limit: messages.StepLimit | None = messages.StepLimit(None)
        self._num_unanswered_forgets = 0
        self._pace = Pace()
        self._routed_tokens = hello.report.expert_tokens
        self._throughput = _Throughput()
        # The optimizer changes these. A tensor with rows of own experts may also have foreign rows.
        self._changing: list[FragmentId] = []
        self._reserve_lock = asyncio.Lock()
        self._exchange_lock = asyncio.Lock()
        self._pending_requests: set[asyncio.Task[None]] = set()

    # Life cycle.

    @classmethod
    async def connect(
        cls, inherited: Sequence[int], on_gone: Callable[[str], None]
    ) -> TrainerProxy:
        """Waits for the trainer's hello, and returns its proxy.

        The trainer may download and load its model for hours. If it ends, the socket closes.

        Args:
            inherited: The descriptors of the socket and of the shared memory.
            on_gone: Gets the reason, once, when the trainer has left or died.

        Raises:
            TrainingError: The trainer ended first.
        """
        socket_fd, memory_fd = inherited
        reader, writer = await asyncio.open_unix_connection(
            sock=socket.socket(fileno=socket_fd), limit=MAX_LINE_BYTES
        )
        line = await reader.readline()
        if not line:
            raise TrainingError("the training loop ended before it described its model")
        hello = messages.decode_trainer_message(line)
        assert isinstance(hello, messages.TrainerHello)
        return cls(reader, writer, memory_fd=memory_fd, hello=hello, on_gone=on_gone)

    def start(self, layout: Layout, seed: int, state_dir: str = "") -> None:
        """Maps the shared memory, and sends the trainer its layout.

        Args:
            layout: The run's layout.
            seed: See `Swarm.seed`.
            state_dir: This peer's state directory.

        Raises:
            ManifestMismatch: The trainer's model is not the run's.
            ConfigError: It has another adapter or configuration.
        """
        check_model(self._hello.model, layout)
        self._start_message = messages.StartTraining(seed, state_dir)
        self.layout = layout
        self.memory = SharedMemory(self._memory_fd, layout)
        self.holds_steps = layout.is_large
        self._choose_kept_vectors()
        self._channel.send(messages.RunLayout(layout.fragments, layout.unshared, layout.meaning))

    async def provide_frozen(self, fetch: Callable[[], Awaitable[Path]]) -> None:
        """Waits until the trainer has compared its frozen tensors with those that the run stores.

        Args:
            fetch: Downloads the run's file of them. It is called only if some differ.
        """
        if await self._needs_frozen:
            self._channel.send(messages.FrozenFetched(str(await fetch())))

    async def start_training(self) -> None:
        """Lets the trainer start, once it has applied all that was put."""
        await self.wait_until_applied()
        self.is_paused = False
        self._throughput.begin_window(self.totals.num_tokens)
        self._channel.send(self._start_message)

    async def stop(
        self, last: Mapping[FragmentId, Tensor] | None, result: Mapping[str, Any]
    ) -> None:
        """Ends the conversation.

        Args:
            last: The run's last weights, fp32 [N] each, if this peer has them.
            result: For `Swarm.result`. It must have a "reason".
        """
        self._channel.on_gone = lambda _reason: None  # the trainer is expected to leave now
        if last is not None:
            await self._send_final_weights(last)
        self._channel.send(messages.SidecarEnded(result["reason"], result=dict(result)))

    async def _send_final_weights(self, weights: Mapping[FragmentId, Tensor]) -> None:
        # In a large model, the fragments that the optimizer leaves alone are up to date already.
        fragments = tuple(self._changing if self.layout.is_large else weights)
        # While vectors are reserved, all that is put would need a second copy.
        async with self._reserve_lock:
            self._has_final_weights = True
            self.memory.keep_only(fragments)  # the trainer may load them again
            self._channel.send(messages.FinalWeights(fragments))
            for fragment in fragments:
                await asyncio.to_thread(self.memory.put, "load", fragment, weights[fragment])
            await self.wait_until_applied()

    @property
    def has_crashed(self) -> bool:
        """Whether the trainer went away without a last exchange: it was killed, or it raised."""
        return self._channel.is_gone and not self.is_finished

    async def close(self) -> None:
        """Closes the socket."""
        await self._channel.close()

    # The trainer's reports.

    def watch_steps(self, callback: Callable[[], None]) -> None:
        """Calls `callback` whenever the trainer reports new steps or has finished."""
        self._on_steps = callback

    def progress_of(self, fragment: FragmentId) -> TrainerProgress:
        """Returns the training behind a fragment, as of the newest report."""
        experts = experts_of(module_of_fragment(fragment))
        if experts and self._routed_tokens:
            tokens = tuple(self._routed_tokens.get(expert, 0) for expert in experts)
        else:
            tokens = (self.totals.num_tokens,) * max(1, len(experts))
        return TrainerProgress(self.totals.num_steps, tokens)

    def _dispatch(self, message: messages.TrainerMessage) -> None:
        match message:
            case messages.StepReport():
                self._record(message)
            case messages.RequestServed():
                self._record(message.report)
            case messages.FrozenCompared() if not self._needs_frozen.done():
                self._needs_frozen.set_result(message.needs_file)
            case messages.SpareMemory():
                self._adapt_to_memory(message.num_bytes)
            case messages.EvaluationWanted():
                self.evaluation_wanted.set()
            case messages.StepsOverflow():
                self._sent_limit = None  # The trainer has set its own limit.
                num_reports = self.totals.num_overflow_reports + 1
                self.totals = replace(self.totals, num_overflow_reports=num_reports)
                self._on_steps()
            case messages.LossesForgotten():
                self._num_unanswered_forgets -= 1
            case messages.TrainerFinished():
                self.is_finished = True
                self.waits_for_others = message.waits_for_others
                self._on_steps()
        if self._num_unanswered_forgets:
            self._clear_losses()

    def _record(self, report: messages.StepReport) -> None:
        self.shard_report = report.shards
        has_new_total = report.total_steps != self.totals.total_steps
        measured = (_if_finite(report.held_out_loss), _if_finite(report.initial_held_out_loss))
        old_news = self.totals.news
        self.totals = replace(
            self.totals,
            held_out_losses=measured,
            held_out_round=report.held_out_round,
            held_out_weights=report.held_out_weights,
            stats=report.stats,
            total_steps=report.total_steps,
        )
        if self.totals.news != old_news:
            self.has_news.set()
        if has_new_total:
            self._on_steps()
        if report.num_steps == self.totals.num_steps:
            return
        self._throughput.update(report.num_tokens)
        self._routed_tokens = report.expert_tokens
        self.totals = replace(
            self.totals,
            num_steps=report.num_steps,
            num_tokens=report.num_tokens,
            tokens_per_s=self._throughput.tokens_per_s,
            loss=_if_finite(report.loss),
            expert_tokens=self._tokens_of_trained_experts(report),
        )
        self._on_steps()

    def _tokens_of_trained_experts(self, report: messages.StepReport) -> dict[int, int]:
        experts: list[int] = []
        for fragment in self.trained:
            experts += experts_of(module_of_fragment(fragment))
        experts.sort()
        if not report.expert_tokens:
            return dict.fromkeys(experts, report.num_tokens)
        return {expert: report.expert_tokens.get(expert, 0) for expert in experts}

    # Memory.

    async def next_spare_bytes(self) -> float:
        """Waits for a large model's next `SpareMemory`, and returns what an exchange leaves of it.

        That is infinite for a trainer on an accelerator, whose steps take no main memory.
        """
        self._memory_reported.clear()
        await self._memory_reported.wait()
        return self._spare_bytes

    def _adapt_to_memory(self, spare_bytes: int | None) -> None:
        if not self.layout.is_large:
            return
        vector_bytes = FLOAT_BYTES * sum(self.layout[id_].num_elements for id_ in self._changing)
        # Even kept vectors are subtracted, because they take no memory before their first use.
        self._spare_bytes = math.inf if spare_bytes is None else spare_bytes - vector_bytes
        self._memory_reported.set()
        was_holding = self.holds_steps
        self.holds_steps = must_hold_steps(spare_bytes, vector_bytes, is_holding=was_holding)
        self._choose_kept_vectors()
        if self.holds_steps == self._has_announced_holding:
            return
        self._has_announced_holding = self.holds_steps
        if not self.holds_steps:
            self.on_memory_notice("there is enough memory now, so training goes on in exchanges")
            return
        assert spare_bytes is not None
        freed_bytes = 0 if was_holding else vector_bytes
        self.on_memory_notice(describe_holding(spare_bytes + freed_bytes, vector_bytes))

    def _choose_kept_vectors(self) -> None:
        """A large model keeps at most those of its trained fragments, as its forecast says."""
        if self.layout.is_large and not self._has_final_weights:
            self.memory.keep_only(() if self.holds_steps else self._changing)

    async def wait_for_room(self) -> None:
        """Waits for the trainer if `MAX_IN_FLIGHT_ELEMENTS` are outside the kept vectors."""
        if self.memory.num_extra_elements >= MAX_IN_FLIGHT_ELEMENTS:
            await self.wait_until_applied()

    def packed_bits_of(self, fragment: FragmentId) -> dict[str, int]:
        """Returns the bits of each matrix of a fragment that the trainer wants to get packed."""
        bits = self._hello.packed_bits
        if not bits or fragment in self._changing:
            return {}
        names = [slot.name for slot in self.layout[fragment].slots]
        return {name: bits[name] for name in names if name in bits}

    # Instructions for the trainer.

    def set_step_limit(self, limit: int | None) -> None:
        """Makes the trainer wait once it has made `limit` steps in all. None lifts the limit."""
        message = messages.StepLimit(limit)
        if message != self._sent_limit:
            self._sent_limit = message
            self._channel.send(message)

    def forget_losses(self) -> None:
        """Makes the trainer drop its losses, because their weights were discarded."""
        self._num_unanswered_forgets += 1
        self._channel.send(messages.ForgetLosses())
        self._clear_losses()

    def _clear_losses(self) -> None:
        _, initial_loss = self.totals.held_out_losses
        self.totals = replace(
            self.totals,
            loss=None,
            held_out_losses=(None, initial_loss),
            held_out_round=0,
            held_out_weights=NO_DIGEST,
            stats=self.totals.stats.without_losses(),
        )

    def set_pace(self, pace: Pace) -> None:
        """Tells the trainer the run's progress, and where it is in its epochs."""
        if pace != self._pace:
            self._pace = pace
            self._channel.send(pace)

    def send_metrics(self, metrics: Mapping[str, float]) -> None:
        """Sends metrics, unless they would pile up behind a trainer that does not read."""
        if not self._channel.is_congested:
            self._channel.send(messages.RunMetrics(dict(metrics)))

    def set_stages(self, plans: tuple[bytes, ...]) -> None:
        """Tells a trainer that has started the plans of the later stages, unless it has them."""
        if plans != self._sent_plans and not self.is_paused:
            self._sent_plans = plans
            self._channel.send(messages.RunStages(plans))

    def send_grant(self, grant: ShardGrant) -> None:
        """Passes the service's grant on. The service repeats it until the trainer has it."""
        if not self._channel.is_congested:
            self._channel.send(grant)

    async def set_trained(self, trained: frozenset[FragmentId]) -> None:
        """Makes the trainer train these fragments. A new one is trained from its next load on."""
        self.trained = trained
        own_names: set[str] = set()
        foreign_fragments = []
        for fragment in self.layout.fragments:
            if fragment.id in trained:
                own_names.update(slot.name for slot in fragment.slots)
            else:
                foreign_fragments.append(fragment.id)

        self._changing = []
        for fragment in self.layout.fragments:
            if any(slot.name in own_names for slot in fragment.slots):
                self._changing.append(fragment.id)
        self._choose_kept_vectors()

        foreign_names = tuple(name for name in self.layout.shapes if name not in own_names)
        self._channel.send(messages.ForeignTensors(foreign_names, tuple(foreign_fragments)))

    # Weights.

    async def read(self, fragments: Collection[FragmentId], use: Callable[[], Awaitable[T]]) -> T:
        """Takes a snapshot of the live weights between two steps.

        Args:
            fragments: The fragments to copy.
            use: Runs while `memory.live` has the snapshot.

        Returns:
            The result of `use`.

        Raises:
            TrainingError: The trainer is gone.
        """
        reading = asyncio.create_task(self._read(frozenset(fragments), use))
        # The vectors are the trainer's until it answers, so the task outlives a cancelled caller.
        reading.add_done_callback(_ignore_outcome)
        return await asyncio.shield(reading)

    async def _read(self, fragments: frozenset[FragmentId], use: Callable[[], Awaitable[T]]) -> T:
        async with self._reserve_lock, self.exchanging(), self._reserved(fragments):
            await self._channel.request_transfers(dict.fromkeys(fragments, "snapshot"))
            return await use()

    async def serve_evaluation(
        self, fill: Callable[[Collection[FragmentId]], Awaitable[tuple[int, Digest]]]
    ) -> None:
        """Lets the trainer evaluate the run's weights, and returns when it has its own again.

        Args:
            fill: Copies the run's weights of the given fragments with `memory.fill`, and returns
                their round and their digest.

        Raises:
            TrainingError: The trainer is gone.
        """
        fragments = self._changing  # the others hold the run's weights all the time
        async with self._reserve_lock, self._reserved(fragments):
            await self._wait_for_answers()  # until then, the vectors may hold changes
            num_rounds, weights = await fill(fragments)
            await self._channel.request_evaluation(fragments, num_rounds, weights)

    @asynccontextmanager
    async def _reserved(self, fragments: Collection[FragmentId]) -> AsyncIterator[None]:
        """Reserves vectors for a block, whose requests then follow all values that were put before.

        It does not wait for later ones: a slow trainer gets new updates during each of its steps.
        """
        await self._wait_for_answers()  # each answer sends the values that were deferred until then
        self.memory.reserve(fragments)
        self.send_pending()
        try:
            yield
        finally:
            self.memory.take_back(fragments)
            self.send_pending()

    @asynccontextmanager
    async def exchanging(self, arriving: Collection[FragmentId] = ()) -> AsyncIterator[None]:
        """Surrounds a snapshot with its encoding, or the applying of updates.

        The trainer stays between two steps meanwhile if `holds_steps`, or if more values arrive
        than may be in flight. Otherwise it would take in only so many of them with each step.

        Args:
            arriving: The fragments whose updates the block applies.
        """
        if not self.layout.is_large or self.is_paused:
            yield
            return
        # One at a time: what is put while the vectors are lent would need a second copy.
        async with self._exchange_lock:
            if not self.holds_steps and self._has_room_for(arriving):
                yield
                return
            self._channel.send(messages.HoldSteps())
            try:
                with suppress(TrainingError):  # `on_gone` reports it
                    await self._channel.request_transfers({})  # answered at the end of the step
                yield
                await self.wait_until_applied()
            finally:
                self._channel.send(messages.ReleaseSteps())

    def _has_room_for(self, arriving: Collection[FragmentId]) -> bool:
        foreign = set(arriving).difference(self._changing)
        num_elements = sum(self.layout[fragment].num_elements for fragment in foreign)
        return (
            self.memory.num_extra_elements + num_elements <= MAX_IN_FLIGHT_ELEMENTS or not foreign
        )

    def send_pending(self) -> None:
        """Asks the trainer to apply all that was put into `memory`.

        It does not wait, so rounds go on while the trainer evaluates.
        """
        transfers = self.memory.lend()
        if not transfers:
            return
        answer = self._channel.request_transfers(transfers)
        task = asyncio.create_task(self._take_back_after(transfers.keys(), answer))
        self._pending_requests.add(task)
        task.add_done_callback(self._pending_requests.discard)

    async def wait_until_applied(self) -> None:
        """Waits until the trainer has applied all that was put, or is gone."""
        self.send_pending()
        while self._pending_requests:
            await asyncio.wait(self._pending_requests)

    async def _wait_for_answers(self) -> None:
        """Sends what is pending, and waits for the requests that are open then."""
        self.send_pending()
        if self._pending_requests:
            await asyncio.wait(self._pending_requests)

    async def settle(self) -> None:
        """Waits until the trainer is between two steps, with all that was put and exact totals.

        Raises:
            TrainingError: The trainer is gone.
        """
        async with self._reserve_lock:  # an evaluation keeps back what is put meanwhile
            await self.wait_until_applied()
            await self._channel.request_transfers({})

    async def _take_back_after(
        self, fragments: Collection[FragmentId], answer: Awaitable[object]
    ) -> None:
        with suppress(TrainingError):  # `on_gone` reports it
            await answer
        self.memory.take_back(fragments)
        self.send_pending()


def _if_finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


def _ignore_outcome(task: asyncio.Task[Any]) -> None:
    """Keeps asyncio from logging the exception of a task whose caller was cancelled."""
    if not task.cancelled():
        task.exception()
