"""Counts what happens to the user's rows, and shows the progress of long passes over them."""

from __future__ import annotations

import sys
import time
from dataclasses import dataclass, field

from decentra.errors import without_escapes

MAX_REASONS = 20  # a template can give each row a reason of its own
MAX_KEPT_ORIGINS = 100
MAX_PRINTED_ORIGINS = 3
PROGRESS_INTERVAL_S = 5.0


@dataclass
class Tally:
    """The rows to which one reason applies.

    Attributes:
        num_rows: Their number.
        origins: Where the first of them are, such as "chats.jsonl, line 7".
    """

    num_rows: int = 0
    origins: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        shown = self.origins[:MAX_PRINTED_ORIGINS]
        num_others = self.num_rows - len(shown)
        others = f"; and {num_others} more" if num_others else ""
        return "; ".join(shown) + others


@dataclass
class RowReport:
    """The counts of a peer's rows. As a string it is a summary for the user.

    Attributes:
        num_read: All rows in the files.
        left_out: The rows that are not trained on, by reason.
        cut: The rows of which only a part is trained on, because they are too long.
        notes: The rows that are trained on with another change, by the change.
    """

    num_read: int = 0
    left_out: dict[str, Tally] = field(default_factory=dict)
    cut: dict[str, Tally] = field(default_factory=dict)
    notes: dict[str, Tally] = field(default_factory=dict)

    @property
    def num_left_out(self) -> int:
        """The number of rows that are not trained on."""
        return sum(tally.num_rows for tally in self.left_out.values())

    @property
    def num_cut(self) -> int:
        """The number of rows that are cut."""
        return sum(tally.num_rows for tally in self.cut.values())

    def __str__(self) -> str:
        lines = [f"rows: {self.num_read} read, {self.num_left_out} left out, {self.num_cut} cut"]
        sections = {"left out": self.left_out, "cut": self.cut, "changed": self.notes}
        for verb, tallies in sections.items():
            for reason, tally in tallies.items():
                lines.append(f"  {tally.num_rows} {verb}: {reason} ({tally})")
        return without_escapes("\n".join(lines))


def count_row(tallies: dict[str, Tally], reason: str, origin: str) -> None:
    """Adds a row to a section of a `RowReport`. Its memory does not grow with the rows."""
    if reason not in tallies and len(tallies) >= MAX_REASONS:
        reason = "other reasons"
    tally = tallies.setdefault(reason, Tally())
    tally.num_rows += 1
    if len(tally.origins) < MAX_KEPT_ORIGINS:
        tally.origins.append(origin)


class RowProgress:
    """Prints a line every few seconds, and so nothing for a short pass."""

    def __init__(self) -> None:
        self._printed_at = time.monotonic()

    def update(self, line: str) -> None:
        """Prints the line to stderr if one is due."""
        if time.monotonic() < self._printed_at + PROGRESS_INTERVAL_S:
            return
        self._printed_at = time.monotonic()
        print(line, file=sys.stderr, flush=True)
