"""The recorded losses stay useful with many peers, across restarts, and with a wrong clock."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import pytest

from decentra.ids import PeerId
from decentra.monitoring.progress import MAX_PEERS, ProgressLog
from decentra.protocol.messages import Counters, Role
from decentra.protocol.roster import PeerRecord
from decentra.storage.files import Folder
from tests.recorder import Recorder


@dataclass
class FakeHost:
    """The peers and the clock that a `ProgressLog` sees."""

    folder: Path
    now_s: float = 0.0
    peers: dict[str, PeerRecord] = field(default_factory=dict)

    def report(self, name: str, counters: Counters, *, is_live: bool = True) -> None:
        self.peers[name] = PeerRecord(
            PeerId(name), name, Role.TRAINER, is_live=is_live, counters=counters
        )

    def open_log(self) -> ProgressLog:
        log = ProgressLog(
            peers=self.peers.values,
            folder=Folder(self.folder),
            events=Recorder(),
            heartbeat_s=1.0,
            wall=lambda: self.now_s,
        )
        log.load()
        return log


def test_ten_thousand_visitors_do_not_displace_a_peer_that_stays(tmp_path: Path) -> None:
    host = FakeHost(tmp_path)
    log = host.open_log()
    for step in range(500):
        host.peers.clear()
        host.report("anna", Counters(step, step, loss=5.0))
        for index in range(20):
            host.report(f"visitor-{step}-{index}", Counters(1, 8, loss=6.0))
        host.now_s += 1
        log.sample()
    points = {series.peer: series.points for series in log.read()}
    assert len(points) <= 2 * MAX_PEERS
    assert len(points[PeerId("anna")]) > 60


@pytest.mark.parametrize("wrong_offset_s", [3e7, -1e9])
def test_one_wrong_clock_reading_spoils_no_other_point(
    tmp_path: Path, wrong_offset_s: float
) -> None:
    start_s = 1e9
    host = FakeHost(tmp_path)
    host.report("anna", Counters(1, 1, loss=1.0))
    log = host.open_log()
    for offset_s in (0, 5, wrong_offset_s, 15, 20):
        host.now_s = start_s + offset_s
        log.sample()

    (series,) = host.open_log().read()
    offsets_s = [point.time_s - start_s for point in series.points]
    assert offsets_s == sorted(offsets_s)
    assert offsets_s[:2] + offsets_s[3:] == [0, 5, 15, 20]
