"""Keeps a peer's `PlateauSchedule` on disk, so that a restarted peer goes on at its rate."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any

from pydantic import TypeAdapter
from torch.utils.data import IterableDataset

from decentra.errors import ConfigError
from decentra.ids import Digest, RunId, digest_of
from decentra.recipes.plateau import PlateauSchedule
from decentra.runs.cache import run_state_dir
from decentra.runtime import activity
from decentra.runtime.ranks import Ranks
from decentra.storage.files import Folder

NUM_SAMPLED_ROWS = 256


@dataclass
class SavedSchedule:
    """A schedule, and the conditions under which it holds.

    Attributes:
        schedule: The schedule.
        setup: From `digest_of_setup`.
        phase: The round of the run's newest resume, and the number of its rollbacks. After either,
            the model has something to learn again.
        num_steps: The steps of all the peer's processes that the schedule has seen.
    """

    schedule: PlateauSchedule
    setup: Digest
    phase: tuple[float, float] = (0, 0)
    num_steps: int = 0


def digest_of_setup(rows: Any, epoch_steps: int, learning_rate: float) -> Digest:
    """Returns a digest of a sample of a peer's rows, its steps in an epoch, and its peak rate."""
    stride = max(1, len(rows) // NUM_SAMPLED_ROWS)
    is_stream = isinstance(rows, IterableDataset)  # the run's data set, which never changes
    sample = [] if is_stream else [rows[index] for index in range(0, len(rows), stride)]
    return digest_of(repr((len(rows), epoch_steps, learning_rate, sample)).encode())


class ScheduleFile:
    """The file of one peer in one run. A failure is reported once, and stops no training.

    In a distributed job the file is rank 0's, and all ranks load it together.

    Args:
        run: The run's id.
        peer_seed: `Swarm.seed`, which follows from the peer's id.
    """

    def __init__(self, run: RunId, peer_seed: int) -> None:
        self._path = run_state_dir(run) / f".schedule-{peer_seed}.json"
        self._has_failed = False
        self._ranks = Ranks.connect()

    def load(self, setup: Digest) -> SavedSchedule | None:
        """Returns the schedule of an earlier process with this setup, if there is one."""
        saved = self._read(setup) if self._ranks.is_first else None
        saved_fields = None if saved is None else asdict(saved)
        text = self._ranks.broadcast_bytes(json.dumps(saved_fields).encode())
        if self._ranks.is_first or json.loads(text) is None:
            return saved
        return TypeAdapter(SavedSchedule).validate_python(json.loads(text))

    def _read(self, setup: Digest) -> SavedSchedule | None:
        try:
            saved = TypeAdapter(SavedSchedule).validate_python(json.loads(self._path.read_bytes()))
        except FileNotFoundError:
            return None
        except (OSError, ValueError):
            activity.print_line(f"{self._path} is unreadable; this peer begins at the full rate")
            return None
        return saved if saved.setup == setup else None

    def save(self, saved: SavedSchedule) -> None:
        """Replaces the file."""
        if not self._ranks.is_first:
            return
        content = json.dumps(asdict(saved)).encode()
        try:
            Folder(self._path.parent).replace(self._path.name, content)
        except (OSError, ConfigError) as error:
            if not self._has_failed:
                activity.print_line(
                    f"cannot write {self._path} ({error}); "
                    "after a restart this peer may begin at the full learning rate"
                )
            self._has_failed = True
