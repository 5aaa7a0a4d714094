"""Chooses the columns of a public dataset that peers download.

Peers apply the same rules to a row as to local data, so they need each column that has a role,
rates the answers, or may be `context`. Other columns are left out to save traffic. If peers would
have to download media only to skip its rows, the dataset is refused instead.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

lazy from pyarrow import types

from decentra.config import ColumnMap
from decentra.config.columns import get_roles
from decentra.config.dataset import is_plain_text
from decentra.data import preferences
from decentra.data.advice import without_metadata
from decentra.data.columns import check_columns, collect_cells
from decentra.data.context import HOW_TO_IGNORE, ContextKind, find_context_kind
from decentra.data.normalize import KNOWN_COLUMNS, PAIR_PROMPT_COLUMNS, find_column, find_format
from decentra.data.readers import decode_table
from decentra.data.rows import NUM_SAMPLE_ROWS
from decentra.data.values import MEDIA_REASON, is_empty
from decentra.errors import DataError

MAX_SMALL_MEDIA_BYTES = 1 << 20  # Per file. A column of paths or URLs usually has less.
_PLACEHOLDER = "?"  # Stands for the cells of a column that is not sampled.
_MEDIA_PLACEHOLDER = frozendict(bytes=b"?", path=None)


@dataclass(frozen=True)
class FileColumns:
    """The columns to download from one Parquet file.

    Attributes:
        required: Those with a role or a rating, which all files must have.
        context: Those that have context, with its kind, or None if the sample has not shown it.
    """

    required: tuple[str, ...]
    context: dict[str, ContextKind | None]


def read_sample(parquet: Any, columns: ColumnMap | None) -> list[dict[str, Any]]:
    """Returns the first rows of a `ParquetFile`, without its media. Plain text is not sampled."""
    names = parquet.schema_arrow.names
    if is_plain_text(tuple(without_metadata(names)), columns):
        return []
    light_names = [field.name for field in parquet.schema_arrow if not _is_embedded(field.type)]
    batches = parquet.iter_batches(NUM_SAMPLE_ROWS, columns=light_names, use_threads=False)
    batch = next(batches, None) if light_names else None
    return [] if batch is None else [dict.fromkeys(names) | row for row in decode_table(batch)]


def choose_columns(
    url: str, parquet: Any, columns: ColumnMap | None, sample: Sequence[dict[str, Any]]
) -> FileColumns:
    """Returns the columns to download from a `ParquetFile`.

    Args:
        url: The file's location, for error messages.
        parquet: The file.
        columns: The organiser's `--columns`.
        sample: The result of `read_sample` for the dataset's first file.

    Raises:
        DataError: If the format is unknown, or peers could not apply the rule for context.
    """
    fields = {field.name: field.type for field in parquet.schema_arrow}
    rows = [{name: raw.get(name) for name in fields} for raw in sample or [{}]]
    check_columns(url, rows, columns)
    required = _find_required(list(fields), get_roles(columns))
    is_document = is_plain_text(required, columns)
    sizes, filled_names = _measure_columns(parquet)
    cells = collect_cells(rows)

    context: dict[str, ContextKind | None] = {}
    for name in filled_names.difference(required):
        if find_column(columns.ignore if columns else (), name) is not None:
            continue
        values = [raw[name] for raw in rows if not is_empty(raw[name])]
        if _is_embedded(fields[name]):
            values = [dict(_MEDIA_PLACEHOLDER)]
        elif not values and not types.is_boolean(fields[name]):
            values = [1 if types.is_primitive(fields[name]) else _PLACEHOLDER]
        kinds = (find_context_kind(name, value, is_document=is_document) for value in values)
        kind = next(filter(None, kinds), None)
        is_unseen = not is_document and cells[name] in (None, "", "[]", [])
        if kind or (is_unseen and not types.is_primitive(fields[name])):
            context[name] = kind

    max_bytes = max(MAX_SMALL_MEDIA_BYTES, sum(sizes[name] for name in required))
    for name, kind in sorted(context.items()):
        if is_document or (kind == "media" and sizes[name] > max_bytes):
            contents = MEDIA_REASON if kind == "media" else "context that plain text would lack"
            raise DataError(
                f"{url}: the column {name!r:.80} has {contents}. Publish a copy without the rows "
                f"that need it, or, {HOW_TO_IGNORE}"
            )
    return FileColumns(required, context)


def _measure_columns(parquet: Any) -> tuple[Counter[str], set[str]]:
    """Returns each column's uncompressed size in bytes, and the columns that may have values."""
    sizes = Counter[str]()
    filled_names = set()
    metadata = parquet.metadata
    names = sorted(parquet.schema_arrow.names, key=len, reverse=True)
    paths = [f"{metadata.schema.column(index).path}." for index in range(metadata.num_columns)]
    owners = [next(name for name in names if path.startswith(f"{name}.")) for path in paths]
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        for index, name in enumerate(owners):
            chunk = group.column(index)
            sizes[name] += chunk.total_uncompressed_size
            if chunk.statistics is None or chunk.statistics.num_values:
                filled_names.add(name)
    null_names = {field.name for field in parquet.schema_arrow if types.is_null(field.type)}
    return sizes, filled_names - null_names


def find_feedback_columns(names: Collection[str], roles: ColumnMap | None) -> set[str]:
    """Returns the columns that may contain ratings of the answers and are not trained on."""
    if roles is None:
        is_text = find_format(names) == "text"
        trained: set[str | None] = set(preferences.find_pair(names) or ())
    else:
        is_text = roles.text is not None
        trained = {find_column(names, name) for name in roles.names}
    return set() if is_text else set(filter(preferences.is_feedback_name, names)) - trained


def _find_required(names: list[str], roles: ColumnMap | None) -> tuple[str, ...]:
    if roles is not None:
        requested = {find_column(names, name) for name in roles.names}
    elif pair := preferences.find_pair(names):
        requested = {*KNOWN_COLUMNS, *PAIR_PROMPT_COLUMNS, *pair}
    else:
        requested = {"text"} if find_format(names) == "text" else set(KNOWN_COLUMNS)
    requested.update(find_feedback_columns(names, roles))
    return tuple(sorted(name for name in names if name in requested))


def _is_embedded(arrow_type: Any) -> bool:
    """Returns whether a type contains an image or audio feature of the datasets library."""
    if types.is_struct(arrow_type):
        names = {field.name for field in arrow_type}
        is_feature = {"bytes", "path"} <= names or {"array", "sampling_rate"} <= names
        return is_feature or any(_is_embedded(field.type) for field in arrow_type)
    return hasattr(arrow_type, "value_type") and _is_embedded(arrow_type.value_type)
