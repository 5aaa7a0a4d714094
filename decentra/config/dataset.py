"""The public dataset of a run, as the manifest names it. The organiser may be hostile.

Its rows are numbered in the order of reading, and `DatasetSpec.stored_row` finds each in the files.
The last numbers are held out, and the others are cut into shards. Shard numbers never end: each
pass has `num_shards` of them, in an order of its own. `DatasetSpec.seed` decides all orders, but
not which rows are held out.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from functools import cached_property, lru_cache
from typing import Annotated
from urllib.parse import quote, unquote

from pydantic import Field, model_validator

from decentra.config.columns import ColumnMap, ColumnName
from decentra.config.sections import FrozenConfig
from decentra.ids import digest_of

MAX_FILES = 4096
MAX_FILE_BYTES = 1 << 40
MAX_FILE_ROWS = 1 << 36
MAX_HELD_OUT_ROWS = 64
MAX_PATH_CHARS = 150
NUM_SEEDS = 1 << 32
NUM_STRATA = 16

_PINNED_HUB_NAME = re.compile(r"\w[\w.-]{0,95}/\w[\w.-]{0,95}@[0-9a-f]{40}", re.ASCII)
# No user name, query or escape can hide the host, and no second URL can follow.
_HOST = r"(?:[A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:]{2,39}\])(?::[0-9]{1,5})?"
_FOLDER_URL = re.compile(rf"https?://{_HOST}/((?:[\w.~=+%-]+/)*)", re.ASCII)
_SERVER = re.compile(r"([^/]*//[^/]*)?(.*)", re.DOTALL)
_SPACES_AND_JOINERS = re.compile("[\xa0\u2000-\u200d\u202f\u3000]")  # ordinary in many scripts
_DRIVE = re.compile(r"[A-Za-z]:")

_Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.+=-]{0,99}$")]


def is_pinned_hub_name(text: str) -> bool:
    """Returns whether a text is `owner/name@commit`, one revision of a repository on the Hub."""
    return _PINNED_HUB_NAME.fullmatch(text) is not None and ".." not in text


def is_folder_url(text: str) -> bool:
    """Returns whether a text is a plain http(s) URL that ends with a slash."""
    match = _FOLDER_URL.fullmatch(text)
    return match is not None and all(map(_is_plain_name, unquote(match[1]).split("/")[:-1]))


def is_parquet_name(text: str) -> bool:
    """Returns whether a text is the path of a Parquet file that stays in its folder."""
    is_parquet = text.lower().endswith(".parquet") and len(text) <= MAX_PATH_CHARS
    return is_parquet and all(map(_is_plain_name, text.split("/")))


def _is_plain_name(name: str) -> bool:
    """A server may take off escapes twice, and Windows drops dots and spaces at the end."""
    unescaped = unquote(name)
    has_separator = "/" in unescaped or "\\" in unescaped or _DRIVE.match(unescaped)
    is_printable = _SPACES_AND_JOINERS.sub("", name).isprintable()
    is_decoded = is_printable and "\N{REPLACEMENT CHARACTER}" not in name
    return is_decoded and not has_separator and bool(unescaped.strip(". "))


def is_plain_text(columns: tuple[str, ...], column_map: ColumnMap | None) -> bool:
    """Returns whether rows with these columns are documents."""
    return columns == ("text",) if column_map is None else column_map.text is not None


def quote_path(path: str) -> str:
    """Returns the path of a dataset's file as a part of a URL."""
    return quote(path, safe="/=")


def quote_url(url: str) -> str:
    """Returns a typed URL, with escapes for spaces and accents in its path."""
    match = _SERVER.fullmatch(url)
    assert match is not None
    return (match[1] or "") + quote(match[2], safe="/=+%?#", errors="replace")


class DatasetFile(FrozenConfig):
    """One Parquet file. A peer refuses a file with another size or number of rows."""

    name: str = Field(max_length=MAX_PATH_CHARS)
    num_bytes: int = Field(ge=1, le=MAX_FILE_BYTES)
    num_rows: int = Field(ge=1, le=MAX_FILE_ROWS)

    @model_validator(mode="after")
    def _check(self) -> DatasetFile:
        if not is_parquet_name(self.name):
            raise ValueError(f"expected a name such as data/000.parquet, got {self.name!r}")
        return self


