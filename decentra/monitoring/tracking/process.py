"""The process that copies a run's curves from the host's directory to one experiment tracker.

It only reads the host's file of evaluations, so the host never waits for it. It logs the remaining
points and exits when its standard input is closed.
"""

import json
import re
import select
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

from decentra.ids import compute_digest
from decentra.monitoring.metrics import run_curves
from decentra.monitoring.tracking.backends import Backend, open_backend
from decentra.monitoring.tracking.supervisor import Tracker
from decentra.protocol.evaluation import PeerEvaluation
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import die_with_parent
from decentra.storage.evaluations import read_evaluations
from decentra.storage.files import Folder

POLL_S = 10.0
LOGGED_FILE = "logged.json"
SUFFIX_CHARS = 6
# Peers choose their names and those of their metrics. MLflow rejects most punctuation.
_PUNCTUATION = re.compile(r"[^\w-]")

Point = tuple[float, str, float]  # the round, the name of the curve, and the value


class CurveLogger:
    """Logs each point once, and remembers across restarts which points it has logged.

    Args:
        backend: The tracker.
        folder: The folder in which the logged points are saved.
    """

    def __init__(self, backend: Backend, folder: Folder) -> None:
        self._backend = backend
        self._folder = folder
        saved = json.loads(folder.read(LOGGED_FILE) or b"{}")
        self._logged: set[Point] = set(map(tuple, saved.get(backend.destination, ())))

    def log_new(self, evaluations: Sequence[PeerEvaluation]) -> None:
        """Logs the points of the run's curves that the tracker does not have, in order of round."""
        points = _latest_points(evaluations)
        self._logged &= points  # the host thins long curves, which bounds this set
        by_round: defaultdict[float, dict[str, float]] = defaultdict(dict)
        for number, name, value in points - self._logged:
            by_round[number][name] = value
        if not by_round:
            return
        try:
            for number, values in sorted(by_round.items()):
                self._backend.log(values, int(number))
                self._logged |= {(number, name, value) for name, value in values.items()}
        finally:
            saved = {self._backend.destination: list(self._logged)}
            self._folder.replace(LOGGED_FILE, json.dumps(saved).encode())


def _latest_points(evaluations: Sequence[PeerEvaluation]) -> set[Point]:
    """Returns the newest value of each curve in each round."""
    curves = {
        (metric, peer): curve
        for metric, peer_curves in run_curves(evaluations).items()
        for peer, curve in peer_curves.items()
    }
    names = {key: "/".join(_PUNCTUATION.sub("_", part) or "_" for part in key) for key in curves}
    counts = Counter(names.values())
    points: set[Point] = set()
    for key, curve in curves.items():
        name = names[key]
        if counts[name] > 1 and name != "/".join(key):  # as for "reward.mean" and "reward/mean"
            name += f"-{compute_digest(json.dumps(key).encode())[:SUFFIX_CHARS]}"
        points |= {(number, name, value) for number, value in dict(curve).items()}
    return points


def main() -> None:
    """Runs the tracker and the run directory that the command line names."""
    die_with_parent()
    tracker, run = Tracker(sys.argv[1]), RunDir(Path(sys.argv[2]))
    folder = Folder(tracker.get_folder(run.root))
    backend = open_backend(tracker, run.manifest(), folder.root)
    logger = CurveLogger(backend, folder)
    is_host_exiting = False
    while not is_host_exiting:
        is_host_exiting = bool(select.select([sys.stdin], [], [], POLL_S)[0])
        logger.log_new(read_evaluations(Folder(run.host)))
    backend.finish()


if __name__ == "__main__":
    main()
