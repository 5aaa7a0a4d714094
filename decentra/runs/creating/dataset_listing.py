"""Resolves the `init --dataset` arguments to the list of Parquet files stored in the manifest.

The manifest also specifies the held-out rows and the number of shards, which are the ranges of rows
that the host assigns to peers.

Peers receive only the file list, so they never interpret a repository's metadata.
"""

import math
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

lazy from pyarrow import ArrowException
lazy from pyarrow.parquet import ParquetFile

from decentra.config import ColumnMap, DatasetSpec, parse_config
from decentra.config.columns import get_roles
from decentra.config.dataset import MAX_COLUMNS, MAX_FILES, is_plain_text, quote_path
from decentra.data import preferences
from decentra.data.files import describe_missing_path
from decentra.data.normalize import find_non_votes
from decentra.data.parquet_worker import CACHE_BYTES, MAX_GROUP_BYTES, PIECE_BYTES, check_text_type
from decentra.data.public import hub_folder_url
from decentra.data.public_columns import (
    FileColumns,
    choose_columns,
    find_feedback_columns,
    read_sample,
)
from decentra.data.readers.arrow import PARQUET_BUFFER_BYTES
from decentra.data.remote_file import RemoteFile, describe_server
from decentra.data.report import MAX_PRINTED_FILES, Tally, add_to_tally
from decentra.data.splits import count_held_out_rows, mentions_evaluation
from decentra.data.values import MEDIA_REASON
from decentra.errors import ConfigError, DataError, without_escapes
from decentra.runs.creating.dataset_hub import list_hub
from decentra.runs.creating.dataset_index import list_urls
from decentra.runtime import activity
from decentra.runtime.outages import HUB, Retrier

# The shard count is a trade-off. Small shards reduce the wait for stragglers at the end of an
# epoch, and large shards need fewer messages and downloads.
DEFAULT_NUM_SHARDS = 512
MIN_NUM_SHARDS = 64
MIN_SHARD_ROWS = 16  # A long document counts as one row per `PIECE_BYTES` of text.
MAX_SHARD_ROWS = 8192
# With fewer held-out row ranges than this, entire topics of a sorted dataset may be missed.
FEW_HELD_OUT_RANGES = 8
NUM_DOWNLOADS = 8

_HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(@[\w./-]+)?", re.ASCII)


@dataclass(frozen=True)
class _Listing:
    """The fields of a `UrlListing`, plus the manifest's `source`, `config` and `split`.

    Attributes:
        retrier: Retries the requests to the dataset's server.
        is_hub_name: Whether the user has named a dataset on the Hub rather than a URL.
    """

    source: str
    config: str | None
    split: str | None
    folder_url: str
    names: list[str]
    unread: dict[str, Tally]
    retrier: Retrier
    is_hub_name: bool


@dataclass(frozen=True)
class _Footer:
    """Metadata read from the footer of one Parquet file.

    Attributes:
        columns: The columns that peers download.
        sample: The first rows of the dataset.
        piece_rows: The number of rows in the largest download unit. A unit is a row group, or the
            whole file if the server does not support range requests.
        decoded_bytes: The uncompressed size of `columns` in bytes.
    """

    name: str
    num_bytes: int
    num_rows: int
    all_columns: list[str]
    columns: FileColumns
    column_map: ColumnMap | None
    sample: Sequence[dict[str, Any]]
    piece_rows: int
    decoded_bytes: int


