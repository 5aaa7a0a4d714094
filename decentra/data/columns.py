"""Checks that a table's columns say what to learn, and else suggests `--columns`. No I/O."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Sequence

from decentra.config import ColumnMap
from decentra.data.normalize import EXPECTED_COLUMNS, find_column, find_format
from decentra.errors import DataError, UnclearColumns

# Any other column beside `text` may be what the model should answer.
_METADATA = re.compile(
    r"|(.*[ _])?id|idx|index|__index_level_\d+__|unnamed: \d+|url|source|path|file_?name|"
    r"meta(data)?|date|timestamp|licen[cs]e",
    re.IGNORECASE,
)
_LABEL = re.compile(r"label|class|category|intent|topic|sentiment|target", re.I)  # also as an id
# These only order a suggestion, which the user has to confirm.
_LIKELY_PROMPT = re.compile(r"question|prompt|query|instruction|input|^text|sentence", re.I)
_LIKELY_ANSWER = re.compile(r"answer|response|reply|output|completion", re.I)


def check_columns(source: str, names: Collection[str], columns: ColumnMap | None) -> None:
    """Checks that rows with these columns can be read without a guess.

    Args:
        source: The file or dataset, for the error.
        names: Its columns.
        columns: What the user says that they mean.

    Raises:
        DataError: It lacks one of `columns`.
        UnclearColumns: Without `columns`, its format is unknown or ambiguous.
    """
    found = f"{source}: has the columns {', '.join(names):.200}"
    if columns is not None:
        missing = [name for name in columns.names if find_column(names, name) is None]
        if missing:
            raise DataError(f"{found}; expected {', '.join(missing)}")
        return
    if is_self_explanatory(names):
        return

    candidates = [name for name in names if name == "source" or _without_metadata([name])]
    suggestion = _suggest(candidates or list(names))
    if find_format(names) is None:
        problem = f"expected {EXPECTED_COLUMNS}. Say what they mean, such as"
    else:
        problem = "to learn the text alone, add --columns text=text; to learn answers,"
    raise UnclearColumns(f"{found}; {problem} --columns {shlex.quote(suggestion)}", suggestion)


def is_self_explanatory(names: Collection[str]) -> bool:
    """Returns whether these columns are a known format that leaves out no possible answer."""
    row_format = find_format(names)
    if row_format == "text":
        return _without_metadata(names) == ["text"]
    return row_format is not None


def _without_metadata(names: Collection[str]) -> list[str]:
    return [name for name in names if _LABEL.search(name) or not _METADATA.fullmatch(name)]


def _suggest(names: Sequence[str]) -> str:
    if len(names) == 1:
        return f"text={names[0]}"
    not_prompts = [name for name in names if not _LIKELY_PROMPT.search(name)] or names
    likely_answers = [*filter(_LIKELY_ANSWER.search, names), *filter(_LABEL.search, names)]
    named_answers = [name for name in likely_answers if not _METADATA.fullmatch(name)]
    answer = (named_answers or likely_answers or not_prompts[-1:])[0]
    others = [name for name in names if name != answer]
    prompt = next(filter(_LIKELY_PROMPT.search, others), others[0])
    return f"prompt={prompt},answer={answer}"
