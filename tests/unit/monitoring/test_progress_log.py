"""Losses over time stay useful however many peers came."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentra.ids import PeerId
from decentra.monitoring.progress import MAX_PEERS, ProgressLog
from decentra.protocol.messages import Counters, Role
from decentra.protocol.roster import PeerRecord
from decentra.storage.files import Folder
from tests.recorder import Recorder


def test_ten_thousand_visitors_leave_the_curve_of_one_that_stays(tmp_path: Path) -> None:
    here, now = list[PeerRecord](), [0.0]
    log = ProgressLog(lambda: here, Folder(tmp_path), Recorder(), 1.0, lambda: now[0])
    for number in range(500):
        visitors = [
            PeerRecord(
                PeerId(f"v{number}-{i}"),
                "visitor",
                Role.TRAINER,
                is_live=True,
                counters=Counters(1, 8, loss=6.0),
            )
            for i in range(20)
        ]
        here[:] = [
            PeerRecord(
                PeerId("anna"),
                "anna",
                Role.TRAINER,
                is_live=True,
                counters=Counters(number, number, loss=5.0),
            ),
            *visitors,
        ]
        now[0] += 1
        log.note()
    found = {one.peer: one.points for one in log.read()}
    assert len(found) <= 2 * MAX_PEERS
    assert len(found[PeerId("anna")]) > 60


def test_the_shared_models_loss_is_the_mean_of_what_peers_found(tmp_path: Path) -> None:
    """With the time at which it changed last, also after a restart."""
    here = [
        PeerRecord(
            PeerId(name),
            name,
            Role.TRAINER,
            is_live=True,
            counters=Counters(shared_loss=now, first_loss=first),
        )
        for name, now, first in (("anna", 2.0, 5.0), ("ben", 3.0, 6.0), ("cleo", None, None))
    ]
    now = [100.0]
    log = ProgressLog(lambda: here, Folder(tmp_path), Recorder(), 1.0, lambda: now[0])
    for now[0] in (101.0, 102.0):
        log.note()
    assert log.held_out() == (2.5, 5.5, 101.0)
    again = ProgressLog(lambda: here, Folder(tmp_path), Recorder(), 1.0, lambda: 200.0)
    again.load()
    again.note()
    assert again.held_out() == (2.5, 5.5, 101.0)


def test_a_measurement_counts_until_it_is_old(tmp_path: Path) -> None:
    losses, now = {"anna": 5.0, "ben": 5.0}, [0.0]
    here = [PeerId(name) for name in losses]

    def peers() -> list[PeerRecord]:
        return [
            PeerRecord(
                name,
                name,
                Role.TRAINER,
                is_live=False,
                counters=Counters(shared_loss=losses[name], first_loss=6.0),
            )
            for name in here
        ]

    log = ProgressLog(peers, Folder(tmp_path), Recorder(), 1.0, lambda: now[0])
    for now[0], name, loss, mean in (
        (10.0, "anna", 4.0, 4.5),
        (20.0, "ben", 3.0, 3.0),
        (100.0, "anna", 2.0, 2.0),
        (110.0, "ben", 1.0, 1.5),
    ):
        losses[name] = loss
        log.note()
        assert log.held_out() == (mean, 6.0, now[0])


@pytest.mark.parametrize("wrong_s", [3e7, -1e9])
def test_one_wrong_reading_of_the_clock_spoils_no_other_point(
    tmp_path: Path, wrong_s: float
) -> None:
    anna, now = (
        PeerRecord(
            PeerId("anna"), "anna", Role.TRAINER, is_live=True, counters=Counters(1, 1, loss=1.0)
        ),
        [0.0],
    )
    log = ProgressLog(lambda: [anna], Folder(tmp_path), Recorder(), 5.0, lambda: 1e9 + now[0])
    for now[0] in (0, 5, wrong_s, 15, 20):
        log.note()
    again = ProgressLog(list, Folder(tmp_path), Recorder(), 5.0)
    again.load()
    times = [point.time_s - 1e9 for point in again.read()[0].points]
    assert times == sorted(times)
    assert times[:2] + times[3:] == [0, 5, 15, 20]