@activity.step("listing the files of the dataset")
def list_dataset(
    names: Sequence[str],
    config: str | None,
    split: str | None,
    columns: ColumnMap | None = None,
    *,
    needs_text: bool,
) -> DatasetSpec:
    """Returns the specification of a public dataset, with its pinned files and row counts.

    Temporary failures and rate limits are waited out. The dataset must be readable without logging
    in, because peers download it anonymously.

    Args:
        names: Either a single Hub dataset (`owner/name`, with an optional `@revision`) or a list
            of http(s) URLs. A URL can be a Parquet file, a folder with an index page (searched
            recursively), or a pattern with `*` in its last path component.
        config: The dataset configuration, or None for the default. For URLs, this is a subfolder.
        split: The split, which defaults to "train". For URLs, only files whose paths contain this
            word are used.
        columns: The column mapping. It is required only if the format is not recognised.
        needs_text: Whether the run is a pretraining run, which requires plain text, not chats.

    Raises:
        ConfigError: If the dataset does not exist, or peers could not train on it.
    """
    if needs_text and (roles := get_roles(columns)) and roles.text is None:
        raise ConfigError(
            "--columns: training from scratch requires plain text; expected text=COLUMN"
        )
    has_hub_name = len(names) == 1 and _HUB_NAME.fullmatch(names[0])
    if has_hub_name and not Path(names[0]).exists():
        if problem := describe_missing_path(names[0]):
            raise ConfigError(f"--dataset: {problem}")
        listing = _list_hub(names[0], config, split)
    else:
        retrier = Retrier(describe_server(names[0]), is_known=False)
        url_listing = list_urls(names, config, split, retrier)
        url = url_listing.folder_url
        listing = _Listing(
            url,
            config,
            split,
            url,
            url_listing.names,
            url_listing.unread,
            retrier,
            is_hub_name=False,
        )
    _print_unread(listing.unread)
    if not 1 <= len(listing.names) <= MAX_FILES:
        raise ConfigError(
            f"--dataset {names[0]}: expected 1 to {MAX_FILES} Parquet files, "
            f"got {len(listing.names)}; choose another --dataset-config or --dataset-split"
        )
    footers = _read_footers(listing, columns, needs_text=needs_text)
    used_files = Tally(len(footers), [footer.name for footer in footers])
    activity.print_line(f"--dataset: read: {used_files.describe(MAX_PRINTED_FILES)}")
    if suspicious := [footer.name for footer in footers if mentions_evaluation(footer.name)]:
        activity.print_line(
            "--dataset: peers also train on files whose names suggest a test split: "
            f"{Tally(len(suspicious), suspicious).describe(MAX_PRINTED_FILES)}"
        )
    non_votes = _find_non_votes(footers[0])
    for name in sorted(non_votes):
        for warning in preferences.describe_ignored_feedback(name):
            activity.print_line(f"--dataset: {warning}")
    required = [name for name in footers[0].columns.required if name not in non_votes]
    used_columns = sorted([*required, *_choose_context(footers)])
    all_columns = {name for footer in footers for name in footer.all_columns}
    if unused_columns := sorted(all_columns.difference(used_columns)):
        activity.print_line(f"--dataset: unused columns: {', '.join(unused_columns)!r:.500}")
    if not _fits_memory(footers):
        activity.print_line(
            "--dataset: the dataset is too large to shuffle row by row, so its shards are "
            "shuffled; if it is sorted by label, publish a shuffled copy"
        )
    num_rows = sum(footer.num_rows for footer in footers)
    num_held_out_rows = count_held_out_rows(num_rows)
    num_ranges = _num_held_out_ranges(footers, num_held_out_rows)
    if num_ranges < min(FEW_HELD_OUT_RANGES, num_held_out_rows):
        activity.print_line(
            f"--dataset: the held-out rows come from few ranges ({num_ranges}), since each needs a "
            "large download. If the dataset is sorted, the held-out loss covers only a few topics; "
            "publish a shuffled copy, or a copy with smaller row groups"
        )
    fields = {
        "source": listing.source,
        "config": listing.config,
        "split": listing.split,
        "columns": used_columns,
        "column_map": footers[0].column_map,
        "is_shuffled": _fits_memory(footers),
        "num_held_out_rows": num_held_out_rows,
        "num_held_out_places": num_ranges,
        "num_shards": _num_shards(footers, num_rows - num_held_out_rows),
        "files": [
            {"name": footer.name, "num_bytes": footer.num_bytes, "num_rows": footer.num_rows}
            for footer in footers
        ],
    }
    return parse_config(DatasetSpec, fields, "--dataset")


