"""Checks that a table's columns say what to learn, and else suggests `--columns`. No I/O."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from decentra.config import ColumnMap
from decentra.data import preferences
from decentra.data.chats import is_chat
from decentra.data.normalize import (
    CLASS_COLUMN,
    EXPECTED_COLUMNS,
    PAIR_PROMPT_COLUMNS,
    find_column,
    find_format,
)
from decentra.errors import DataError, UnclearColumns

# Any other column beside `text` may be what the model should answer.
_METADATA = re.compile(
    r"|(.*[ _])?id|idx|index|__index_level_\d+__|unnamed: \d+|url|source|path|file_?name|"
    r"meta(data)?|date|timestamp|licen[cs]e",
    re.IGNORECASE,
)
_LABEL = re.compile(f"{CLASS_COLUMN.pattern}|target", re.I)  # also as an id
# These only order a suggestion, which the user has to confirm.
_LIKELY_PROMPT = re.compile(r"question|prompt|query|instruction|input|^text|sentence", re.I)
_LIKELY_ANSWER = re.compile(r"answer|response|reply|output|completion", re.I)


def check_columns(source: str, cells: Mapping[str, Any], columns: ColumnMap | None) -> None:
    """Checks that rows with these columns can be read without a guess.

    Args:
        source: The file or dataset, for the error.
        cells: A value of each of its columns, or None where that is not known.
        columns: What the user says that they mean.

    Raises:
        DataError: It lacks one of `columns`, or it does not say which answers are good.
        UnclearColumns: Without `columns`, its format is unknown or ambiguous.
    """
    names = list(cells)
    found = f"{source}: has the columns {', '.join(names):.200}"
    if columns is not None:
        missing = [name for name in columns.names if find_column(names, name) is None]
        if missing:
            raise DataError(f"{found}; expected {', '.join(missing)}")
        return
    if is_self_explanatory(cells):
        return
    if rivals := _find_rival_answers(cells):
        raise DataError(
            f"{found}; {', '.join(rivals):.200} may hold both good and bad answers. Save "
            "preference data with the columns prompt, chosen and rejected, which peers/dpo.py "
            "also reads. For other data, add --columns with the roles prompt and answer"
        )

    candidates = [name for name in names if name == "source" or _without_metadata([name])]
    suggestion = _suggest(candidates or list(names))
    if find_format(names) != "text":
        problem = f"expected {EXPECTED_COLUMNS}. Say what they mean, such as"
    else:
        problem = "to learn the text alone, add --columns text=text; to learn answers,"
    raise UnclearColumns(f"{found}; {problem} --columns {shlex.quote(suggestion)}", suggestion)


def is_self_explanatory(cells: Mapping[str, Any]) -> bool:
    """Returns whether these columns are a known format that leaves out no possible answer."""
    names = list(cells)
    if pair := preferences.find_pair(names):
        has_prompt = is_chat(cells[pair.chosen]) or cells.keys() & PAIR_PROMPT_COLUMNS
        # Any column but the pair and its scores might be the prompt.
        others = _without_metadata(names)
        is_implicit = all(pair.chosen in name or pair.rejected in name for name in others)
        return bool(has_prompt) or is_implicit
    row_format = find_format(names)
    if row_format == "text":
        return _without_metadata(names) == ["text"]
    return row_format is not None


def _without_metadata(names: Collection[str]) -> list[str]:
    return [name for name in names if _LABEL.search(name) or not _METADATA.fullmatch(name)]


def _find_rival_answers(cells: Mapping[str, Any]) -> list[str]:
    """Returns the columns that may hold bad answers, unless another one is clearly the answer."""
    if preferences.find_pair(cells):
        return []
    if candidates := preferences.find_candidates(cells):
        return candidates
    names = _without_metadata(cells)
    bad_answers = list(filter(preferences.is_bad_answer, names))
    if bad_answers and len(names) - len(bad_answers) < 2:
        return bad_answers
    plurals = filter(preferences.is_plural_answer, names)
    texts = [name for name in names if isinstance(cells[name], str) and cells[name][:1] != "["]
    return [name for name in plurals if name not in texts and name not in bad_answers]


def _suggest(names: Sequence[str]) -> str:
    if len(names) == 1:
        return f"text={names[0]}"
    answer = _guess_answer(names)
    others = [name for name in names if name != answer and not preferences.is_bad_answer(name)]
    prompt = next(filter(_LIKELY_PROMPT.search, others), (others or names)[0])
    return f"prompt={prompt},answer={answer}"


def _guess_answer(names: Sequence[str]) -> str:
    harmless = [name for name in names if not preferences.is_bad_answer(name)] or names
    good_answer = preferences.find_good_answer(names)
    # Without a bad answer beside it, a column such as `correct` rates another one.
    if good_answer and (harmless != names or not preferences.is_feedback_name(good_answer)):
        return good_answer
    likely = [*filter(_LIKELY_ANSWER.search, harmless), *filter(_LABEL.search, harmless)]
    if likely:
        return next((name for name in likely if not _METADATA.fullmatch(name)), likely[0])
    contents = [name for name in harmless if not preferences.is_feedback_name(name)]
    choices = contents if len(contents) > 1 else harmless
    not_prompts = [name for name in choices if not _LIKELY_PROMPT.search(name)]
    return (not_prompts or choices)[-1]
