"""Collects statistics on data that is skipped, truncated or modified during loading.

The resulting `RowReport` shows users which of their rows and files are not trained on, and why.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from decentra.errors import DataError, without_escapes

# Limits the distinct reasons per report section. A reason can be an error message from a chat
# template, and that message may differ for every row.
MAX_REASONS = 20
MAX_STORED_ORIGINS = 100
MAX_PRINTED_ORIGINS = 3
MAX_PRINTED_FILES = 20
# Training does not begin if more rows fail than both of these limits allow, or over a third.
MAX_FAILED_ROWS = 5
MAX_FAILED_FRACTION = 0.01


@dataclass
class Tally:
    """A counter for the rows or files that are affected for the same reason.

    Attributes:
        num_rows: The number of affected rows or files.
        origins: The locations of the first affected items, such as "chats.jsonl, line 7".
    """

    num_rows: int = 0
    origins: list[str] = field(default_factory=list)

    def describe(self, max_origins: int) -> str:
        """Formats the first `max_origins` locations, followed by the number of remaining items."""
        shown_origins = self.origins[:max_origins]
        num_others = self.num_rows - len(shown_origins)
        others = f"; and {num_others} more" if num_others else ""
        return "; ".join(shown_origins) + others


@dataclass
class RowReport:
    """Data loading statistics for a peer. `str(report)` returns a summary for the user.

    Attributes:
        num_read: The total number of rows read.
        left_out: The rows that are excluded from training, keyed by reason.
        failed: Those of them that are excluded for a fault, rather than on purpose.
        cut: The rows that are truncated because they are too long, keyed by reason.
        notes: The rows that are used but have a remark, such as an unused column, keyed by remark.
        unread: The skipped files and splits, keyed by reason.
    """

    num_read: int = 0
    left_out: dict[str, Tally] = field(default_factory=dict)
    failed: dict[str, Tally] = field(default_factory=dict)
    cut: dict[str, Tally] = field(default_factory=dict)
    notes: dict[str, Tally] = field(default_factory=dict)
    unread: dict[str, Tally] = field(default_factory=dict)

    def add(
        self,
        origin: str,
        *,
        skip_reason: str | None = None,
        is_failure: bool = False,
        cut_reason: str | None = None,
        notes: Iterable[str] = (),
    ) -> None:
        """Records one row, with any reason for skipping or truncating it and any notes."""
        self.num_read += 1
        if skip_reason is not None:
            add_to_tally(self.left_out, skip_reason, origin)
            if is_failure:
                add_to_tally(self.failed, skip_reason, origin)
        if cut_reason is not None:
            add_to_tally(self.cut, cut_reason, origin)
        for note in notes:
            add_to_tally(self.notes, note, origin)

    @property
    def num_left_out(self) -> int:
        """The number of rows that are excluded from training."""
        return sum(tally.num_rows for tally in self.left_out.values())

    @property
    def num_cut(self) -> int:
        """The number of truncated rows."""
        return sum(tally.num_rows for tally in self.cut.values())

    def check_few_failed(self) -> None:
        """Raises DataError if so many rows have failed that the rest may not represent the data."""
        num_failed = sum(tally.num_rows for tally in self.failed.values())
        max_failed = max(MAX_FAILED_ROWS, MAX_FAILED_FRACTION * self.num_read)
        if num_failed <= min(max_failed, self.num_read / 3):
            return
        lines = [f"{num_failed} of {self.num_read} rows cannot be trained on as they are:"]
        for reason, tally in self.failed.items():
            lines.append(f"  {tally.num_rows}: {reason} ({tally.describe(MAX_PRINTED_ORIGINS)})")
        lines.append("Correct them, or pass --columns bad_rows=skip to train on the other rows")
        raise DataError(without_escapes("\n".join(lines)))

    def __str__(self) -> str:
        lines = [
            f"rows: {self.num_read} read, {self.num_left_out} left out, {self.num_cut} truncated"
        ]
        sections = {"left out": self.left_out, "truncated": self.cut, "noted": self.notes}
        for verb, tallies in sections.items():
            for reason, tally in tallies.items():
                origins = tally.describe(MAX_PRINTED_ORIGINS)
                lines.append(f"  {tally.num_rows} {verb}: {reason} ({origins})")
        if self.unread:
            lines.append("not read, unless passed to --data explicitly:")
        for reason, tally in self.unread.items():
            lines.append(f"  {tally.describe(MAX_PRINTED_FILES)}: {reason}")
        return without_escapes("\n".join(lines))


def add_to_tally(tallies: dict[str, Tally], reason: str, origin: str) -> None:
    """Adds a row or file to a `RowReport` section, capping the stored reasons and locations."""
    if reason not in tallies and len(tallies) >= MAX_REASONS:
        reason = "other reasons"
    tally = tallies.setdefault(reason, Tally())
    tally.num_rows += 1
    if len(tally.origins) < MAX_STORED_ORIGINS:
        tally.origins.append(origin)