def _list_hub(name_and_revision: str, config: str | None, split: str | None) -> _Listing:
    split = split or "train"
    retrier = Retrier(HUB, is_known=False)
    listing = list_hub(name_and_revision, config, split, retrier)
    skipped_files: dict[str, Tally] = {}
    for other in listing.other_splits:
        add_to_tally(skipped_files, "another split", other)
    url = hub_folder_url(listing.source)
    return _Listing(
        listing.source,
        listing.config,
        split,
        url,
        listing.names,
        skipped_files,
        retrier,
        is_hub_name=True,
    )


def _print_unread(skipped_files: dict[str, Tally]) -> None:
    for reason, tally in skipped_files.items():
        line = f"--dataset: left out ({reason}): {tally.describe(MAX_PRINTED_FILES)}"
        activity.print_line(without_escapes(line))


def _read_footers(
    listing: _Listing, requested_columns: ColumnMap | None, *, needs_text: bool
) -> list[_Footer]:
    """Reads the Parquet footers in parallel and returns the footers of the non-empty files."""
    read = partial(
        _read_footer, listing, requested_columns=requested_columns, needs_text=needs_text
    )
    # Reading the first file anonymously shows that peers can read the dataset. The user's token
    # then raises the Hub's rate limit for the other files.
    all_footers = [read(listing.names[0], with_token=False)]
    read_other = partial(read, with_token=listing.is_hub_name, sample=all_footers[0].sample or None)
    pool = ThreadPoolExecutor(NUM_DOWNLOADS)
    try:
        for footer in pool.map(read_other, listing.names[1:]):
            all_footers.append(footer)
            activity.set_progress(f"{len(all_footers):,} of {len(listing.names):,} files")
    except BaseException:
        listing.retrier.cancel()  # Otherwise a thread that waits would keep the process alive.
        raise
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
    footers = [footer for footer in all_footers if footer.num_rows]
    if empty_names := [footer.name for footer in all_footers if not footer.num_rows]:
        _print_unread({"no rows": Tally(len(empty_names), empty_names)})
    if not footers:
        raise DataError(f"--dataset {listing.source}: the files contain no rows")
    required = footers[0].columns.required
    for footer in footers:
        if footer.columns.required != required:
            raise DataError(
                f"--dataset: {footers[0].name} has columns {', '.join(required)}, "
                f"but {footer.name} has {', '.join(footer.columns.required)}; "
                "all files must have the same columns"
            )
    return footers


def _read_footer(
    listing: _Listing,
    name: str,
    requested_columns: ColumnMap | None,
    *,
    needs_text: bool,
    with_token: bool,
    sample: Sequence[dict[str, Any]] | None = None,
) -> _Footer:
    """Reads a file's footer, and also its first rows unless `sample` has another file's."""
    url = listing.folder_url + quote_path(name)
    with RemoteFile(url, None, listing.retrier, with_token=with_token) as remote:
        try:
            parquet = ParquetFile(remote, buffer_size=PARQUET_BUFFER_BYTES, pre_buffer=False)
            names = parquet.schema_arrow.names
            column_map = requested_columns
            if needs_text and not get_roles(column_map):
                column_map = _with_text_column(names, column_map)
            if sample is None:
                sample = read_sample(parquet, column_map)
        except (ArrowException, OSError, ValueError) as error:
            raise DataError(f"{url}: cannot be read as Parquet: {error!r:.200}") from None
        chosen = choose_columns(url, parquet, column_map, sample)
        if is_plain_text(chosen.required, column_map):
            check_text_type(url, parquet.schema_arrow.field(chosen.required[0]))
        metadata = parquet.metadata
    columns = (*chosen.required, *chosen.context)
    groups = [metadata.row_group(index) for index in range(metadata.num_row_groups)]
    sizes = [_decoded_bytes(group, columns) for group in groups]
    if max(sizes, default=0) > MAX_GROUP_BYTES:
        raise DataError(
            f"{url} has a row group of {max(sizes) >> 20} MiB, and peers decode at most "
            f"{MAX_GROUP_BYTES >> 20} MiB at a time; write it with a smaller row_group_size"
        )
    group_rows = max((group.num_rows for group in groups), default=0)
    piece_rows = group_rows if remote.has_ranges else metadata.num_rows
    return _Footer(
        name,
        remote.size,
        metadata.num_rows,
        names,
        chosen,
        column_map,
        sample,
        piece_rows,
        sum(sizes),
    )


