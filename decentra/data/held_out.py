"""Serializes the held-out (validation) rows of a public dataset so that a run can distribute them.

A run can have several stages, each with its own dataset. The held-out rows come from the first
stage's dataset. A peer that joins in a later stage may not have access to that dataset, so the rows
are stored with the run. Peers parse the file as untrusted input, because the organiser may be
malicious.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from pydantic import BaseModel, Field, ValidationError

from decentra.config import ColumnMap
from decentra.config.dataset import MAX_HELD_OUT_ROWS
from decentra.data.normalize import DataRow, normalize_row
from decentra.errors import IntegrityError

IS_HELD_OUT = "one of the run's held-out rows"


class _StoredRow(BaseModel):
    origin: str = Field(pattern=r"^row [0-9]{1,20}$")
    values: dict[str, Any]
    skip_reason: str | None = Field(None, pattern=r"^[ -~]{1,500}$")
    ends_document: bool = True
    is_failure: bool = False


class _StoredRows(BaseModel):
    rows: list[_StoredRow] = Field(max_length=MAX_HELD_OUT_ROWS)


def encode_held_out(rows: Iterable[DataRow]) -> bytes:
    """Serializes the rows returned by `DatasetReader.read_all` as JSON."""
    stored = []
    for row in rows:
        reason = row.skip_reason and row.skip_reason.encode("ascii", "replace").decode()[:500]
        fields = {"origin": row.origin, "values": row.values, "ends_document": row.ends_document}
        failure = {"is_failure": True} if row.is_failure else {}
        stored.append(fields | {"skip_reason": reason} | failure)
    return json.dumps({"rows": stored}).encode()


def decode_held_out(data: bytes, columns: ColumnMap | None = None) -> list[DataRow]:
    """Parses the output of `encode_held_out`, with the options but not the roles of `columns`.

    Raises:
        IntegrityError: If the data is malformed.
    """
    try:
        stored = _StoredRows.model_validate_json(data).rows
    except ValidationError as error:
        problem = error.errors()[0]["msg"]
        raise IntegrityError(
            f"the run's held-out rows are malformed ({problem}); contact the organiser"
        ) from None
    rows = []
    for row in stored:
        if row.skip_reason is not None:
            rows.append(DataRow(row.origin, skip_reason=row.skip_reason, is_failure=row.is_failure))
            continue
        normalized = normalize_row(row.values, row.origin, columns and columns.without_roles())
        rows.append(replace(normalized, ends_document=row.ends_document))
    return rows


class HeldOutFilter:
    """Excludes the held-out rows from another dataset by comparing row contents.

    Args:
        held_out: The held-out rows, as returned by `decode_held_out`. Long documents are
            represented by their first chunk only.
    """

    def __init__(self, held_out: Sequence[DataRow]) -> None:
        self._values = [row.values for row in held_out if row.skip_reason is None]

    def apply(self, row: DataRow) -> DataRow:
        """Returns the row unchanged, or an empty row marked as skipped if the row is held out."""
        if row.values not in self._values:
            return row
        return replace(row, values={}, skip_reason=IS_HELD_OUT)
