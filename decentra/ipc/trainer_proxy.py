"""A remote proxy through which a peer's networking process controls its training process.

The networking process (the sidecar) cannot access the model of the training process (the trainer).
It sends requests over a socket, and the trainer serves them between optimizer steps. `ipc.messages`
describes the protocol.

Weights pass through shared memory, which has one fp32 staging buffer for each fragment. To
synchronise, the sidecar either reads a snapshot of the trainer's local (live) weights to compute a
delta, or writes a global update for the trainer to apply. A write is pending until the trainer has
applied it.

Shapes: N is the number of elements in a fragment.
"""

import asyncio
import math
import socket
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from decentra.deltas.fragments.layout import Layout
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.errors import TrainingError
from decentra.ids import Digest, FragmentId, get_experts, get_fragment_module
from decentra.ipc import messages
from decentra.ipc.memory_policy import describe_pause, must_pause_training
from decentra.ipc.messages import TrainerSchedule
from decentra.ipc.shared_memory import SharedMemory
from decentra.ipc.trainer_channel import TrainerChannel
from decentra.protocol.evaluation import TrainingStats
from decentra.protocol.messages import NO_DIGEST
from decentra.protocol.shards import ShardGrant, ShardReport

RATE_WINDOW_S = 2.0
MAX_LINE_BYTES = 64 << 20
# Limits the temporary memory for values that the trainer has not applied yet.
MAX_IN_FLIGHT_ELEMENTS = 1 << 25


@dataclass(frozen=True)
class TrainerTotals:
    """A trainer's cumulative statistics.

    Attributes:
        num_steps: The number of optimizer steps.
        num_tokens: The number of tokens (or examples) processed in these steps.
        tokens_per_s: The trainer's recent throughput.
        loss: The latest training loss, or None if it is not finite.
        expert_tokens: The token count of each expert that this peer trains.
        held_out_losses: The latest and the initial held-out loss of the global weights.
        held_out_round: The round of the last evaluated global model.
        held_out_weights: The hash of that model's weights.
        stats: Additional statistics for display.
        total_steps: The trainer's total number of steps over all epochs, in a synchronous run.
        has_own_end: Whether the trainer will leave without waiting for the other peers.
        num_overflow_reports: How often the trainer has reported overflow at every loss scale.
        owes_evaluation: Whether the trainer has yet to evaluate the last weights.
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
    owes_evaluation: bool = False

    @property
    def urgent_values(self) -> object:
        """The values that should be reported to the host as soon as they change."""
        evaluation = (self.held_out_weights, self.held_out_losses, self.stats.initial_general_loss)
        return evaluation, self.stats.earlier_sets, self.stats.prompt_format, self.owes_evaluation


@dataclass(frozen=True)
class TrainerProgress:
    """The cumulative step and token counts of one fragment.

    Attributes:
        num_steps: The number of optimizer steps.
        tokens: The token count of each expert in the fragment, or a single count if it has none.
    """

    num_steps: int
    tokens: tuple[int, ...]


class _Throughput:
    """Measures tokens per second, over windows of at least `RATE_WINDOW_S`."""

    def __init__(self) -> None:
        self.tokens_per_s = 0.0
        self.begin_window(0)

    def begin_window(self, num_tokens: int) -> None:
        self._started_at = time.monotonic()
        self._first_tokens = num_tokens

    def update(self, num_tokens: int) -> None:
        elapsed_s = time.monotonic() - self._started_at
        if elapsed_s > RATE_WINDOW_S:
            self.tokens_per_s = (num_tokens - self._first_tokens) / elapsed_s
            self.begin_window(num_tokens)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Excludes the time in the `with` block from the measurement."""
        elapsed_s = time.monotonic() - self._started_at
        self._started_at = math.inf
        try:
            yield
        finally:
            self._started_at = time.monotonic() - elapsed_s


