"""Records the peers' training losses and counters over time, in bounded space.

The records are for people. No decision of the protocol depends on them.
"""

from __future__ import annotations

import asyncio
import json
import time
import zlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import astuple, replace

from decentra.ids import PeerId
from decentra.protocol.messages import PeerProgress, ProgressPoint
from decentra.protocol.roster import PeerRecord
from decentra.runtime.system import EventSink
from decentra.storage.files import Folder

PROGRESS_FILE = "progress.log"

CLOCK_JUMP_S = 3600.0  # see `ProgressLog._repair_clock_jump`
MAX_PEERS = 256
MAX_POINTS_PER_PEER = 1024
MAX_POINTS = 1 << 15  # the sum over all peers


class ProgressLog:
    """Samples the counters of all trainers, and keeps the samples in memory and in a file.

    When there are too many points, every second one is dropped and the sampling interval doubles.

    Args:
        peers: Returns the trainers that are admitted now.
        folder: Where the file is.
        events: Gets a failure to write.
        heartbeat_s: The initial sampling interval.
        wall: Returns the Unix time.
    """

    def __init__(
        self,
        peers: Callable[[], Iterable[PeerRecord]],
        folder: Folder,
        events: EventSink,
        heartbeat_s: float,
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._peers = peers
        self._folder = folder
        self._events = events
        self._heartbeat_s = heartbeat_s
        self._wall = wall

        self._interval_s = heartbeat_s
        self._newest_s = 0.0
        self._names: dict[PeerId, str] = {}
        self._points: dict[PeerId, list[ProgressPoint]] = {}
        self._last_write_failed = False
        self._file_has_wrong_times = False

    def load(self) -> None:
        """Reads the file of earlier processes, skipping damaged lines. Blocks."""
        content = self._folder.read(PROGRESS_FILE) or b""
        for line in content.split(b"\n"):
            checksum, _, body = line.partition(b" ")
            if checksum != _checksum(body):
                continue
            self._interval_s, peer, name, rows = json.loads(body)
            points = tuple(ProgressPoint(*row) for row in rows)
            self._add(PeerProgress(peer, name, points))
        self._enforce_bounds()

    def read(self) -> list[PeerProgress]:
        """Returns the points of every peer that has trained."""
        return [
            PeerProgress(peer, self._names[peer], tuple(points))
            for peer, points in self._points.items()
        ]

    async def run(self) -> None:
        """Samples until it is cancelled. A failing disk is reported once and stops nothing."""
        while True:
            until_due_s = self._newest_s + self._interval_s - self._wall()
            await asyncio.sleep(min(max(until_due_s, self._heartbeat_s), self._interval_s))
            self.sample()

    def sample(self) -> None:
        """Takes one sample of all peers."""
        now_s = self._now_s()
        self._record(self._sample_trainers(now_s))

    # ------------------------------------------------------------ sampling

    def _sample_trainers(self, now_s: float) -> list[PeerProgress]:
        samples = []
        for peer in self._peers():
            counters = peer.counters
            points = self._points.get(peer.peer)
            num_recorded_steps = points[-1].num_steps if points else 0
            # A peer that left since the last sample gets one more point.
            is_active = peer.is_live or counters.num_steps > num_recorded_steps
            if is_active and counters.loss is not None:
                point = ProgressPoint(
                    time_s=now_s,
                    num_steps=counters.num_steps,
                    num_tokens=counters.num_tokens,
                    loss=round(counters.loss, 4),
                    epochs=counters.stats.epochs,
                    learning_rate=counters.stats.learning_rate,
                )
                samples.append(PeerProgress(peer.peer, peer.name, (point,)))
        return samples

    # ------------------------------------------------------------ time

    def _now_s(self) -> float:
        """Returns a Unix time that is not before the newest point, whatever the clock says."""
        now_s = round(self._wall(), 1)
        if now_s < self._newest_s:
            self._repair_clock_jump(now_s)
        return max(now_s, self._newest_s)

    def _repair_clock_jump(self, now_s: float) -> None:
        """Moves points back to `now_s` if they were taken while the clock was briefly far ahead.

        "Far" is more than `CLOCK_JUMP_S`, and "briefly" is less. In every other case the present
        reading is taken to be the wrong one.
        """
        times_s: list[float] = []
        for points in self._points.values():
            times_s += [point.time_s for point in points]
        ahead_s = [time_s - now_s for time_s in times_s if time_s > now_s]
        if not ahead_s or len(ahead_s) == len(times_s):
            return
        was_far_ahead = min(ahead_s) > CLOCK_JUMP_S
        was_brief = max(ahead_s) - min(ahead_s) < CLOCK_JUMP_S
        if not (was_far_ahead and was_brief):
            return

        for points in self._points.values():
            points[:] = [replace(point, time_s=min(point.time_s, now_s)) for point in points]
        self._newest_s = now_s
        self._file_has_wrong_times = True

    # ------------------------------------------------------------ storing

    def _record(self, samples: Sequence[PeerProgress]) -> None:
        for sample in samples:
            self._add(sample)
        has_dropped_points = self._enforce_bounds()
        try:
            if has_dropped_points or self._file_has_wrong_times:
                self._folder.replace(PROGRESS_FILE, *map(self._encode, self.read()))
            elif samples:
                self._folder.append(PROGRESS_FILE, b"".join(map(self._encode, samples)))
        except OSError as error:
            if not self._last_write_failed:
                reason = f"{PROGRESS_FILE}: {error.strerror}; the run continues, free some space"
                self._events.emit("progress-not-saved", reason=reason)
            self._last_write_failed = True
        else:
            self._last_write_failed = False
            self._file_has_wrong_times = False

    def _add(self, sample: PeerProgress) -> None:
        self._names[sample.peer] = sample.name
        self._points.setdefault(sample.peer, []).extend(sample.points)
        self._newest_s = max(self._newest_s, sample.points[-1].time_s)

    def _enforce_bounds(self) -> bool:
        """Drops peers and points that exceed the bounds, and returns whether it dropped any."""
        has_dropped = False
        if len(self._points) > 2 * MAX_PEERS:
            kept = sorted(self._points, key=self._priority)[-MAX_PEERS:]
            self._points = {peer: self._points[peer] for peer in kept}
            self._names = {peer: self._names[peer] for peer in kept}
            has_dropped = True

        fair_share = MAX_POINTS // max(1, len(self._points))
        max_points = max(1, min(MAX_POINTS_PER_PEER, fair_share))
        while any(len(points) > max_points for points in self._points.values()):
            for points in self._points.values():
                points[:] = reversed(points[::-2])  # every second point, including the newest
            self._interval_s *= 2
            has_dropped = True
        return has_dropped

    def _priority(self, peer: PeerId) -> tuple[bool, int]:
        """Ranks present peers highest, then those with most points."""
        points = self._points[peer]
        is_present = points[-1].time_s >= self._newest_s
        return is_present, len(points)

    def _encode(self, series: PeerProgress) -> bytes:
        rows = [astuple(point) for point in series.points]
        body = json.dumps([self._interval_s, series.peer, series.name, rows]).encode()
        # The line break comes first, so that a torn write does not damage the next line.
        return b"\n" + _checksum(body) + b" " + body


def _checksum(body: bytes) -> bytes:
    return b"%08x" % zlib.crc32(body)
