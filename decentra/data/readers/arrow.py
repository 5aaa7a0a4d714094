"""Reads Parquet and Arrow files, saved datasets and Hub datasets, with their original values."""

import json
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from itertools import chain
from tempfile import TemporaryDirectory
from typing import Any

lazy from datasets import load_dataset, load_from_disk
lazy from pyarrow import JsonType, ipc, memory_map, types
lazy from pyarrow.parquet import ParquetFile

from decentra.data.readers.source import DataFile, RawRows
from decentra.data.report import add_to_tally
from decentra.data.splits import choose_split
from decentra.data.values import NULL_OR_ABSENT
from decentra.runtime.outages import HUB, Retrier, raise_hidden_outages

BATCH_ROWS = 100
PARQUET_BUFFER_BYTES = 1 << 20
ARROW_FILE_MARK = b"ARROW1"


def read_parquet(source: DataFile) -> RawRows:
    """Streams a Parquet file page by page, so memory does not depend on its row groups."""
    with source.path.open("rb") as file:  # `load_dataset` would treat the path as a glob pattern.
        parquet = ParquetFile(file, buffer_size=PARQUET_BUFFER_BYTES, pre_buffer=False)
        yield from _number_rows(parquet.iter_batches(BATCH_ROWS, use_threads=False))


def read_arrow(source: DataFile) -> RawRows:
    """Streams a file in Arrow's file format, or in its stream format as datasets writes it."""
    with memory_map(str(source.path)) as file:
        if file.read_at(len(ARROW_FILE_MARK), 0) == ARROW_FILE_MARK:
            reader = ipc.open_file(file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
        else:
            batches = ipc.open_stream(file)
        yield from _number_rows(
            batch.slice(start, BATCH_ROWS)
            for batch in batches
            for start in range(0, len(batch), BATCH_ROWS)
        )


def read_dataset(source: DataFile) -> RawRows:
    """Streams one split of a folder written by `save_to_disk`, or of a dataset on the Hub."""
    path = source.path
    with TemporaryDirectory() as lock_folder:  # HF_HOME may be shared or read-only.
        if path.exists():
            loaded = load_from_disk(str(path))
        else:
            load = partial(load_dataset, str(path), streaming=True, cache_dir=lock_folder)
            loaded = Retrier(HUB, is_known=False).call(raise_hidden_outages()(load))
        splits = loaded if isinstance(loaded, dict) else {"train": loaded}
        dataset = splits.pop(choose_split(str(path), list(splits), source.split))
        for other in splits:
            add_to_tally(source.report.unread, "another split", f"{path}:{other}")
        yield from _number_rows(dataset.with_format("arrow").iter(BATCH_ROWS))


def _number_rows(tables: Iterable[Any]) -> RawRows:
    rows = chain.from_iterable(map(decode_table, tables))
    for number, row in enumerate(rows, start=1):
        yield f"row {number}", row


def decode_table(table: Any) -> Iterator[dict[str, Any]]:
    """Yields the rows of an Arrow table as dicts, restoring their original Python values.

    `ClassLabel` ids from the datasets library are replaced with their class names. A null inside
    an object becomes `NULL_OR_ABSENT`.

    Raises:
        ValueError: If two columns have the same name.
    """
    if len(set(table.schema.names)) < len(table.schema):
        raise ValueError("two columns have the same name; rename one")
    class_names = _class_names((table.schema.metadata or {}).get(b"huggingface", b"{}"))
    for stored in table.to_pylist():
        row = {field.name: _decode_value(stored[field.name], field.type) for field in table.schema}
        for column in class_names.keys() & row.keys():
            row[column] = _decode_class_labels(row[column], class_names[column])
        yield row


@lru_cache(maxsize=1)
def _class_names(metadata: bytes) -> dict[str, list[str]]:
    """Returns the class names for each column whose type is `ClassLabel` or a list of it."""
    class_names = {}
    for column, feature in json.loads(metadata).get("info", {}).get("features", {}).items():
        item = feature[0] if isinstance(feature, list) else feature.get("feature", feature)
        if isinstance(item, dict) and item.get("_type") == "ClassLabel":
            class_names[column] = item["names"]
    return class_names


def _decode_class_labels(value: Any, names: list[str]) -> Any:
    if isinstance(value, list):
        return [_decode_class_labels(item, names) for item in value]
    if not isinstance(value, int):
        return value
    return names[value] if 0 <= value < len(names) else None  # An id of -1 means "no label".


def _decode_value(value: Any, arrow_type: Any) -> Any:
    if isinstance(value, str) and isinstance(arrow_type, JsonType):
        return json.loads(value)
    if isinstance(value, list) and types.is_map(arrow_type):
        return {str(key): _decode_value(item, arrow_type.item_type) for key, item in value}
    if isinstance(value, list) and hasattr(arrow_type, "value_type"):
        return [_decode_value(item, arrow_type.value_type) for item in value]
    if isinstance(value, dict):
        return {
            field.name: NULL_OR_ABSENT if item is None else _decode_value(item, field.type)
            for field, item in zip(arrow_type, value.values(), strict=True)
        }
    return value