def _with_text_column(names: list[str], options: ColumnMap | None) -> ColumnMap:
    """Returns the options with the usual column of a pretraining dataset as the text."""
    is_code = "content" in names and "text" not in names
    return (options or ColumnMap()).model_copy(update={"text": "content" if is_code else "text"})


def _find_non_votes(footer: _Footer) -> set[str]:
    """Returns the columns that are named like good/bad ratings but hold class labels or scores."""
    required = footer.columns.required
    feedback = find_feedback_columns(required, get_roles(footer.column_map))
    sample = [{name: raw.get(name) for name in required} for raw in footer.sample]
    return feedback & find_non_votes(sample, footer.column_map)


def _choose_context(footers: Sequence[_Footer]) -> list[str]:
    """Returns the columns with context in any file, followed by some that may have it."""
    kinds = {name: kind for footer in footers for name, kind in footer.columns.context.items()}
    for name in sorted(name for name in kinds if kinds[name] == "media"):
        activity.print_line(f"--dataset: left out ({MEDIA_REASON}): rows with {name!r:.80}")
    known = sorted(filter(kinds.get, kinds))
    num_free = max(0, MAX_COLUMNS - len(footers[0].columns.required) - len(known))
    return known + sorted(kinds.keys() - known)[:num_free]


def _decoded_bytes(group: Any, columns: tuple[str, ...]) -> int:
    chunks = [group.column(index) for index in range(group.num_columns)]
    prefixes = tuple(f"{column}." for column in columns)
    requested = [chunk for chunk in chunks if f"{chunk.path_in_schema}.".startswith(prefixes)]
    return sum(chunk.total_uncompressed_size for chunk in requested)


def _fits_memory(footers: Sequence[_Footer]) -> bool:
    return sum(footer.decoded_bytes for footer in footers) <= CACHE_BYTES


def _num_held_out_ranges(footers: Sequence[_Footer], num_held_out_rows: int) -> int:
    """Returns the number of separate row ranges to hold out.

    For a large dataset the number is limited, because each range requires a download.
    """
    if _fits_memory(footers):
        return max(1, num_held_out_rows)
    piece_bytes = max(
        footer.decoded_bytes * footer.piece_rows / footer.num_rows for footer in footers
    )
    return max(1, min(num_held_out_rows, int(CACHE_BYTES / piece_bytes)))


def _num_shards(footers: Sequence[_Footer], num_rows: int) -> int:
    row_bytes = sum(footer.decoded_bytes for footer in footers) / num_rows
    min_rows = math.ceil(MIN_SHARD_ROWS * PIECE_BYTES / max(PIECE_BYTES, row_bytes))
    shard_rows = min(MAX_SHARD_ROWS, max(min_rows, num_rows // DEFAULT_NUM_SHARDS))
    if not _fits_memory(footers):
        # Enlarge the shards so that a peer does not download a large row group per small shard.
        piece_rows = max(footer.piece_rows for footer in footers)
        shard_rows = max(shard_rows, min(piece_rows, num_rows // MIN_NUM_SHARDS))
    return max(1, num_rows // shard_rows)
