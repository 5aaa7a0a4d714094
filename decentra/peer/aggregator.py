"""A peer's work for others: it merges the deltas of some fragments, checks the updates of other
reducers, and passes updates and weights on.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from decentra.compression.packet import decode_packet
from decentra.errors import Refused, RejectedPayload
from decentra.fragments.magnitude import Magnitude
from decentra.fragments.raw import float_view
from decentra.gossip.exchange import RETRY_S
from decentra.gossip.messages import DeltaHeader, Get, UpdateHeader
from decentra.ids import Buffer, Digest, FragmentId, PeerId, is_trained, module_of_fragment
from decentra.outer.clipping import magnitude_of
from decentra.peer.ports import Ports
from decentra.peer.reducer import Reducer
from decentra.peer.replica import Replica
from decentra.peer.session import ServiceSession
from decentra.peer.update_cache import UpdateCache
from decentra.protocol import limits, log
from decentra.protocol.messages import (
    NO_DIGEST,
    Assignment,
    Role,
    UpdateRejected,
    UpdateReport,
    WitnessReport,
)
from decentra.storage.fragment_store import FragmentStore
from decentra.storage.personalised import PersonalisedStore, check_version

SMALL_ELEMENTS = 1 << 22  # fragments are merged or checked together up to this size
SMALL_BYTES = 1 << 18  # a smaller packet costs less than its messages
# while small deltas come this closely, complete fragments wait for the others: each entry costs all
# peers a message
CALM_S = 0.05


class Aggregator:
    """It also answers the requests of other peers, as ``exchange.Local``."""

    def __init__(
        self, replica: Replica, updates: UpdateCache, connection: ServiceSession, ports: Ports
    ) -> None:
        self._replica, self._updates, self._connection, self._ports = (
            replica,
            updates,
            connection,
            ports,
        )
        self.reducer = Reducer(replica.manifest, replica.weights)
        self.updates, self.max_bytes = updates.new, self.reducer.max_bytes  # for exchange.Local
        # newest one of each fragment, to the service
        self._said: dict[FragmentId, UpdateReport | WitnessReport] = {}
        self.kept: PersonalisedStore | None = None  # at the host
        # trainers that each newest merge waited for; turns may change before its entry
        self._awaited: dict[FragmentId, list[PeerId]] = {}
        self._calm_at = 0.0

    def repeat(self) -> None:
        """The stream to the service is a new one."""
        for fragment, one in self._said.items():
            if (
                self._replica.is_newest(fragment)
                and self._replica.weights[fragment].digest == one.start
            ):
                self._connection.say(one)

    def follow(self, entry: log.Entry, moved: Mapping[FragmentId, log.FragmentState]) -> None:
        """The log has a new entry. Reports and checks from before it are void, also where a
        rollback brings their weights back.
        """
        self._said = {
            fragment: one for fragment, one in self._said.items() if fragment not in moved
        }
        self.reducer.follow(entry, moved, self._awaited, asyncio.get_running_loop().time())

    def hear(self, again: UpdateRejected) -> None:
        self.reducer.drop(again.fragment, again.stale)
        self._said.pop(again.fragment, None)
        self._replica.to_verify.add(again.fragment)
        self._ports.events.emit("merged-in-vain", fragment=again.fragment, reason=again.reason)

    def _tasks(self) -> list[Assignment]:
        """Fragments whose newest weights are here. Those that have waited longest come first, else
        a slow peer would merge the others again and again.
        """
        tasks = [
            task for task in self._connection.plan.tasks if self._replica.is_newest(task.fragment)
        ]
        return sorted(tasks, key=lambda task: self._replica.weights[task.fragment].entry)

    def _is_merged(self, fragment: FragmentId) -> bool:
        """Whether the service has this peer's update of the newest weights, and no update of
        another reducer has replaced it here.
        """
        return self._is_said(
            UpdateReport, self._updates.newest(fragment, self._replica.weights[fragment].digest)
        )

    def _is_said(self, kind: type[UpdateReport | WitnessReport], made: UpdateHeader | None) -> bool:
        one = None if made is None else self._said.get(made.fragment)
        return (
            made is not None
            and isinstance(one, kind)
            and (one.start, one.update) == (made.start, made.digest)
        )

    def _together(self, tasks: Iterable[Assignment]) -> list[Assignment]:
        """The first one, and others up to ``SMALL_ELEMENTS`` in all: what is done in one go needs
        fewer messages.
        """
        found, num_elements = list[Assignment](), 0
        for task in tasks:
            num_elements += self._replica.weights[task.fragment].fragment.num_elements
            if found and num_elements > SMALL_ELEMENTS:
                break
            found.append(task)
        return found

    async def reduce(self) -> bool:
        """Merge the next fragments whose deltas are here."""
        me, now, plan = (
            self._connection.me,
            asyncio.get_running_loop().time(),
            self._connection.plan,
        )
        tasks = (
            task
            for task in self._tasks()
            if task.reducer == me and not self._is_merged(task.fragment)
        )
        mine = {task: self._connection.trainers(task.fragment, plan.turns) for task in tasks}
        due = [
            task
            for task, trainers in mine.items()
            if self.reducer.is_due(task.fragment, trainers, now)
        ]
        if now < self._calm_at and any(
            self.reducer.inbox.get(task.fragment) for task in mine.keys() - due
        ):
            self._connection.for_merging.set_at(self._calm_at)
            return False
        if not (ready := self._together(due)):
            if later := [
                at
                for task, trainers in mine.items()
                if (at := self.reducer.due_at(task.fragment, trainers)) > now
            ]:
                self._connection.for_merging.set_at(min(later))
            return False
        self._awaited |= {task.fragment: mine[task] for task in ready}
        merges = [
            partial(
                self.reducer.merge,
                task.fragment,
                self._connection.trainers(task.fragment),
                take_turns=bool(plan.turns),
                limit=self._limit_of(task.fragment),
            )
            for task in ready
        ]
        made = await self._ports.compute(lambda: [merge() for merge in merges])
        if updates := [one for _, one in made if one is not None]:
            self._updates.keep(updates, is_own=True)
        await self._say_synced([report for report, _ in made], updates, now)
        return True

    def _limit_of(self, fragment: FragmentId) -> Magnitude | None:
        return limits.limit_of(self._replica.manifest, self._replica.fragment_states[fragment])

    async def _say_synced(
        self,
        found: Sequence[UpdateReport | WitnessReport],
        updates: Sequence[UpdateHeader],
        began: float = 0.0,
    ) -> None:
        """Once their updates are on disk. Raises OSError where that is full; the service then gives
        the work to others.
        """
        try:
            await self._ports.compute(self._sync, updates)
        except OSError as error:
            self._connection.say(UpdateReport(updates[0].fragment, reason=str(error)[:300]))
            raise
        per_byte_s = (asyncio.get_running_loop().time() - began) / max(
            SMALL_BYTES, sum(len(one.packet) for one in updates)
        )
        for one in found:  # fragments that were merged in one go share its time
            self._connection.say(
                replace(one, took_s=per_byte_s * max(SMALL_BYTES, one.num_bytes))
                if isinstance(one, UpdateReport)
                else one
            )
            self._said[one.fragment] = one
        if not all(one.start for one in found):  # one could not be merged
            await asyncio.sleep(RETRY_S)

    def _sync(self, updates: Sequence[UpdateHeader]) -> None:
        """Also syncs the earlier updates since each fragment's snapshot: without them these lead
        nowhere. Blocks.
        """
        for one in updates:
            self._ports.store.put(one.digest, one.packet)
        records = [self._replica.weights[one.fragment].record for one in updates]
        earlier = (
            step.update
            for record in records
            for step in record.steps
            if step.entry > record.snapshots[-1][0]
        )
        self._ports.store.sync(*earlier, *(one.digest for one in updates))

    async def check(self) -> bool:
        """Check updates of other reducers, where this peer is the witness."""
        found: dict[Assignment, UpdateHeader] = {}
        for task in self._tasks():
            made = self._updates.newest(task.fragment, self._replica.weights[task.fragment].digest)
            if (
                task.witness == self._connection.me
                and made is not None
                and not self._is_said(WitnessReport, made)
            ):
                found[task] = made
        if not (ready := [found[task] for task in self._together(found)]):
            return False
        with_limits = [(update, self._limit_of(update.fragment)) for update in ready]
        checks = await self._ports.compute(self._check, with_limits)
        await self._say_synced(checks, ready)
        return True

    def _check(
        self, updates: Iterable[tuple[UpdateHeader, Magnitude | None]]
    ) -> list[WitnessReport]:
        """Checks the updates that lead on from the newest weights, each with its limit. Blocks."""
        checks = []
        for update, limit in updates:
            weights = self._replica.weights[update.fragment]
            if weights.digest != update.start:
                continue
            try:
                checks.append(_confirmation(weights, update, limit))
            except RejectedPayload as error:
                self._ports.events.emit(
                    "operation-failed", what=f"checking {update.fragment}", reason=str(error)
                )
                checks.append(
                    WitnessReport(update.fragment, update.start, update.digest, NO_DIGEST)
                )
        return checks

    def listen(self) -> None:
        """Have the updates of all reducers sent here. To be called when the plan has changed, or
        the fragments that are here.
        """
        reducers: dict[PeerId, dict[FragmentId, Digest]] = {}
        for task in self._connection.plan.tasks:
            if (
                task.reducer != self._connection.me
                and (weights := self._replica.weights.get(task.fragment)) is not None
            ):
                newest = self._updates.newest(task.fragment, weights.digest)
                reducers.setdefault(task.reducer, {})[task.fragment] = (
                    weights.digest if newest is None else newest.digest
                )
        self._updates.follow(reducers)

    # ------------------------------------------------------------ what others ask

    def keep(self, updates: Sequence[UpdateHeader]) -> None:
        self._updates.keep(updates)
        # their entry came first
        if not all(self._replica.is_newest(one.fragment) for one in updates):
            self._connection.signal.set()

    def check_sender(self, sender: PeerId, fragment: FragmentId) -> None:
        peer = self._connection.peer(sender)
        if peer.role is not Role.TRAINER or not peer.is_live:
            raise Refused("only trainers that are present in the run send deltas")
        # where experts move, a delta may be older than the move
        has_fixed_shares = self._replica.manifest.placement.has_fixed_shares
        is_limited = has_fixed_shares and fragment in self._replica.weights
        if is_limited and not is_trained(module_of_fragment(fragment), peer.experts):
            raise Refused(f"only the owners of {fragment} send deltas of it")

    def take_delta(self, sender: PeerId, one: DeltaHeader, packet: bytes) -> None:
        if one.fragment not in self._replica.weights:
            raise Refused(f"this peer does not have {one.fragment}")
        self.reducer.take(sender, one, packet, now := asyncio.get_running_loop().time())
        self._calm_at = now + CALM_S if len(packet) < SMALL_BYTES else self._calm_at
        self._connection.for_merging.set()

    async def take_version(
        self,
        peer: PeerId,
        token: str,
        version: bytes,
        packets: AsyncIterator[tuple[FragmentId, bytes]],
    ) -> None:
        sender = self._connection.peer(peer)
        if self.kept is None or sender.role is not Role.TRAINER:
            raise Refused("versions are of peers that train, and for the host")
        parts = check_version(self._replica.manifest, sender, version).parts
        try:
            await self.kept.receive(peer, token, version, parts, packets, self._ports.compute)
        except TimeoutError:
            raise Refused("the version did not arrive in time") from None
        except OSError as error:
            self._ports.events.emit(
                "operation-failed", what="storing a peer's version", reason=str(error)
            )
            raise Refused(f"the host cannot store it: {error.strerror}") from None

    def versions(self) -> Sequence[bytes]:
        return [] if self.kept is None else list(self.kept.all().values())

    async def file(self, get: Get) -> Buffer | None:
        if get.fragment and (mine := self._replica.weights.get(get.fragment)) is not None:
            async with self._replica.lock:
                values_N = await self._ports.compute(mine.at, get.digest)
                if values_N is not None:
                    return bytes(float_view(values_N))
        found: Buffer | None = await self._ports.compute(self._ports.store.read, get.digest)
        return found


def _confirmation(
    weights: FragmentStore, update: UpdateHeader, limit: Magnitude | None
) -> WitnessReport:
    """Raises RejectedPayload for an update that is damaged, not finite, or over the limit."""
    update_N = decode_packet(update.packet, weights.fragment).dense()
    magnitude = magnitude_of(update_N, weights.fragment)
    if magnitude.over(limit) > 1:
        raise RejectedPayload(
            "norm", f"the update is {magnitude.over(limit):.3g} times as long as its limit"
        )
    after = weights.check(update.digest, update_N)
    return WitnessReport(
        update.fragment, update.start, update.digest, after, len(update.packet), magnitude
    )
