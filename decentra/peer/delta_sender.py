"""This peer's own deltas: when they are due, how they are encoded, and the way to their reducers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from decentra.errors import DecentraError, TrainingError
from decentra.gossip.exchange import RETRY_S, Exchange
from decentra.gossip.messages import DeltaHeader
from decentra.ids import Digest, FragmentId, PeerId
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.peer.delta_tracker import DeltaTracker
from decentra.peer.ports import Ports
from decentra.peer.replica import Replica
from decentra.peer.session import ServiceSession
from decentra.protocol.messages import Assignment, Heartbeat, ReducerComplaint, Stamp
from decentra.protocol.stragglers import StragglerPolicy

NUM_AT_ONCE = 8  # reducers


class DeltaSender:
    """``offer`` is called after each change. A delta is offered until the log has it, the same
    bytes again: so nothing is lost, and nothing counts twice.
    """

    def __init__(
        self,
        loop: TrainerProxy,
        replica: Replica,
        exchange: Exchange,
        connection: ServiceSession,
        ports: Ports,
        process: str,
        beat: Callable[[], Heartbeat],
    ) -> None:
        self.loop, self._replica, self._exchange, self._process, self._beat = (
            loop,
            replica,
            exchange,
            process,
            beat,
        )
        self._connection, self._ports, self._rounds = connection, ports, replica.manifest.rounds
        self._serial = 0  # number of the newest deltas
        # steps of the loop at its newest deltas, and when the next ones may follow
        self._encoded_at, self._due_at = 0, 0.0
        # fragments that were encoded together come back about together
        self._gather = StragglerPolicy[FragmentId](self._rounds.cut_off_s)
        # the newest deltas, and when each was settled
        self._batch: dict[FragmentId, float | None] = {}
        # no token trained these: by weights and steps of the loop
        self._nothing: dict[FragmentId, tuple[Digest, int]] = {}
        self._unsaid: set[FragmentId] = set()  # ... and their reducers do not know
        self.pushing: dict[PeerId, asyncio.Task[None]] = {}
        # see ``_is_there``
        self._arrived: dict[FragmentId, tuple[tuple[Stamp, PeerId, str], float]] = {}
        self._done_at = 0  # steps of the loop when it had done all that it was to do
        self.is_done, loop.on_steps = asyncio.Event(), self._hear_steps

    @property
    def has_given_all(self) -> bool:
        """The loop did its steps, and merges have their progress."""
        progress = self._replica.progress.values()
        if not self._done_at or not progress:
            return False
        return all(
            one.num_steps >= self._done_at and (one.is_whole or not self._is_ending)
            for one in progress
        )

    @property
    def _is_ending(self) -> bool:
        """No step of the loop follows that others could still get."""
        return self.loop.is_finished or self._connection.swarm.is_stopping

    def _hear_steps(self) -> None:
        if self.loop.is_done or self._is_due(asyncio.get_running_loop().time()):
            self._connection.signal.set()

    async def offer(self) -> bool:
        """Encode deltas where they are due, and have all brought to their reducers."""
        loop, connection, now = self.loop, self._connection, asyncio.get_running_loop().time()
        if connection.swarm.is_stopping or (loop.is_done and not self._done_at):
            self._done_at = max(1, loop.totals.num_steps)
            self.is_done.set()
        if (self._is_back(now) or self._is_ending) and self._is_due(now) and (free := self._free()):
            await self._encode(free)
            self.pace()
        self._bring(now)
        return False

    # ------------------------------------------------------------ when

    def _free(self) -> list[DeltaTracker]:
        """Fragments without a delta on its way, but not those that had no progress and have not
        changed since.
        """
        weights, num_steps = self._replica.weights, self.loop.totals.num_steps
        free = {
            f: one
            for f, one in self._replica.progress.items()
            if one.delta is None and f in weights
        }
        return [
            one for f, one in free.items() if self._nothing.get(f) != (weights[f].digest, num_steps)
        ]

    def _is_back(self, now: float) -> bool:
        """Whether the newest deltas are settled, but for those that take longer than the others."""
        for fragment, settled_at in self._batch.items():
            if settled_at is None and (
                (one := self._replica.progress.get(fragment)) is None or one.delta is None
            ):
                self._batch[fragment] = now
                self._gather.add(fragment, now)
        came = {fragment: at for fragment, at in self._batch.items() if at is not None}
        if len(came) == len(self._batch) or self._gather.is_enough(self._batch, came, now):
            return True
        if came:
            self._connection.signal.set_at(self._gather.until(self._batch, came))
        return False

    def _is_due(self, now: float) -> bool:
        connection, loop = self._connection, self.loop
        if loop.is_paused or not connection.is_open:
            return False
        if self._is_ending:
            return True
        if connection.plan.turns and connection.me not in connection.plan.turns:
            return False
        if now < self._due_at:
            connection.signal.set_at(self._due_at)
            return False
        return loop.totals.num_steps >= self._encoded_at + self._rounds.inner_steps

    def pace(self) -> None:
        """The loop makes no step once the run ends; and where steps wait for merges, as many as one
        offer takes.
        """
        if self._connection.swarm.is_stopping:
            self.loop.step_to(self.loop.totals.num_steps)
        elif not self._rounds.overlap:
            is_back = self._is_back(asyncio.get_running_loop().time())
            most = self._encoded_at + (self._rounds.inner_steps if is_back else 0)
            self.loop.step_to(
                most if self._connection.is_open and not self.loop.is_finished else None
            )

    # ------------------------------------------------------------ what

    async def _encode(self, free: Sequence[DeltaTracker]) -> None:
        """The next delta of these fragments."""
        replica, loop, now = self._replica, self.loop, asyncio.get_running_loop().time()
        self._serial = 1 + max([self._serial, *(one.serial for one in replica.taken.values())])
        wanted = [one.fragment.id for one in free]

        def encode(lacking: Sequence[DeltaTracker]) -> None:
            for one in lacking:
                fragment = one.fragment.id
                stamp = Stamp(self._process, self._serial, replica.applied[fragment].num_rollbacks)
                live_N, weights_N = loop.memory.live(fragment), replica.weights[fragment].values_N
                one.encode(live_N, weights_N, loop.taken(fragment), stamp, is_last=self._is_ending)

        async def use(is_replaced: bool) -> None:
            async with replica.lock:
                trained = [
                    replica.progress[f]
                    for f in wanted
                    if f in replica.progress and f in replica.applied
                ]
                lacking = [one for one in trained if one.delta is None]
                try:
                    if is_replaced:
                        raise TrainingError("the training loop loaded other weights")
                    await self._ports.compute(encode, lacking)
                except TrainingError as error:
                    for one in lacking:
                        one.forget(loop.taken(one.fragment.id))
                    await replica.load_loop(one.fragment.id for one in lacking)
                    self._ports.events.emit(
                        "operation-failed",
                        what="encode",
                        reason=f"{error}: it goes on from the run's weights",
                    )

        await loop.read(wanted, use)
        self._encoded_at, self._due_at = loop.totals.num_steps, now + (self._rounds.every_s or 0.0)
        made = {one.fragment.id: one for one in free if one.delta is not None}
        for one in free:
            fragment = one.fragment.id
            if one.delta is None and fragment in replica.weights:
                self._nothing[fragment] = replica.weights[fragment].digest, loop.totals.num_steps
                self._unsaid.add(fragment)
        self._gather.close(
            self._batch, {f: at for f, at in self._batch.items() if at is not None}, now
        )
        self._batch = dict.fromkeys(made)
        if made:
            num_bytes = sum(len(one.delta.packet) for one in made.values() if one.delta is not None)
            self._ports.events.emit("offered", num_bytes=num_bytes, num_steps=self._encoded_at)
        elif self._done_at:
            self._connection.say(self._beat())

    # ------------------------------------------------------------ to their reducers

    def _bring(self, now: float) -> None:
        """One request to each reducer at a time, with all that it lacks."""
        lacking: dict[PeerId, list[tuple[DeltaHeader, bytes]]] = {}
        for task in self._connection.plan.tasks if self._connection.is_open else ():
            progress = self._replica.progress.get(task.fragment)
            if (
                progress is None
                or task.reducer in self.pushing
                or task.fragment in self._replica.unsettled
            ):
                continue
            if (
                task.fragment in self._unsaid
                if progress.delta is None
                else not self._is_there(task, now)
            ):
                lacking.setdefault(task.reducer, []).append(self._sent(task.fragment))
        # a slow line carries few at a time
        for peer, sent in list(lacking.items())[: max(0, NUM_AT_ONCE - len(self.pushing))]:
            self.pushing[peer] = asyncio.create_task(self._push(peer, sent, now))

    def _is_there(self, task: Assignment, now: float) -> bool:
        """Whether this process of the reducer has the delta as it is stamped now, and has not had
        it for so long that it seems to be forgotten.
        """
        where, late_at = self._arrived.get(task.fragment, (None, 0.0))
        if where != (
            self._sent(task.fragment)[0].stamp,
            task.reducer,
            self._connection.peer(task.reducer).process,
        ):
            return False
        if now < late_at:
            self._connection.signal.set_at(late_at)
        else:
            self._connection.say(
                ReducerComplaint(task.reducer, f"it has had a delta of {task.fragment} for long")
            )
        return now < late_at

    async def _push(
        self, reducer: PeerId, sent: Sequence[tuple[DeltaHeader, bytes]], began: float
    ) -> None:
        """Through the host where it cannot be reached; the service hears of that."""
        clock, process = asyncio.get_running_loop(), self._connection.peer(reducer).process
        try:
            if not await self._exchange.push(reducer, sent):
                self._connection.say(ReducerComplaint(reducer, "only the host reaches it"))
            late_at = clock.time() + max(
                self._rounds.cut_off_s + self._rounds.merge_s, 4 * (clock.time() - began)
            )
            self._arrived |= {
                one.fragment: ((one.stamp, reducer, process), late_at)
                for one, packet in sent
                if packet
            }
            self._unsaid -= {one.fragment for one, packet in sent if not packet}
        except (DecentraError, OSError, TimeoutError) as error:
            self._ports.events.emit(
                "operation-failed", what="offer", reason=str(error) or type(error).__name__
            )
            self._connection.say(ReducerComplaint(reducer, str(error)[:300]))
            await asyncio.sleep(RETRY_S)
        finally:
            del self.pushing[reducer]
            self._connection.signal.set()

    def _sent(self, fragment: FragmentId) -> tuple[DeltaHeader, bytes]:
        """The fragment's delta, or word that there is none."""
        if (delta := self._replica.progress[fragment].delta) is None:
            return DeltaHeader(fragment, Stamp(self._process, self._serial)), b""
        stamp = replace(delta.stamp, service=self._connection.plan.service)
        return DeltaHeader(
            fragment, stamp, delta.tokens, len(delta.packet), delta.is_reminder
        ), delta.packet