class TrainerProxy:
    """Lets the sidecar read and modify the weights in the trainer process.

    Create an instance with `connect`, and call `start` once the run's layout is known.

    Attributes:
        layout: The run's layout. Available after `start`.
        memory: The shared memory used to transfer weights. Available after `start`.
        totals: The trainer's newest report.
        max_held_experts: The maximum number of experts that fit in the trainer's memory, if known.
        trained: The fragments that this peer trains.
        has_changes: Set when `totals` has a new evaluation or prompt format. The caller clears it.
        evaluation_requested: Set when the trainer waits for `serve_evaluation`. The caller clears
            it.
        wants_initial_weights: Whether that request is for the run's initial weights.
        is_paused: True until `start_training`.
        shard_report: The trainer's position in the run's public dataset, if it reads one.
        is_finished: Whether the trainer has taken its last step.
        waits_for_others: Whether the trainer stays in the run until all peers are done.
        holds_steps: Whether training pauses during synchronisation (see `memory_policy`). For a
            large model, this is True until the trainer has measured its free memory.
        on_memory_notice: Called with a message for the user when memory becomes low or is
            sufficient again.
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
        self.evaluation_requested = asyncio.Event()
        self.wants_initial_weights = False
        self.has_changes = asyncio.Event()
        self.is_paused = True
        self.shard_report: ShardReport | None = None
        self._sent_plans: tuple[bytes, ...] | None = None
        self.is_finished = False
        self.waits_for_others = True
        self.holds_steps = False
        self.on_memory_notice: Callable[[str], None] = lambda _notice: None

        self._has_reported_pause = False
        self._spare_bytes = 0.0
        self._memory_reported = asyncio.Event()
        self._has_final_weights = False
        self._needs_frozen: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._channel = TrainerChannel(reader, writer, self._dispatch, on_gone)
        self._memory_fd = memory_fd
        self._hello = hello
        self._start_message = messages.StartTraining(seed=0)
        self._sent_limit: messages.StepLimit | None = messages.StepLimit(None)
        self._num_pending_loss_resets = 0
        self._schedule = TrainerSchedule()
        self._routed_tokens = hello.report.expert_tokens
        self._throughput = _Throughput()
        # The fragments that the optimizer modifies. This can include other peers' fragments,
        # because one tensor may hold rows of both this peer's experts and other peers' experts.
        self._changing_fragments: list[FragmentId] = []
        self._reserve_lock = asyncio.Lock()
        self._exchange_lock = asyncio.Lock()
        self._pending_requests: dict[asyncio.Task[None], Collection[FragmentId]] = {}

    # Lifecycle.

    @classmethod
    async def connect(
        cls, inherited: Sequence[int], on_gone: Callable[[str], None]
    ) -> TrainerProxy:
        """Waits for the trainer's hello, and returns its proxy.

        There is no timeout, because the trainer may spend hours downloading and loading its model.
        If the trainer exits, the socket closes.

        Args:
            inherited: The descriptors of the socket and of the shared memory.
            on_gone: Called once with the reason when the trainer has disconnected or died.

        Raises:
            TrainingError: The trainer exited before sending its hello.
        """
        socket_fd, memory_fd = inherited
        reader, writer = await asyncio.open_unix_connection(
            sock=socket.socket(fileno=socket_fd), limit=MAX_LINE_BYTES
        )
        line = await reader.readline()
        if not line:
            raise TrainingError("the training loop ended before it sent its model description")
        hello = messages.decode_trainer_message(line)
        assert isinstance(hello, messages.TrainerHello)
        return cls(reader, writer, memory_fd=memory_fd, hello=hello, on_gone=on_gone)

    @property
    def model_description(self) -> messages.ModelDescription:
        """The tensors of the trainer's model."""
        return self._hello.model

    def start(self, layout: Layout, seed: int, state_dir: str = "") -> None:
        """Maps the shared memory, and sends the trainer its layout.

        Args:
            layout: The run's layout. The caller must have checked that `model_description` fits it.
            seed: This peer's seed for shuffling data.
            state_dir: This peer's state directory.
        """
        self._start_message = messages.StartTraining(seed, state_dir)
        self.layout = layout
        self.memory = SharedMemory(self._memory_fd, layout)
        self.holds_steps = layout.is_large
        self._choose_resident_vectors()
        self._channel.send(
            messages.RunLayout(layout.fragments, layout.unshared, layout.model_settings)
        )

    async def provide_frozen(self, fetch: Callable[[], Awaitable[Path]]) -> None:
        """Sends the run's frozen tensors to the trainer if it reports that its own differ.

        Args:
            fetch: Downloads the run's file of frozen tensors. Only called if some tensors differ.
        """
        if await self._needs_frozen:
            self._channel.send(messages.FrozenFetched(str(await fetch())))

    async def start_training(self) -> None:
        """Starts training once the trainer has applied all pending weight changes."""
        await self.wait_until_applied()
        self.is_paused = False
        self._throughput.begin_window(self.totals.num_tokens)
        self._channel.send(self._start_message)

    async def stop(
        self, last: Mapping[FragmentId, Tensor] | None, result: Mapping[str, Any]
    ) -> None:
        """Sends the final weights, if any, and notifies the trainer that the sidecar is exiting.

        Args:
            last: The run's last weights, fp32 [N] each, if this peer has them.
            result: The value for `Swarm.result`. It must have a "reason" key.
        """
        self._channel.on_gone = lambda _reason: None  # the trainer is expected to leave now
        if last is not None:
            await self._send_final_weights(last)
        self._channel.send(messages.SidecarEnded(result["reason"], result=dict(result)))

    async def _send_final_weights(self, weights: Mapping[FragmentId, Tensor]) -> None:
        # In a large model, the fragments that the optimizer does not modify are already up to date.
        fragments = tuple(self._changing_fragments if self.layout.is_large else weights)
        # Wait for any snapshot or evaluation to finish. Values written during one would have to be
        # buffered, which takes extra memory.
        async with self._reserve_lock:
            self._has_final_weights = True
            self.memory.retain_only(fragments)  # the trainer may load them again
            self._channel.send(messages.FinalWeights(fragments))
            for fragment in fragments:
                await asyncio.to_thread(self.memory.put, "load", fragment, weights[fragment])
            await self.wait_until_applied()

    @property
    def has_crashed(self) -> bool:
        """Whether the trainer exited before finishing, because it was killed or raised an error."""
        return self._channel.is_gone and not self.is_finished

    async def close(self) -> None:
        """Closes the socket."""
        await self._channel.close()

    # The trainer's reports.

    def set_step_callback(self, callback: Callable[[], None]) -> None:
        """Calls `callback` whenever the trainer reports new steps or has finished."""
        self._on_steps = callback

    def get_progress(self, fragment: FragmentId) -> TrainerProgress:
        """Returns a fragment's step and token counts as of the latest report."""
        experts = get_experts(get_fragment_module(fragment))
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
                self.wants_initial_weights = message.is_initial
                self.evaluation_requested.set()
            case messages.StepsOverflow():
                self._sent_limit = None  # The trainer has set its own limit.
                num_reports = self.totals.num_overflow_reports + 1
                self.totals = replace(self.totals, num_overflow_reports=num_reports)
                self._on_steps()
            case messages.LossesForgotten():
                self._num_pending_loss_resets -= 1
            case messages.TrainerFinished():
                self.is_finished = True
                self.waits_for_others = message.waits_for_others
                self._on_steps()
        if self._num_pending_loss_resets:
            self._clear_losses()

    def _record(self, report: messages.StepReport) -> None:
        self.shard_report = report.shards
        has_new_total = report.total_steps != self.totals.total_steps
        has_evaluated_last = self.totals.owes_evaluation and not report.owes_evaluation
        held_out_losses = (
            _if_finite(report.held_out_loss),
            _if_finite(report.initial_held_out_loss),
        )
        old_values = self.totals.urgent_values
        self.totals = replace(
            self.totals,
            held_out_losses=held_out_losses,
            held_out_round=report.held_out_round,
            held_out_weights=report.held_out_weights,
            stats=report.stats,
            total_steps=report.total_steps,
            owes_evaluation=report.owes_evaluation,
        )
        if self.totals.urgent_values != old_values:
            self.has_changes.set()
        if has_new_total or has_evaluated_last:
            self._on_steps()
        if report.num_steps:  # A periodic report of the same step may have had older counts.
            self._routed_tokens = report.expert_tokens
            self.totals = replace(self.totals, expert_tokens=self._trained_expert_tokens(report))
        if report.num_steps == self.totals.num_steps:
            return
        self._throughput.update(report.num_tokens)
        self.totals = replace(
            self.totals,
            num_steps=report.num_steps,
            num_tokens=report.num_tokens,
            tokens_per_s=self._throughput.tokens_per_s,
            loss=_if_finite(report.loss),
        )
        self._on_steps()

    def _trained_expert_tokens(self, report: messages.StepReport) -> dict[int, int]:
        experts: list[int] = []
        for fragment in self.trained:
            experts += get_experts(get_fragment_module(fragment))
        experts.sort()
        if not report.expert_tokens:
            return dict.fromkeys(experts, report.num_tokens)
        return {expert: report.expert_tokens.get(expert, 0) for expert in experts}

    # Memory.

    async def next_spare_bytes(self) -> float:
        """Waits for a `SpareMemory` report, and returns the bytes free during synchronisation.

        Only used for large models. The result is infinite for a trainer on an accelerator, whose
        steps use no CPU memory.
        """
        self._memory_reported.clear()
        await self._memory_reported.wait()
        return self._spare_bytes

    def _adapt_to_memory(self, spare_bytes: int | None) -> None:
        if not self.layout.is_large:
            return
        vector_bytes = FLOAT_BYTES * sum(
            self.layout[id_].num_elements for id_ in self._changing_fragments
        )
        # Subtract the buffers even if they are already allocated. Their pages use no memory until
        # they are first written, so `spare_bytes` may not reflect them yet.
        self._spare_bytes = math.inf if spare_bytes is None else spare_bytes - vector_bytes
        self._memory_reported.set()
        was_holding = self.holds_steps
        self.holds_steps = must_pause_training(spare_bytes, vector_bytes, is_holding=was_holding)
        self._choose_resident_vectors()
        if self.holds_steps == self._has_reported_pause:
            return
        self._has_reported_pause = self.holds_steps
        if not self.holds_steps:
            self.on_memory_notice(
                "there is enough memory now, so training no longer pauses during synchronisation"
            )
            return
        assert spare_bytes is not None
        freed_bytes = 0 if was_holding else vector_bytes
        self.on_memory_notice(describe_pause(spare_bytes + freed_bytes, vector_bytes))

    def _choose_resident_vectors(self) -> None:
        """Selects the buffers that stay resident in memory.

        For a large model, at most the trained fragments stay resident, which matches the peer's
        memory estimate.
        """
        if self.layout.is_large and not self._has_final_weights:
            self.memory.retain_only(() if self.holds_steps else self._changing_fragments)

    async def wait_for_capacity(self) -> None:
        """Applies backpressure by waiting for the trainer if too many writes are pending.

        The limit is `MAX_IN_FLIGHT_ELEMENTS`. Writes to buffers that stay resident need no extra
        memory, and do not count.
        """
        if self.memory.num_extra_elements >= MAX_IN_FLIGHT_ELEMENTS:
            await self.wait_until_applied()

    def get_packed_bits(self, fragment: FragmentId) -> dict[str, int]:
        """Returns the bit widths of the fragment's matrices that should be sent quantized."""
        bits = self._hello.packed_bits
        if not bits or fragment in self._changing_fragments:
            return {}
        names = [slot.name for slot in self.layout[fragment].slots]
        return {name: bits[name] for name in names if name in bits}

    # Instructions for the trainer.

    def set_step_limit(self, limit: int | None) -> None:
        """Pauses the trainer once it has taken `limit` steps in total. None removes the limit."""
        message = messages.StepLimit(limit)
        if message != self._sent_limit:
            self._sent_limit = message
            self._channel.send(message)

    def forget_losses(self) -> None:
        """Makes the trainer reset its recorded losses, which a rollback has made obsolete."""
        self._num_pending_loss_resets += 1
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

    def set_schedule(self, schedule: TrainerSchedule) -> None:
        """Sends the run's progress and the trainer's position in its epochs, if they changed."""
        if schedule != self._schedule:
            self._schedule = schedule
            self._channel.send(schedule)

    def send_metrics(self, metrics: Mapping[str, float]) -> None:
        """Sends metrics, unless the socket is full because the trainer is not reading."""
        if not self._channel.is_congested:
            self._channel.send(messages.RunMetrics(dict(metrics)))

    def set_stages(self, plans: tuple[bytes, ...]) -> None:
        """Sends the settings of the run's later stages (training phases) if they have changed.

        Does nothing before training has started.
        """
        if plans != self._sent_plans and not self.is_paused:
            self._sent_plans = plans
            self._channel.send(messages.RunStages(plans))

    def send_grant(self, grant: ShardGrant) -> None:
        """Forwards an assignment of dataset shards to the trainer, unless the socket is full.

        Dropping a grant is safe, because the host resends it until the trainer has received it.
        """
        if not self._channel.is_congested:
            self._channel.send(grant)

    async def set_trained(self, trained: frozenset[FragmentId]) -> None:
        """Sets the fragments to train. A new fragment becomes trainable when it is next loaded."""
        self.trained = trained
        trained_names: set[str] = set()
        foreign_fragments = []
        for fragment in self.layout.fragments:
            if fragment.id in trained:
                trained_names.update(slot.name for slot in fragment.slots)
            else:
                foreign_fragments.append(fragment.id)

        self._changing_fragments = []
        for fragment in self.layout.fragments:
            if any(slot.name in trained_names for slot in fragment.slots):
                self._changing_fragments.append(fragment.id)
        self._choose_resident_vectors()

        foreign_names = tuple(name for name in self.layout.shapes if name not in trained_names)
        self._channel.send(messages.ForeignTensors(foreign_names, tuple(foreign_fragments)))

    # Weights.

    async def read[T](
        self, fragments: Collection[FragmentId], callback: Callable[[], Awaitable[T]]
    ) -> T:
        """Takes a snapshot of the live weights between two steps.

        Args:
            fragments: The fragments to copy.
            callback: A callback that runs while the snapshot is available through `memory.live`.

        Returns:
            The result of `callback`.

        Raises:
            TrainingError: The trainer has exited.
        """
        read_task = asyncio.create_task(self._read(frozenset(fragments), callback))
        # The trainer owns the buffers until it responds, so the task must keep running even if the
        # caller is cancelled.
        read_task.add_done_callback(_ignore_outcome)
        await asyncio.wait([read_task])  # `asyncio.shield` would log an error after a cancellation
        return read_task.result()

    async def _read[T](
        self, fragments: frozenset[FragmentId], callback: Callable[[], Awaitable[T]]
    ) -> T:
        async with self._reserve_lock, self.exchanging(), self._reserved(fragments):
            await self._channel.request_transfers(dict.fromkeys(fragments, "snapshot"))
            return await callback()

    async def serve_evaluation(
        self, fill: Callable[[Collection[FragmentId]], Awaitable[tuple[int, Digest] | None]]
    ) -> None:
        """Asks the trainer to evaluate the global model, and waits for it to finish.

        Args:
            fill: Copies the global weights of the given fragments with `memory.fill`, and returns
                their round and their digest. It returns None if it cannot provide the weights.

        Raises:
            TrainingError: The trainer has exited.
        """
        fragments = self._changing_fragments  # All other fragments always hold the global weights.
        with self._throughput.paused():  # The host would otherwise classify the trainer as slow.
            async with self._reserve_lock:
                await self._wait_for_answers(fragments)  # Each response applies deferred writes.
                async with self._reserved(fragments):
                    await self._wait_for_answers(fragments)  # These still occupy the buffers.
                    if version := await fill(fragments):
                        await self._channel.request_evaluation(fragments, *version)
                    else:
                        await self._channel.request_evaluation((), 0, NO_DIGEST)

    @property
    def swaps_all_fragments(self) -> bool:
        """Whether an evaluation replaces all shared weights, so that it can be of any round."""
        return len(self._changing_fragments) == len(self.layout.fragments)

    @asynccontextmanager
    async def _reserved(self, fragments: Collection[FragmentId]) -> AsyncIterator[None]:
        """Protects buffers from concurrent writes for the duration of the `with` block.

        Requests made in the block are ordered after all earlier writes, except deferred ones, which
        `SharedMemory.live` adds. Waiting for those writes would delay a snapshot by a step.
        """
        self.memory.reserve(fragments)
        self.send_pending()
        try:
            yield
        finally:
            self.memory.release(fragments)
            self.send_pending()

    @asynccontextmanager
    async def exchanging(self, incoming: Collection[FragmentId] = ()) -> AsyncIterator[None]:
        """A context manager that pauses training during a synchronisation, if necessary.

        Training pauses if memory is low (`holds_steps`), or if the incoming updates exceed
        `MAX_IN_FLIGHT_ELEMENTS`. A running trainer applies at most that many elements per step, so
        larger updates would take several steps to apply.

        Args:
            incoming: The fragments whose updates the block applies.
        """
        if not self.layout.is_large or self.is_paused:
            yield
            return
        # Allow one synchronisation at a time. Values written while the trainer is using the buffers
        # would need a temporary copy, which takes extra memory.
        async with self._exchange_lock:
            if not self.holds_steps and self._has_capacity_for(incoming):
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

    def _has_capacity_for(self, incoming: Collection[FragmentId]) -> bool:
        foreign = set(incoming).difference(self._changing_fragments)
        num_elements = sum(self.layout[fragment].num_elements for fragment in foreign)
        return (
            self.memory.num_extra_elements + num_elements <= MAX_IN_FLIGHT_ELEMENTS or not foreign
        )

    def send_pending(self) -> None:
        """Asks the trainer to apply all pending writes, without waiting for its response.

        Rounds can therefore continue while the trainer is busy with an evaluation.
        """
        transfers = self.memory.acquire()
        if not transfers:
            return
        answer = self._channel.request_transfers(transfers)
        task = asyncio.create_task(self._release_after(transfers.keys(), answer))
        self._pending_requests[task] = transfers.keys()
        task.add_done_callback(self._pending_requests.pop)

    async def wait_until_applied(self) -> None:
        """Waits until the trainer has applied all pending writes or has exited."""
        self.send_pending()
        while self._pending_requests:
            await asyncio.wait(self._pending_requests)

    async def _wait_for_answers(self, fragments: Collection[FragmentId]) -> None:
        """Sends pending writes, and waits for the requests so far that use these fragments."""
        self.send_pending()
        requested = set(fragments)
        tasks = [
            task for task, used in self._pending_requests.items() if requested.intersection(used)
        ]
        if tasks:
            await asyncio.wait(tasks)

    async def settle(self) -> None:
        """Waits until the trainer has applied all writes and reported its exact step count.

        Raises:
            TrainingError: The trainer has exited.
        """
        async with self._reserve_lock:  # Values written during an evaluation are deferred.
            await self.wait_until_applied()
            await self._channel.request_transfers({})

    async def _release_after(
        self, fragments: Collection[FragmentId], answer: Awaitable[object]
    ) -> None:
        with suppress(TrainingError):  # `on_gone` reports it
            await answer
        self.memory.release(fragments)
        self.send_pending()


def _if_finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


def _ignore_outcome(task: asyncio.Task[Any]) -> None:
    """Keeps asyncio from logging the exception of a task whose caller was cancelled."""
    if not task.cancelled():
        task.exception()
