"""Describes a run's public dataset in the manifest.

The description comes from the organiser, so it is validated as untrusted input.

Rows (examples) are numbered in reading order, and `DatasetSpec.stored_row` maps a row number to the
row's position in the files. The highest row numbers are held out for validation. The remaining rows
are split into shards, which are the ranges of rows that the host assigns to peers.

Shard numbers are unbounded: each epoch uses the next `num_shards` numbers and visits the shards in
a different order. `DatasetSpec.seed` determines the row order and the shard order, but does not
affect which rows are held out.
"""

import math
import re
from bisect import bisect_right
from functools import cached_property, lru_cache
from typing import Annotated, Any
from urllib.parse import quote, unquote

from pydantic import Field, model_validator

from decentra.config.columns import ColumnMap, ColumnName, get_roles
from decentra.config.sections import FrozenConfig
from decentra.ids import compute_digest

MAX_FILES = 4096
MAX_COLUMNS = 32
MAX_FILE_BYTES = 1 << 40
MAX_FILE_ROWS = 1 << 36
MAX_HELD_OUT_ROWS = 64
MAX_PATH_CHARS = 150
NUM_SEEDS = 1 << 32
FIRST_GUEST_SHARD = 1 << 50
NUM_STRATA = 16
# The branch in which the Hub stores its Parquet conversion of a dataset, and its file paths.
# A split with more than 10,000 files is spread over numbered folders.
CONVERTED_BRANCH = "refs/convert/parquet"
CONVERTED_FILE = re.compile(r"(?P<config>[^/]+)/(?P<split>[^/]+?)(-part\d+)?/\d{4,}\.parquet")

_PINNED_HUB_NAME = re.compile(r"\w[\w.-]{0,95}/\w[\w.-]{0,95}@[0-9a-f]{40}", re.ASCII)
# These patterns reject URLs that could disguise the server: chained URLs, and URLs with a user
# name, a query string or an escaped host name.
_HOST = r"(?:[A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:]{2,39}\])(?::[0-9]{1,5})?"
_FOLDER_URL = re.compile(rf"https?://{_HOST}/((?:[\w.~=+%-]+/)*)", re.ASCII)
_SERVER = re.compile(r"([^/]*//[^/]*)?(.*)", re.DOTALL)
# `str.isprintable` rejects these spaces and joiners, but they are allowed in file names because
# many writing systems use them.
_SPACES_AND_JOINERS = re.compile("[\xa0\u2000-\u200d\u202f\u3000]")
_DRIVE = re.compile(r"[A-Za-z]:")
# The fields that `DatasetSpec.id` covers. The list never grows, because all releases must compute
# the same id.
_ID_FIELDS: dict[str, Any] = {
    "source": True,
    "config": True,
    "split": True,
    "columns": True,
    "column_map": {"prompt", "answer", "messages", "system", "text"},
    "seed": True,
    "is_shuffled": True,
    "num_held_out_rows": True,
    "num_held_out_places": True,
    "num_shards": True,
    "files": {"__all__": {"name", "num_bytes", "num_rows"}},
}

_Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.+=-]{0,99}$")]


def is_pinned_hub_name(text: str) -> bool:
    """Returns whether `text` has the form `owner/name@commit`, which pins a Hub revision."""
    return _PINNED_HUB_NAME.fullmatch(text) is not None and ".." not in text


def is_folder_url(text: str) -> bool:
    """Returns whether `text` is a plain http(s) URL that ends with a slash."""
    match = _FOLDER_URL.fullmatch(text)
    return match is not None and all(map(_is_plain_name, unquote(match[1]).split("/")[:-1]))


def is_parquet_name(text: str) -> bool:
    """Returns whether `text` is a relative Parquet file path that cannot escape its folder."""
    is_parquet = text.lower().endswith(".parquet") and len(text) <= MAX_PATH_CHARS
    return is_parquet and all(map(_is_plain_name, text.split("/")))


