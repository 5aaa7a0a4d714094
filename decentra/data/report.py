"""Counts what happens to the user's rows and files. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from decentra.errors import without_escapes

MAX_REASONS = 20  # a template can give each row a reason of its own
MAX_KEPT_ORIGINS = 100
MAX_PRINTED_ORIGINS = 3
MAX_PRINTED_FILES = 20


@dataclass
class Tally:
    """The rows or files to which one reason applies.

    Attributes:
        num_rows: Their number.
        origins: Where the first of them are, such as "chats.jsonl, line 7".
    """

    num_rows: int = 0
    origins: list[str] = field(default_factory=list)

    def describe(self, max_origins: int) -> str:
        """Returns the first origins, and the number of the others."""
        shown = self.origins[:max_origins]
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
        unread: The files and splits that are not read, by reason.
    """

    num_read: int = 0
    left_out: dict[str, Tally] = field(default_factory=dict)
    cut: dict[str, Tally] = field(default_factory=dict)
    notes: dict[str, Tally] = field(default_factory=dict)
    unread: dict[str, Tally] = field(default_factory=dict)

    def add(
        self,
        origin: str,
        *,
        skip_reason: str | None = None,
        cut_reason: str | None = None,
        notes: Iterable[str] = (),
    ) -> None:
        """Counts a row, and what became of it."""
        self.num_read += 1
        if skip_reason is not None:
            add_to_tally(self.left_out, skip_reason, origin)
        if cut_reason is not None:
            add_to_tally(self.cut, cut_reason, origin)
        for note in notes:
            add_to_tally(self.notes, note, origin)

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
        sections = {"left out": self.left_out, "cut": self.cut, "noted": self.notes}
        for verb, tallies in sections.items():
            for reason, tally in tallies.items():
                origins = tally.describe(MAX_PRINTED_ORIGINS)
                lines.append(f"  {tally.num_rows} {verb}: {reason} ({origins})")
        if self.unread:
            lines.append("not read, unless --data names them too:")
        for reason, tally in self.unread.items():
            lines.append(f"  {tally.describe(MAX_PRINTED_FILES)}: {reason}")
        return without_escapes("\n".join(lines))


def add_to_tally(tallies: dict[str, Tally], reason: str, origin: str) -> None:
    """Adds a row or a file to a section of a `RowReport`, in bounded memory."""
    if reason not in tallies and len(tallies) >= MAX_REASONS:
        reason = "other reasons"
    tally = tallies.setdefault(reason, Tally())
    tally.num_rows += 1
    if len(tally.origins) < MAX_KEPT_ORIGINS:
        tally.origins.append(origin)
