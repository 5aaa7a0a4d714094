"""Losses and steps of the peers over time, for people. Bounded however long a run lasts; no
decision depends on it.
"""

from __future__ import annotations

import asyncio
import json
import time
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from statistics import median
from typing import Any

from decentra.ids import PeerId
from decentra.protocol.messages import PeerProgress, ProgressPoint
from decentra.protocol.roster import PeerRecord
from decentra.runtime.system import Events
from decentra.storage.files import Folder

FILE = "progress.log"
# the shared model's median loss at its peers, and that of its first weights, are kept like a
# peer's
SHARED, SHARED_NAME = PeerId("shared"), "shared model, held-out text"
FIRST, FIRST_NAME = PeerId("first"), "first weights, held-out text"
LATELY = 0.2  # share of the time since the first measurement
# points are moved back if the clock was further ahead than this, and for a shorter time
AHEAD_S = 3600.0
MAX_PEERS = 256  # whose losses are kept
# of one peer, of all together; beyond that every second one goes
MAX_POINTS_EACH, MAX_POINTS = 1024, 1 << 15


class ProgressLog:
    """Notes the counters of all peers that train, first every ``heartbeat_s``, then half as often
    each time that points are thinned out.
    """

    def __init__(
        self,
        peers: Callable[[], Iterable[PeerRecord]],
        folder: Folder,
        events: Events,
        heartbeat_s: float,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._peers, self._folder, self._events, self._wall = peers, folder, events, wall
        self._heartbeat_s, self._every_s, self._newest_s = heartbeat_s, heartbeat_s, 0.0
        self._names: dict[PeerId, str] = {}
        self._points: dict[PeerId, list[ProgressPoint]] = {}
        # when a peer's losses of the shared model were new, and they
        self._measures: dict[PeerId, tuple[float, tuple[Any, ...]]] = {}
        # the second: the file has other times than the points
        self._is_failing = self._is_rewritten = False

    def load(self) -> None:
        """Read the file of earlier processes; blocks. Lines that are torn or damaged are left out."""
        for line in (self._folder.read(FILE) or b"").split(b"\n"):
            checksum, _, body = line.partition(b" ")
            if checksum == b"%08x" % zlib.crc32(body):
                self._every_s, peer, name, points = json.loads(body)
                self._add(
                    PeerProgress(peer, name, tuple(ProgressPoint(*point) for point in points))
                )
        self._thin()

    def read(self) -> list[PeerProgress]:
        """One for each peer that ever trained."""
        return [
            PeerProgress(peer, self._names[peer], tuple(points))
            for peer, points in self._points.items()
        ]

    async def run(self) -> None:
        """Until cancelled. A disk that refuses is reported once, and the run goes on."""
        while True:
            due_s = self._newest_s + self._every_s - self._wall()
            await asyncio.sleep(min(max(due_s, self._heartbeat_s), self._every_s))
            self.note()

    def note(self) -> None:
        self._keep(self._look())

    def held_out(self) -> tuple[float, float, float] | None:
        """As ``log.RunSummary`` has it."""
        if found := self._measured():
            self._keep(found)
        now, first = self._points.get(SHARED), self._points.get(FIRST)
        return (now[-1].loss, first[-1].loss, now[-1].time_s) if now and first else None

    def _keep(self, newest: Sequence[PeerProgress]) -> None:
        for one in newest:
            self._add(one)
        try:
            if self._thin() or self._is_rewritten:
                self._folder.replace(FILE, *map(self._line, self.read()))
            elif newest:
                self._folder.append(FILE, b"".join(map(self._line, newest)))
            self._is_failing = self._is_rewritten = False
        except OSError as error:
            if not self._is_failing:
                self._events.emit(
                    "progress-not-kept",
                    reason=f"{FILE}: {error.strerror}; the run goes on, free some space",
                )
            self._is_failing = True

    def _now_s(self) -> float:
        """Unix time that never falls, although the machine's clock may. Points from a time when it
        was far ahead are moved back to now.
        """
        now_s = round(self._wall(), 1)
        times = (
            [point.time_s for points in self._points.values() for point in points]
            if now_s < self._newest_s
            else []
        )
        ahead = [time_s - now_s for time_s in times if time_s > now_s]
        # else it is the present reading that is wrong
        if 0 < len(ahead) < len(times) and min(ahead) > AHEAD_S > max(ahead) - min(ahead):
            self._points = {
                peer: [replace(p, time_s=min(p.time_s, now_s)) for p in points]
                for peer, points in self._points.items()
            }
            self._measures = {
                peer: (min(at, now_s), losses) for peer, (at, losses) in self._measures.items()
            }
            self._newest_s, self._is_rewritten = now_s, True
        return max(now_s, self._newest_s)

    def _look(self) -> list[PeerProgress]:
        now_s = self._now_s()
        # a peer may have left since
        noted = {peer: points[-1].num_steps for peer, points in self._points.items()}
        training = [
            (m, m.counters, m.counters.loss)
            for m in self._peers()
            if m.is_live or m.counters.num_steps > noted.get(m.peer, 0)
        ]
        return self._measured() + [
            PeerProgress(
                m.peer,
                m.name,
                (ProgressPoint(now_s, said.num_steps, said.num_tokens, round(loss, 4)),),
            )
            for m, said, loss in training
            if loss is not None
        ]

    def _measured(self) -> list[PeerProgress]:
        """The losses of the shared model, if there are new ones: their median over the peers that
        measured it lately.
        """
        now_s = self._now_s()
        peers = {member.peer: member for member in self._peers()}
        # what revoked peers said does not count any more
        self._measures = {peer: last for peer, last in self._measures.items() if peer in peers}
        for m in peers.values():
            losses = m.counters.shared_loss, m.counters.first_loss
            if None not in losses and self._measures.get(m.peer, (0.0, ()))[1] != losses:
                self._measures[m.peer] = now_s, losses
        if not self._measures:
            return []
        known, newest_s = self._points.get(SHARED), max(at for at, _ in self._measures.values())
        since_s = newest_s - LATELY * (newest_s - known[0].time_s) if known else 0.0
        lately = [losses for at, losses in self._measures.values() if at >= since_s]
        shared, first = (
            ProgressPoint(newest_s, 0, 0, round(median(some), 4))
            for some in zip(*lately, strict=True)
        )
        if known and known[-1].loss == shared.loss:
            return []
        return [
            PeerProgress(SHARED, SHARED_NAME, (shared,)),
            PeerProgress(FIRST, FIRST_NAME, (first,)),
        ]

    def _add(self, new: PeerProgress) -> None:
        self._names[new.peer] = new.name
        self._points.setdefault(new.peer, []).extend(new.points)
        self._newest_s = max(self._newest_s, new.points[-1].time_s)

    def _thin(self) -> bool:
        """Keep to the bounds; whether points went. Of very many peers those that are here stay,
        and those that trained longest.
        """
        num_before = len(self._points)
        if num_before > 2 * MAX_PEERS:
            order = sorted(
                self._points,
                key=lambda p: (
                    p in (SHARED, FIRST),
                    self._points[p][-1].time_s >= self._newest_s,
                    len(self._points[p]),
                ),
            )
            self._points = {peer: self._points[peer] for peer in order[-MAX_PEERS:]}
            self._names = {peer: self._names[peer] for peer in self._points}
        most = max(1, min(MAX_POINTS_EACH, MAX_POINTS // max(1, len(self._points))))
        is_thinned = len(self._points) < num_before
        while any(len(points) > most for points in self._points.values()):
            self._points = {peer: points[::-2][::-1] for peer, points in self._points.items()}
            self._every_s, is_thinned = 2 * self._every_s, True
        return is_thinned

    def _line(self, one: PeerProgress) -> bytes:
        """Begins with the line break, so that what follows a torn line is whole."""
        points: Sequence[tuple[float, int, int, float]] = [
            (p.time_s, p.num_steps, p.num_tokens, p.loss) for p in one.points
        ]
        body = json.dumps([self._every_s, one.peer, one.name, points]).encode()
        return b"\n%08x %s" % (zlib.crc32(body), body)
