"""Works out whether a run's exports fit on the host's disk, and in a free account on the Hub."""

import math
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_bytes, pluralise

FREE_HUB_BYTES = 100e9  # The private storage of a free account. Old revisions count.
FEW_EXPORTS = 100  # A run without a budget is warned once there is room for fewer exports.


@dataclass(frozen=True)
class ExportSpace:
    """The sizes that decide how many more exports fit.

    Attributes:
        export_bytes: The size of one export.
        free_bytes: The free space on the host's disk.
        reserved_bytes: The part of it that the run's own files may still need.
        num_exported: The number of exports so far, including deleted ones.
        num_planned: The number of exports to come, including the final one. It is infinite if the
            run has no budget.
        num_stored: The largest number of those that is on the disk at one time.
    """

    export_bytes: int
    free_bytes: int
    reserved_bytes: int
    num_exported: int
    num_planned: float
    num_stored: float

    def disk_warning(self) -> str:
        """Returns a warning if the disk lacks room for the exports to come, or ""."""
        num_fitting = max(0, self.free_bytes - self.reserved_bytes) // self.export_bytes
        if num_fitting >= _horizon(self.num_stored):
            return ""
        return (
            f"beside the run's own files, the disk has room for {self._describe(num_fitting)}. "
            "The host skips exports that leave no room for the final model. Free some space, or "
            "restart the host with a larger --export-every or with --keep-exports N"
        )

    def hub_warning(self) -> str:
        """Returns a warning if the uploads will exceed a free account's private storage, or ""."""
        num_fitting = max(0, int(FREE_HUB_BYTES // self.export_bytes) - self.num_exported)
        if num_fitting >= _horizon(self.num_planned):
            return ""
        return (
            f"a free account on the Hub has {format_bytes(FREE_HUB_BYTES)} for private "
            f"repositories and their old revisions, which is room for {self._describe(num_fitting)}"
            ". The Hub refuses later uploads, including the final model. Make the repository "
            "public, add storage, or restart the host with a larger --export-every"
        )

    def _describe(self, num_fitting: int) -> str:
        fitting = f"{pluralise(num_fitting, 'more export')} of {format_bytes(self.export_bytes)}"
        if math.isinf(self.num_planned):
            return f"{fitting}, and the run has no budget"
        return f"{fitting}, but the run will make about {self.num_planned:,.0f}"


def _horizon(num_exports: float) -> float:
    return FEW_EXPORTS if math.isinf(num_exports) else num_exports


def count_planned_exports(state: RunState, num_rounds: int | None) -> float:
    """Returns the exports to come, if there is one every `num_rounds` rounds and a final one."""
    if num_rounds is None or state.is_stopping:
        return 1
    if state.progress is None:
        return math.inf
    last_round = state.num_rounds + (state.estimate_rounds_left() or 1)
    return max(0, (last_round - 1) // num_rounds - state.num_rounds // num_rounds) + 1


def count_bytes(folder: Path) -> int:
    """Returns the size of the files below a folder that another process may be changing."""
    sizes = {}  # by inode, because the host links some files
    for parent, _, names in folder.walk():
        for name in names:
            with suppress(FileNotFoundError):
                status = os.lstat(parent / name)
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())
