"""This peer's weights follow the log: each fragment by itself, entry by entry, or by whole
weights where these are fewer bytes. Live weights move along.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import Protocol

import torch
from torch import Tensor

from decentra.compression.packet import decode_packet
from decentra.config import Manifest
from decentra.errors import DecentraError, IntegrityError, RejectedPayload
from decentra.fragments.layout import Layout
from decentra.fragments.raw import FLOAT_BYTES, float_view, floats_at
from decentra.gossip.exchange import RETRY_S
from decentra.ids import Buffer, Digest, FragmentId, PeerId, experts_of
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.outer.step import is_plausible
from decentra.peer.delta_tracker import DeltaTracker
from decentra.peer.ports import Ports
from decentra.protocol import log, serialization
from decentra.protocol.messages import NO_DIGEST, Dispute, MissingWeights
from decentra.storage.fragment_store import (
    NUM_OLDER,
    FragmentStore,
    Record,
    Step,
    decode_weights,
    digest_of_weights,
    newest_until,
)

IN_FLIGHT_ELEMENTS = 1 << 25  # about the most that the training loop is handed at a time
STATE_FILE = "state"
SAVE_S = 5.0  # between two notes of what is on disk
LAG_S = 3.0  # a fragment whose newest weights are missing for longer is reported
NUM_AT_ONCE = 3  # fragments that are fetched
REQUEST_BYTES = 16 << 10  # that could be sent in the time that a request takes
MAX_COPY_BYTES = 2 << 20  # largest part of the log that a service gets at a time


class Sources(Protocol):
    """Where updates and weights come from. Raise Unreachable."""

    def find(self, fragment: FragmentId, update: Digest) -> bytes | None: ...
    async def update(
        self, fragment: FragmentId, update: Digest, num_bytes: int, *, is_new: bool
    ) -> bytes: ...
    async def weights(self, fragment_state: log.FragmentState, num_bytes: int) -> bytes: ...


@dataclass(frozen=True)
class Due:
    """The log moved a fragment: where it is then, this peer's newest delta in it, and the update;
    without one whole weights are fetched.
    """

    fragment_state: log.FragmentState
    taken: log.MergedDelta | None
    update: Digest | None = None
    largest: float = 1.0  # share of the update's tokens that one peer has
    # the update is on this peer's disk: after a power cut perhaps nowhere else
    is_stored: bool = False
    names_me: bool = False  # the log says that the update has a delta of this peer


@dataclass(frozen=True)
class State:
    """A later process goes on from this."""

    number: int
    digest: Digest
    fragment_states: tuple[log.FragmentState, ...]
    records: tuple[Record, ...]
    taken: tuple[log.MergedDelta, ...] = ()
    due: tuple[Due, ...] = ()  # heard, and not applied yet


@dataclass
class Replica:
    """``applied``: where their weights are; ``fragment_states``: where the log is."""

    manifest: Manifest
    layout: Layout
    me: PeerId
    ports: Ports
    sources: Sources
    wake: Callable[[], None]
    loop: TrainerProxy | None = None
    is_large: bool = False
    weights: dict[FragmentId, FragmentStore] = field(default_factory=dict)
    applied: dict[FragmentId, log.FragmentState] = field(default_factory=dict)
    # for fragments that this peer trains
    progress: dict[FragmentId, DeltaTracker] = field(default_factory=dict)
    fragment_states: dict[FragmentId, log.FragmentState] = field(default_factory=dict)
    # the newest deltas of this peer in the log
    taken: dict[FragmentId, log.MergedDelta] = field(default_factory=dict)
    has_weights: bool = False  # it had those of all fragments at least once
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # weights and progress change together
    to_verify: set[FragmentId] = field(default_factory=set)  # whose weights are to be checked
    disputes: deque[Dispute] = field(default_factory=deque)  # that the service has yet to hear
    # not yet at the newest head: their weights may come from lost entries
    unsettled: set[FragmentId] = field(default_factory=set)
    fetching: dict[FragmentId, asyncio.Task[None]] = field(default_factory=dict)
    _log: log.HashChain = field(default_factory=log.HashChain)  # as far as it was heard
    _due: dict[FragmentId, deque[Due]] = field(default_factory=dict)
    # from when on a missing fragment is reported
    _late_at: dict[FragmentId, float] = field(default_factory=dict)
    _here: dict[FragmentId, tuple[Due, Buffer]] = field(default_factory=dict)
    # lines, and the number of the first one
    _uncopied: deque[tuple[int, tuple[bytes, ...]]] = field(default_factory=deque)
    _saved_at: float = -SAVE_S
    _saved_snapshots: object = None

    # ------------------------------------------------------------ what the service says

    @property
    def heard(self) -> tuple[int, Digest]:
        """Number and hash of the newest entry."""
        return self._log.number, self._log.digest

    @property
    def position(self) -> int:
        """The newest entry whose weights are here; 0 before the first ones."""
        if not self.has_weights:
            return 0
        waiting = [due for due in self._all_due() if due.fragment_state.fragment in self.weights]
        return min((due.fragment_state.entry - 1 for due in waiting), default=self._log.number)

    def _all_due(self) -> list[Due]:
        """Returns a copy, since the worker thread takes entries out of the queues at any moment."""
        return [due for queue in self._due.values() for due in tuple(queue)]

    @property
    def is_up_to_date(self) -> bool:
        return (
            0 < self.position == self._log.number
            and self.fragment_states.keys() <= self.weights.keys()
        )

    def is_newest(self, fragment: FragmentId) -> bool:
        """Whether this peer has the newest weights of a fragment."""
        return fragment in self.weights and not self._due.get(fragment)

    def lacks(self, now: float) -> tuple[MissingWeights, ...]:
        """Fragments whose newest weights are missing for a while."""
        late = sorted(
            f for f, since in list(self._late_at.items()) if now >= since and not self.is_newest(f)
        )
        return tuple(
            MissingWeights(f, one.entry, one.digest)
            if (one := self.weights.get(f))
            else MissingWeights(f)
            for f in late
        )

    def weights_until(self, number: int) -> dict[FragmentId, Digest] | None:
        """For a rollback: the newest weights on disk from until entry ``number``. None until they
        are loaded.
        """
        if not self.has_weights:
            return None
        return {
            f: found[1]
            for f, one in list(self.weights.items())
            if (found := newest_until(one.record, number)) is not None
        }

    def hear(
        self, message: log.Head | log.SignedEntries
    ) -> list[tuple[log.Entry, dict[FragmentId, log.FragmentState]]]:
        """Returns each new entry that moved fragments, and their new standings. Raises
        IntegrityError for lines that do not follow.
        """
        if isinstance(message, log.Head):
            self._log = log.HashChain(message.number, message.digest)
            self.fragment_states, self.taken = (
                {one.fragment: one for one in message.fragment_states},
                {one.fragment: one for one in message.taken},
            )
            # an entry that is due may be in the worker thread right now
            others = [
                f
                for f in list(self.weights)
                if self._due.get(f) or self.applied.get(f) != self.fragment_states[f]
            ]
            self.unsettled, self._due = set(others), {}
            for fragment in others:
                self._skip(fragment)
            return []
        found, first = [], self._log.number + 1
        for signed in message.lines:
            line = self._log.accept(log.line_of(signed))
            if not (moved := log.after(self.fragment_states, line.number, line.entry)):
                continue
            self.fragment_states |= moved
            mine = {
                delta.fragment: delta for peer, delta in log.taken(line.entry) if peer == self.me
            }
            self.taken |= mine
            updates: dict[FragmentId, tuple[Digest, float]] = {}
            for move, senders in log.moves(line.entry):
                tokens = [one.num_tokens for one in senders]
                updates[move.fragment] = move.update, max(tokens, default=1) / max(1, sum(tokens))
            for fragment, fragment_state in moved.items():
                if fragment in self.weights or self._due.get(fragment):
                    update, largest = updates.get(fragment, (None, 1.0))
                    is_stored = update is not None and self.ports.store.has(update)
                    taken = self.taken.get(fragment)
                    self._add_due(
                        Due(fragment_state, taken, update, largest, is_stored, fragment in mine)
                    )
            found.append((line.entry, moved))
        if self.ports.copy is not None:
            self._uncopied.append((first, message.lines))
        return found

    def _add_due(self, due: Due) -> None:
        """Missing updates are left out once the weights are fetched sooner."""
        fragment = due.fragment_state.fragment
        queue = self._due.setdefault(fragment, deque())
        queue.append(due)
        waiting = tuple(queue)  # the worker thread may take the first one meanwhile
        missing = [
            one
            for one in waiting
            if one.update is None or not (one.is_stored or self.sources.find(fragment, one.update))
        ]
        # a storage peer serves the updates of the last merges
        request_bytes = 0 if self.loop is None else REQUEST_BYTES
        cost = sum(one.fragment_state.num_bytes + request_bytes for one in missing)
        if (
            len(missing) > 1
            and cost > FLOAT_BYTES * self.layout[fragment].num_elements + request_bytes
        ):
            self._skip(fragment)
            # a slow line would never finish them
            if waiting[0].update is None and (fragment in self.fetching or fragment in self._here):
                self._due[fragment].appendleft(waiting[0])

    def _skip(self, fragment: FragmentId) -> None:
        """Go on with the newest weights: other peers may not have older ones any more."""
        self._due.pop(fragment, None)  # behind the others, which are perhaps to be had
        self._due[fragment] = deque([Due(self.fragment_states[fragment], self.taken.get(fragment))])

    # ------------------------------------------------------------ what follows

    async def step(self, trained: frozenset[FragmentId]) -> bool:
        """Go on as far as updates and weights are here, and have missing ones fetched. False where
        nothing was done.

        ``trained``: fragments that this peer trains. Raises OSError where the disk is full:
        nothing has changed then.
        """
        while self.to_verify:
            if (fragment := self.to_verify.pop()) in self.weights:
                await self.verify(fragment)
        await self._follow_placement(trained)
        now = asyncio.get_running_loop().time()
        for fragment in self.fragment_states:
            if fragment not in self.weights and not self._due.get(fragment):
                self._skip(fragment)
        ready: dict[FragmentId, tuple[Due, Buffer]] = {}
        for fragment, queue in self._due.items():
            if not queue:
                continue
            due, here = queue[0], self._here.get(fragment)
            self._late_at.setdefault(fragment, now + LAG_S)
            if here is not None and here[0] == due:
                ready[fragment] = here
            elif (
                due.update is not None
                and (packet := self.sources.find(fragment, due.update)) is not None
            ):
                ready[fragment] = due, packet
            elif fragment not in self.fetching and len(self.fetching) < NUM_AT_ONCE:
                self.fetching[fragment] = asyncio.create_task(self._fetch(due))
        if ready:
            # The loop is held before the lock is taken, in the order in which deltas are encoded.
            async with nullcontext() if self.loop is None else self.loop.held():
                async for batch in self._batches(ready):
                    async with self.lock:
                        await self.ports.compute(self._apply, {f: ready[f] for f in batch})
                        if self.loop is not None:
                            self.loop.hand_over()
        await self._begin_to_train(trained)
        if ready or self._uncopied:
            # a new one deletes files that the saved state names
            snapshots = [one.record.snapshots for one in self.weights.values()]
            if snapshots != self._saved_snapshots or now >= self._saved_at + SAVE_S:
                await self.ports.compute(self.save, self.state())
                self._saved_at, self._saved_snapshots = now, snapshots
        return bool(ready)

    async def _batches(self, fragments: Iterable[FragmentId]) -> AsyncIterator[list[FragmentId]]:
        """Yields some of the fragments at a time, once the loop has taken in those before.

        So the memory that both processes share holds what is in flight, not the whole model.
        """
        batch: list[FragmentId] = []
        num_elements = 0
        for fragment in list(fragments):
            if num_elements >= IN_FLIGHT_ELEMENTS and self.loop is not None:
                yield batch
                await self.loop.settled()
                batch = []
                num_elements = 0
            batch.append(fragment)
            num_elements += self.layout[fragment].num_elements
        yield batch

    def _new_weights(self, fragment: FragmentId) -> FragmentStore:
        num_older = NUM_OLDER if self.loop is None else 0
        folder = self._folder_for(fragment)
        return FragmentStore(
            self.layout[fragment], self.ports.store, num_older, self.is_large, folder
        )

    def _folder_for(self, fragment: FragmentId) -> Path | None:
        """Returns the folder for a large model's experts that this peer does not train."""
        is_expert = bool(experts_of(self.layout[fragment].module))
        if self.layout.is_large and is_expert and fragment not in self.progress:
            return self.ports.store.root
        return None

    async def _begin_to_train(self, trained: frozenset[FragmentId]) -> None:
        self.has_weights |= (
            bool(self.fragment_states) and self.fragment_states.keys() <= self.weights.keys()
        )
        if (
            self.loop is not None
            and self.loop.is_paused
            and self.has_weights
            and trained
            and trained <= self.weights.keys()
        ):
            await self.load_loop(self.weights)
            await self.loop.resume()
            self.ports.events.emit("training")

    async def verify(self, fragment: FragmentId) -> None:
        """Weights that memory and disk spoilt are fetched again."""
        try:
            await self.ports.compute(self.weights[fragment].verify)
        except IntegrityError as error:
            self.ports.events.emit("damaged-weights", reason=f"{error}; they are fetched again")
            self.weights[fragment].digest = NO_DIGEST  # else this peer would find them at itself
            self._skip(fragment)

    async def _fetch(self, due: Due) -> None:
        """An update, or whole weights, from this peer's disk or from others."""
        fragment_state, fragment = due.fragment_state, due.fragment_state.fragment
        try:
            if due.update is not None:
                is_new = due.fragment_state == self.fragment_states[fragment]
                blob: Buffer | None = await self.sources.update(
                    fragment, due.update, fragment_state.num_bytes, is_new=is_new
                )
            else:
                blob = await self.ports.compute(self._own, fragment_state)
                if blob is None:
                    blob = await self.sources.weights(
                        fragment_state, FLOAT_BYTES * self.layout[fragment].num_elements
                    )
            self._here[fragment] = due, blob or b""
        except (DecentraError, OSError, TimeoutError) as error:
            # whole weights replace a missing update
            event = "operation-failed" if due.update is None else "updates-late"
            self.ports.events.emit(
                event, what=f"fetching {fragment}", reason=str(error) or type(error).__name__
            )
            self._skip(fragment)
            await asyncio.sleep(RETRY_S)
        finally:
            del self.fetching[fragment]
            self.wake()

    def _own(self, fragment_state: log.FragmentState) -> Buffer | None:
        """Weights that this peer had lately, or a file of them. Blocks."""
        if (mine := self.weights.get(fragment_state.fragment)) is not None and (
            values_N := mine.at(fragment_state.weights)
        ) is not None:
            return bytes(float_view(values_N))
        return self.ports.store.read(fragment_state.weights)

    # ------------------------------------------------------------ one entry, or many, of one
    # fragment. These block

    def _apply(self, ready: dict[FragmentId, tuple[Due, Buffer]]) -> None:
        """Each fragment changes whole or not at all: what fails is still due."""
        for fragment, (due, blob) in ready.items():
            # a head that comes meanwhile replaces both
            unsettled, queue = self.unsettled, self._due.get(fragment)
            if not queue or queue[0] != due:
                continue
            try:
                change_N = self._change(due, blob)
            except RejectedPayload as error:
                self.ports.events.emit(
                    "operation-failed", what=f"reading weights of {fragment}", reason=str(error)
                )
                self._here.pop(fragment, None)
                continue
            # first: a head may come at any moment
            before, self.applied[fragment] = self.applied.get(fragment), due.fragment_state
            queue.popleft()
            self._here.pop(fragment, None)
            self._late_at.pop(fragment, None)
            self._move_loop(due, before, change_N)
            unsettled.discard(fragment)
        for fragment in ready.keys() & self.weights.keys():
            try:
                self.weights[fragment].tidy()
            except IntegrityError:
                self.to_verify.add(fragment)
            except OSError:  # a full disk: it is tried again
                pass

    def _change(self, due: Due, blob: Buffer) -> Tensor | None:
        """Changes committed weights, on disk first.

        Returns:
            The difference, fp32 [N]. None where the loop is to load the new weights instead: the
            fragment is new here, or this peer does not train it.
        """
        fragment_state = due.fragment_state
        mine = self.weights.get(fragment_state.fragment)
        is_trained = fragment_state.fragment in self.progress
        if due.update is not None and mine is not None:
            change_N = decode_packet(bytes(blob), mine.fragment).dense() if is_trained else None
            mine.apply(
                Step(fragment_state.entry, due.update, fragment_state.weights),
                bytes(blob),
                change_N,
            )
            return change_N
        fragment = self.layout[fragment_state.fragment]
        values_N = decode_weights(fragment, blob)
        if mine is None:
            made = self._new_weights(fragment.id)
            made.replace_by(fragment_state.entry, fragment_state.weights, values_N)
            self.weights[fragment.id] = made
            return None
        change_N = None
        if is_trained and mine.digest:
            change_N = values_N - mine.values_N
        elif is_trained and self.applied[fragment.id].weights == fragment_state.weights:
            # they were spoilt in memory, and the live ones were not
            change_N = torch.zeros_like(values_N)
        mine.replace_by(fragment_state.entry, fragment_state.weights, values_N)
        self.ports.events.emit("recovered", fragment=fragment.id, entry=fragment_state.entry)
        return change_N

    def _move_loop(
        self, due: Due, before: log.FragmentState | None, change_N: Tensor | None
    ) -> None:
        """Live weights move by the same difference, less what it has of this peer."""
        fragment_state, fragment = due.fragment_state, due.fragment_state.fragment
        if self.loop is None:
            return
        progress = self.progress.get(fragment)
        is_reminding = progress is not None and progress.last is not None
        own = None if progress is None else progress.settle(fragment_state, due.taken)
        if change_N is None or (
            before is not None and fragment_state.num_resets > before.num_resets
        ):
            if progress is not None:
                progress.forget(None if change_N is None else self.loop.taken(fragment))
                progress.part_N = None
            if not self.loop.is_paused:
                self.loop.memory.put("load", fragment, self.weights[fragment].values_N)
            return
        if own is not None and progress is not None and due.taken is not None:
            own_N = own.decoded(self.layout[fragment]).dense()
            step_share = due.taken.step_share
            if due.names_me and not is_plausible(
                progress.fragment, self.manifest, change_N, own_N, step_share
            ):
                self.disputes.append(Dispute(fragment, fragment_state.entry))
            change_N.sub_(own_N, alpha=step_share)
            if due.update is not None and self.manifest.has_own_part(fragment):
                progress.keep_part(change_N, own, due.largest)
        elif due.names_me and not is_reminding:  # the reducer made that delta up
            self.disputes.append(Dispute(fragment, fragment_state.entry))
        if not self.loop.is_paused:
            self.loop.memory.put("shift", fragment, change_N)

    # ------------------------------------------------------------ the training loop

    async def _follow_placement(self, trained: frozenset[FragmentId]) -> None:
        if self.loop is None or trained == self.loop.trained:
            return
        await self.loop.set_trained(trained)
        lost = self.progress.keys() - trained  # what it trained there comes to no peer
        gained = trained - self.progress.keys()
        for fragment in lost:
            del self.progress[fragment]
        moved = sorted((lost | gained) & self.weights.keys())
        if not self.loop.is_paused:
            await self.load_loop(moved)  # the loop has only a frozen copy of a gained expert
        for fragment in sorted(gained):
            counted = self.loop.taken(fragment).tokens
            progress = DeltaTracker(self.layout[fragment], self.manifest, counted=counted)
            if self.is_large:
                progress.keep = self._on_disk
            self.progress[fragment] = progress
        for fragment in moved:
            await self.ports.compute(self.weights[fragment].move_to, self._folder_for(fragment))

    def _on_disk(self, values_N: Tensor) -> Callable[[], Tensor]:
        digest = digest_of_weights(values_N)
        self.ports.store.put(digest, float_view(values_N))
        self.ports.store.pin(digest)
        return lambda: floats_at(self.ports.store.read(digest) or b"", 0, values_N.numel())

    async def load_loop(self, fragments: Iterable[FragmentId]) -> None:
        """The training loop goes on from committed weights."""
        assert self.loop is not None
        async for batch in self._batches(fragments):
            for fragment in batch:
                values_N = self.weights[fragment].values_N
                await self.ports.compute(self.loop.memory.put, "load", fragment, values_N)
            self.loop.hand_over()

    async def show_loop(self) -> None:
        """The training loop evaluates committed weights."""
        assert self.loop is not None

        memory = self.loop.memory

        async def fill(fragments: Collection[FragmentId]) -> None:
            async with self.lock:
                for fragment in fragments:
                    await self.ports.compute(memory.fill, fragment, self.weights[fragment].values_N)

        with suppress(DecentraError):  # the loop is gone
            await self.loop.show(fill)

    # ------------------------------------------------------------ on disk

    def _write_copy(self) -> None:
        """Keep the log's lines, for a host that loses its own. Blocks."""
        while self._uncopied and (copy := self.ports.copy) is not None:
            first, lines = self._uncopied.popleft()
            with suppress(DecentraError, OSError):  # a full disk: other peers have them
                copy.append(lines, first=first)

    def lines_after(self, number: int) -> Sequence[bytes]:
        """Lines of the log for a service that has none after ``number``: the next ones, or those
        from a later checkpoint on. Blocks.
        """
        if (copy := self.ports.copy) is None:
            return []
        self._write_copy()
        if not (lines := copy.read(number, self._log.number)):
            first, lines = copy.newest()
            lines = lines if first > number else []
        return lines[: bisect_right(list(accumulate(map(len, lines))), MAX_COPY_BYTES)]

    def load(self) -> None:
        """Go on from what an earlier process left. Blocks."""
        raw = self.ports.disk.read(STATE_FILE)
        if raw is None:
            return
        try:
            state = serialization.from_bytes(State, raw, max_bytes=1 << 26)
        except RejectedPayload as error:
            self.ports.events.emit("damaged-file", file=STATE_FILE, reason=str(error))
            return
        self._log, self.taken = (
            log.HashChain(state.number, state.digest),
            {one.fragment: one for one in state.taken},
        )
        self.fragment_states = {one.fragment: one for one in state.fragment_states}
        for record in state.records:
            made = self._new_weights(record.fragment)
            fragment_state = self.fragment_states.get(record.fragment)
            if fragment_state is None or not made.load(record):
                continue
            self.weights[record.fragment] = made
            due = deque(one for one in state.due if one.fragment_state.fragment == record.fragment)
            if made.digest == fragment_state.weights:
                self.applied[record.fragment] = fragment_state
            elif due and made.digest == (
                record.steps[-1].weights if record.steps else record.snapshots[-1][1]
            ):
                self._due[record.fragment] = due
            else:  # files were lost: the next updates start from other weights than these
                self._skip(record.fragment)
        self.has_weights = self.fragment_states.keys() <= self.weights.keys()

    def state(self) -> State:
        """For ``save``, all of one moment."""
        records = tuple(one.record for one in list(self.weights.values()))
        due = tuple(self._all_due())
        return State(
            *self.heard,
            tuple(self.fragment_states.values()),
            records,
            tuple(self.taken.values()),
            due,
        )

    def save(self, state: State) -> None:
        """Blocks."""
        self._write_copy()
        if self.has_weights:
            self.ports.store.flush()
            self.ports.disk.replace(STATE_FILE, serialization.to_bytes(state))
