"""Experiment trackers get each point of a run's curves once, and cannot hold up the host."""

import asyncio
import os
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import psutil
import pytest

from decentra.errors import ConfigError
from decentra.monitoring.tracking import supervisor
from decentra.monitoring.tracking.backends import Backend
from decentra.monitoring.tracking.process import CurveLogger
from decentra.monitoring.tracking.supervisor import Tracker, parse_trackers, run_tracker
from decentra.runtime.event_loop import run_in_background
from decentra.storage.files import Folder
from tests.support.hosting import until
from tests.support.recorder import Recorder
from tests.unit.monitoring.evaluating_run import EvaluatingRun


class ListTracker:
    """Collects the points of one curve, and fails at the round `failing_round`."""

    def __init__(self, folder: Path, curve: str = "held_out_loss/dora") -> None:
        self.points: list[tuple[int, float]] = []
        self.failing_round: int | None = None
        self._folder = Folder(folder / "tracker")
        self._curve = curve

    def start_and_log(self, run: EvaluatingRun, destination: str = "first") -> None:
        backend = Backend(destination, self._log, finish=lambda: None)
        CurveLogger(backend, self._folder).log_new(run.log.read())

    def _log(self, values: dict[str, float], number: int) -> None:
        if number == self.failing_round:
            raise ConnectionError
        if self._curve in values:
            self.points.append((number, values[self._curve]))


def evaluate(run: EvaluatingRun, losses: dict[int, float]) -> None:
    for number, loss in losses.items():
        run.advance_to(number)
        run.report("dora", number, loss)


def test_restarts_and_failures_neither_repeat_nor_skip_a_point(tmp_path: Path) -> None:
    run, tracker = EvaluatingRun(tmp_path), ListTracker(tmp_path)
    evaluate(run, {1: 4.0, 2: 3.0})
    tracker.start_and_log(run)
    evaluate(run, {3: 2.0, 4: 1.0})
    tracker.failing_round = 4
    with pytest.raises(ConnectionError):
        tracker.start_and_log(run)
    tracker.failing_round = None
    tracker.start_and_log(run)

    assert tracker.points == [(0, 4.5), (1, 4.0), (2, 3.0), (3, 2.0), (4, 1.0)]


def test_another_server_gets_the_whole_curve(tmp_path: Path) -> None:
    run, tracker = EvaluatingRun(tmp_path), ListTracker(tmp_path)
    evaluate(run, {1: 4.0})
    tracker.start_and_log(run)
    tracker.start_and_log(run, destination="second")

    assert tracker.points == 2 * [(0, 4.5), (1, 4.0)]


def test_a_metric_gets_a_name_that_all_trackers_accept(tmp_path: Path) -> None:
    run, tracker = EvaluatingRun(tmp_path), ListTracker(tmp_path, "___top_5___/dora")
    run.report("dora", 0, None, logged=(("../top@5 (%", 0.5),))
    tracker.start_and_log(run)

    assert tracker.points == [(0, 0.5)]


def test_an_unknown_or_missing_tracker_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    assert parse_trackers(None) == ()
    with pytest.raises(ConfigError, match="expected tensorboard, wandb, mlflow"):
        parse_trackers("tensorbored")
    with pytest.raises(ConfigError, match="pip install wandb"):
        parse_trackers("wandb")


@pytest.mark.parametrize(("script", "is_hung"), [("exit 1", False), ("exec sleep 60", True)])
def test_a_crashing_tracker_is_restarted_and_a_hung_one_is_killed_at_the_end(
    script: str, is_hung: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts = tmp_path / "starts"
    starts.touch()
    interpreter = tmp_path / "python"
    interpreter.write_text(f"#!/bin/sh\necho $$ >> {starts}\n{script}\n")
    os.chmod(interpreter, 0o700)
    monkeypatch.setattr(sys, "executable", str(interpreter))
    monkeypatch.setattr(supervisor, "FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(supervisor, "EXIT_S", 0.1)
    events = Recorder()

    async def host() -> None:
        async with AsyncExitStack() as stack:
            run_in_background(stack, run_tracker(Tracker.MLFLOW, tmp_path, events))
            await until(lambda: len(starts.read_text().split()) >= (1 if is_hung else 2))

    asyncio.run(host())

    assert bool(events.named("tracker-failed")) != is_hung
    assert not psutil.pid_exists(int(starts.read_text().split()[0]))


def test_metrics_whose_names_differ_only_in_punctuation_keep_their_own_curves(tmp_path) -> None:
    run = EvaluatingRun(tmp_path)
    run.advance_to(1)
    run.report("dora", 1, 2.0, logged=(("r.mean", 1.0), ("r/mean", 2.0), ("r_mean", 3.0)))
    logged: dict[str, float] = {}
    backend = Backend("first", lambda values, _number: logged.update(values), finish=lambda: None)
    CurveLogger(backend, Folder(tmp_path / "tracker")).log_new(run.log.read())
    assert sorted(value for name, value in logged.items() if name.startswith("r_")) == [1, 2, 3]
    assert logged["r_mean/dora"] == 3