def _is_plain_name(name: str) -> bool:
    """Returns whether `name` is a single printable path component that allows no traversal."""
    # A server may percent-decode a URL twice, and Windows strips trailing dots and spaces.
    unescaped = unquote(name)
    has_separator = "/" in unescaped or "\\" in unescaped or _DRIVE.match(unescaped)
    is_printable = _SPACES_AND_JOINERS.sub("", name).isprintable()
    is_decoded = is_printable and "\N{REPLACEMENT CHARACTER}" not in name
    return is_decoded and not has_separator and bool(unescaped.strip(". "))


def is_plain_text(columns: tuple[str, ...], column_map: ColumnMap | None) -> bool:
    """Returns whether rows with these columns are plain-text documents."""
    roles = get_roles(column_map)
    return columns == ("text",) if roles is None else roles.text is not None


def quote_path(path: str) -> str:
    """Percent-encodes the path of a dataset file for use in a URL."""
    return quote(path, safe="/=")


def quote_url(url: str) -> str:
    """Percent-encodes spaces and non-ASCII characters in the path of a user-supplied URL."""
    match = _SERVER.fullmatch(url)
    assert match is not None
    return (match[1] or "") + quote(match[2], safe="/=+%?#", errors="replace")


class DatasetFile(FrozenConfig):
    """One Parquet file of a dataset. Peers reject the file if its size or row count differs."""

    name: str = Field(max_length=MAX_PATH_CHARS)
    num_bytes: int = Field(ge=1, le=MAX_FILE_BYTES)
    num_rows: int = Field(ge=1, le=MAX_FILE_ROWS)

    @model_validator(mode="after")
    def _check(self) -> DatasetFile:
        if not is_parquet_name(self.name):
            raise ValueError(f"expected a name such as data/000.parquet, got {self.name!r}")
        return self


