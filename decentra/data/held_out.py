"""The held-out rows of a public dataset, as a file of its run. The organiser may be hostile.

They are stored with the run, because a peer that joins in a later stage may not reach the first
dataset.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from decentra.config.dataset import MAX_HELD_OUT_ROWS
from decentra.data.normalize import DataRow, normalize_row
from decentra.errors import IntegrityError

IS_HELD_OUT = "it is one of the run's held-out rows"


class _StoredRow(BaseModel):
    model_config = ConfigDict(extra="forbid")

    origin: str = Field(pattern=r"^row [0-9]{1,20}$")
    values: dict[str, Any]
    skip_reason: str | None = Field(None, pattern=r"^[ -~]{1,500}$")
    ends_document: bool = True


class _StoredRows(BaseModel):
    model_config = ConfigDict(extra="forbid")

    rows: list[_StoredRow] = Field(max_length=MAX_HELD_OUT_ROWS)


def encode_held_out(rows: Iterable[DataRow]) -> bytes:
    """Returns the contents of the file, given the result of `DatasetReader.read_all`."""
    stored = []
    for row in rows:
        reason = row.skip_reason and row.skip_reason.encode("ascii", "replace").decode()[:500]
        fields = {"origin": row.origin, "values": row.values, "ends_document": row.ends_document}
        stored.append(fields | {"skip_reason": reason})
    return json.dumps({"rows": stored}).encode()


def decode_held_out(data: bytes) -> list[DataRow]:
    """Parses the result of `encode_held_out`. Raises IntegrityError for anything else."""
    try:
        stored = _StoredRows.model_validate_json(data).rows
    except ValidationError as error:
        problem = error.errors()[0]["msg"]
        raise IntegrityError(
            f"the run's held-out rows are malformed ({problem}); tell its organiser"
        ) from None
    rows = []
    for row in stored:
        if row.skip_reason is not None:
            rows.append(DataRow(row.origin, skip_reason=row.skip_reason))
            continue
        normalized = normalize_row(row.values, row.origin, None)
        rows.append(replace(normalized, ends_document=row.ends_document))
    return rows


class HeldOutFilter:
    """Recognises the held-out rows in another dataset by their text.

    Args:
        held_out: The result of `decode_held_out`. Of a long document it has the first piece.
    """

    def __init__(self, held_out: Sequence[DataRow]) -> None:
        self._values = [row.values for row in held_out if row.skip_reason is None]

    def apply(self, row: DataRow) -> DataRow:
        """Returns the row, or a skipped row in its place if it is held out."""
        if row.values not in self._values:
            return row
        return replace(row, values={}, skip_reason=IS_HELD_OUT)