class DatasetSpec(FrozenConfig):
    """A public dataset. `decentra init --dataset` computes all fields, and draws the seed."""

    source: str = Field(
        max_length=400,
        description="owner/name@commit on the Hugging Face Hub, or the http(s) URL of a folder",
    )
    config: _Name | None = Field(None, description="the configuration that chose the files")
    split: _Name | None = Field(None, description="the split that chose the files")
    columns: tuple[ColumnName, ...] = Field(min_length=1, max_length=32)
    column_map: ColumnMap | None = Field(None, description="what they mean, from --columns")
    seed: int = Field(0, ge=0, lt=NUM_SEEDS, description="sets the row order; default: random")
    is_shuffled: bool = Field(False, description="peers keep all rows in memory, and mix them")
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
            raise ValueError(f"{self.num_shards} shards need as many rows that are not held out")
        return self

    @property
    def is_url(self) -> bool:
        """Whether the files are on a server of the organiser's choice, instead of the Hub."""
        return is_folder_url(self.source)

    @property
    def is_plain_text(self) -> bool:
        """Whether its rows are documents, and not chats or questions with answers."""
        return is_plain_text(self.columns, self.column_map)

    @property
    def name(self) -> str:
        """Its source, with the configuration and the split, for people."""
        return ", ".join(name for name in (self.source, self.config, self.split) if name)

    @cached_property
    def id(self) -> str:
        """A digest of its fields. Numbers of shards and rows are only valid together with it."""
        return digest_of(self.model_dump_json().encode())[:16]

    @cached_property
    def num_rows(self) -> int:
        return sum(file.num_rows for file in self.files)

    @property
    def num_training_rows(self) -> int:
        return self.num_rows - self.num_held_out_rows

    @property
    def held_out_rows(self) -> range:
        """The rows that are in no shard."""
        return range(self.num_training_rows, self.num_rows)

    def stored_row(self, number: int) -> int:
        """Returns the index of a row among those of all files. No two numbers give the same."""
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
        """For each held-out row, the number of training rows before it in the files.

        The files are cut into equal parts, each with one place. It is drawn, because equal
        distances could meet the same label each time.
        """
        gaps = []
        for index in range(self.num_held_out_rows):
            part = index * self.num_held_out_places // self.num_held_out_rows
            offset = _draw(f"part {part}") % self.num_training_rows
            gaps.append((part * self.num_training_rows + offset) // self.num_held_out_places)
        return gaps

    def rows_of_shard(self, number: int) -> range:
        """Returns the rows of a shard, of which there is at least one.

        Files are often sorted by date or topic, so a pass goes through them in long strides.
        Each of `NUM_STRATA` stretches is also rotated, or else two runs could have the same steps.
        """
        pass_number, position = divmod(number, self.num_shards)
        purpose = f"{self.seed} pass {pass_number}"
        index = (_draw(purpose) + position * _even_stride(self.num_shards)) % self.num_shards
        stratum_size = math.ceil(self.num_shards / NUM_STRATA)
        stratum = range(self.num_shards)[index - index % stratum_size :][:stratum_size]
        index = stratum[(index + _draw(f"{purpose} from {stratum.start}")) % len(stratum)]
        num_rows = self.num_training_rows
        return range(index * num_rows // self.num_shards, (index + 1) * num_rows // self.num_shards)

    def describe(self) -> str:
        """Returns one line for people."""
        size_mb = sum(file.num_bytes for file in self.files) / 1e6
        size = f"{size_mb:.1f} MB" if size_mb < 1000 else f"{size_mb / 1000:.1f} GB"
        return f"{self.name}: {self.num_rows:,} rows in {size}, {self.num_held_out_rows} held out"


@lru_cache(maxsize=256)
def _draw(purpose: str) -> int:
    return int(digest_of(purpose.encode()), 16)


def _even_stride(size: int) -> int:
    """Returns a stride that visits all of `range(size)`. The golden ratio spreads most evenly."""
    stride = round(size * (math.sqrt(5) - 1) / 2)
    while math.gcd(stride, size) != 1:
        stride += 1
    return stride