class DatasetSpec(FrozenConfig):
    """A public dataset. `decentra init --dataset` fills in all fields and picks a random seed."""

    source: str = Field(
        max_length=400,
        description="owner/name@commit on the Hugging Face Hub, or the http(s) URL of a folder",
    )
    config: _Name | None = Field(None, description="dataset configuration that contains the files")
    split: _Name | None = Field(None, description="dataset split that contains the files")
    columns: tuple[ColumnName, ...] = Field(min_length=1, max_length=MAX_COLUMNS)
    column_map: ColumnMap | None = Field(None, description="column roles, as set by --columns")
    seed: int = Field(0, ge=0, lt=NUM_SEEDS, description="seed for the row order; default: random")
    is_shuffled: bool = Field(
        False, description="whether peers load all rows into memory and shuffle them"
    )
    num_held_out_rows: int = Field(0, ge=0, le=MAX_HELD_OUT_ROWS)
    num_held_out_places: int = Field(1, ge=1, le=MAX_HELD_OUT_ROWS)
    num_shards: int = Field(ge=1)
    files: tuple[DatasetFile, ...] = Field(min_length=1, max_length=MAX_FILES)

    @model_validator(mode="after")
    def _check(self) -> DatasetSpec:
        if not (is_pinned_hub_name(self.source) or self.is_url):
            raise ValueError(
                "source: expected owner/name@commit with 40 hex digits, or a plain http(s) URL "
                f"that ends with a slash, got {self.source!r:.80}"
            )
        if self.num_shards > self.num_training_rows:
            raise ValueError(f"{self.num_shards} shards need at least as many training rows")
        return self

    @property
    def is_url(self) -> bool:
        """Whether the files are hosted at a URL chosen by the organiser instead of on the Hub."""
        return is_folder_url(self.source)

    @property
    def is_plain_text(self) -> bool:
        """Whether the rows are plain-text documents rather than chats or question-answer pairs."""
        return is_plain_text(self.columns, self.column_map)

    @property
    def name(self) -> str:
        """A human-readable name that consists of the source, configuration and split."""
        return ", ".join(name for name in (self.source, self.config, self.split) if name)

    @cached_property
    def id(self) -> str:
        """Identifies the rows and their order. Shard and row numbers refer to one id."""
        return compute_digest(self.model_dump_json(include=_ID_FIELDS).encode())[:16]

    @cached_property
    def num_rows(self) -> int:
        return sum(file.num_rows for file in self.files)

    @property
    def num_training_rows(self) -> int:
        return self.num_rows - self.num_held_out_rows

    @property
    def held_out_rows(self) -> range:
        """The numbers of the held-out rows, which do not belong to any shard."""
        return range(self.num_training_rows, self.num_rows)

    def stored_row(self, number: int) -> int:
        """Maps a row number to the row's index in the concatenated files (a one-to-one mapping)."""
        gaps = self._held_out_gaps
        if number in self.held_out_rows:
            index = number - self.num_training_rows
            return gaps[index] + index
        if self.is_shuffled:
            number *= _even_stride(self.num_training_rows)
        number = (number + _draw(f"{self.seed} rows")) % self.num_training_rows
        return number + bisect_right(gaps, number)

    @cached_property
    def _held_out_gaps(self) -> list[int]:
        """For each held-out row, the number of training rows that precede it in the files.

        The dataset is split into `num_held_out_places` equal parts, and held-out rows are taken
        from one position in each part. The positions are pseudo-random. If the labels in the files
        repeat periodically, evenly spaced positions could all have the same label.
        """
        gaps = []
        for index in range(self.num_held_out_rows):
            part = index * self.num_held_out_places // self.num_held_out_rows
            offset = _draw(f"part {part}") % self.num_training_rows
            gaps.append((part * self.num_training_rows + offset) // self.num_held_out_places)
        return gaps

    def shard_range(self, number: int) -> range:
        """Returns the non-empty range of row numbers in a shard.

        Files are often sorted by date or topic, so each epoch visits the shards with a large
        stride. With the stride alone, all seeds would give the same cyclic order. The shards are
        therefore also divided into `NUM_STRATA` contiguous blocks, each rotated by a seeded offset.

        The numbers from `FIRST_GUEST_SHARD` on visit each epoch's shards in the reverse order.
        """
        pass_number, position = divmod(number % FIRST_GUEST_SHARD, self.num_shards)
        if number >= FIRST_GUEST_SHARD:
            position = self.num_shards - 1 - position
        purpose = f"{self.seed} pass {pass_number}"
        index = (_draw(purpose) + position * _even_stride(self.num_shards)) % self.num_shards
        stratum_size = math.ceil(self.num_shards / NUM_STRATA)
        stratum = range(self.num_shards)[index - index % stratum_size :][:stratum_size]
        index = stratum[(index + _draw(f"{purpose} from {stratum.start}")) % len(stratum)]
        num_rows = self.num_training_rows
        return range(index * num_rows // self.num_shards, (index + 1) * num_rows // self.num_shards)

    def describe(self) -> str:
        """Returns a human-readable one-line summary of the dataset."""
        size_mb = sum(file.num_bytes for file in self.files) / 1e6
        size = f"{size_mb:.1f} MB" if size_mb < 1000 else f"{size_mb / 1000:.1f} GB"
        return f"{self.name}: {self.num_rows:,} rows in {size}, {self.num_held_out_rows} held out"


@lru_cache(maxsize=256)
def _draw(purpose: str) -> int:
    return int(compute_digest(purpose.encode()), 16)


def _even_stride(size: int) -> int:
    """Returns a stride that is coprime to `size`, and therefore visits all of `range(size)`."""
    # A stride near `size` divided by the golden ratio spreads the visits most evenly.
    stride = round(size * (math.sqrt(5) - 1) / 2)
    while math.gcd(stride, size) != 1:
        stride += 1
    return stride
