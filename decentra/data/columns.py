"""Checks that the columns of a user's dataset can be interpreted unambiguously.

Each column that is used for training has a role: prompt, answer, system, messages or text. In known
formats, such as Alpaca, the column names determine the roles. For other datasets, this module
guesses the roles and raises an error that suggests a `--columns` option. It avoids suggesting a
column of rejected responses from preference data.
"""

import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from decentra.config import ColumnMap
from decentra.config.columns import MAX_PROMPT_COLUMNS, get_roles, is_valid_column_name
from decentra.data import preferences
from decentra.data.chats import is_chat, parse_if_chat
from decentra.data.normalize import (
    CLASS_COLUMN,
    EXPECTED_COLUMNS,
    KNOWN_COLUMNS,
    PAIR_PROMPT_COLUMNS,
    find_column,
    find_format,
    printable_name,
)
from decentra.data.skipping import UnusableRow
from decentra.errors import DataError, UnclearColumns

# Names of metadata columns. A dataset with only `text` and metadata is treated as plain text.
_METADATA = re.compile(
    r"|(.*[ _])?id|idx|index|__index_level_\d+__|unnamed: \d+|url|source|path|file_?name|"
    r"meta(data)?|date|timestamp|licen[cs]e",
    re.IGNORECASE,
)
_LABEL = re.compile(f"{CLASS_COLUMN.pattern}|target", re.I)  # Also matches names like `label_id`.
# These patterns are only used to build a suggestion, which the user must confirm.
_LIKELY_PROMPT = re.compile(r"question|prompt|query|instruction|input|^text|sentence", re.I)
_LIKELY_ANSWER = re.compile(r"answer|response|reply|output|completion", re.I)
_LIKELY_SYSTEM = re.compile(r"sys(tem)?([ _]?(prompt|message|instruction))?", re.I)
_LIKELY_CONTEXT = re.compile(
    r"(.*[ _])?(context|passage|input|instruction|question|choice|option)s?|"
    r"(choice|option)[ _]?[a-h\d]|"
    r"premise|hypothesis|(sentence|question|text)[ _]?[12ab]|title|subject|body|document|schema",
    re.IGNORECASE,
)


def check_columns(
    source: str, cells: Mapping[str, Any], columns: ColumnMap | None, *, needs_text: bool = False
) -> None:
    """Checks that rows with these columns can be interpreted unambiguously.

    Args:
        source: The file or dataset name, used in error messages.
        cells: A sample value for each column, or None for columns without a known value.
        columns: The column roles that the user specified, if any.
        needs_text: True if the model has no chat template. Only the `text` role is then suggested.

    Raises:
        DataError: If a column in `columns` is missing, if chosen and rejected responses cannot
            be distinguished, or if the format is unknown and no roles can be suggested.
        UnclearColumns: If `columns` has no roles and the format is unknown or ambiguous.
    """
    names = list(cells)
    message = f"{source}: found the columns {', '.join(names):.200}"
    if any(name.endswith((".", "!")) and " " in name for name in names):
        message += " (if these are data, add a header row with column names)"
    if columns := get_roles(columns):
        missing = [name for name in columns.names if find_column(names, name) is None]
        if missing:
            raise DataError(f"{message}; expected {', '.join(missing)}")
        return
    if _is_known_format(cells):
        return
    if "chat_messages" in cells or {"mapping", "current_node"} <= cells.keys():
        raise DataError(
            f"{source}: account exports of ChatGPT and Claude are not supported; convert each "
            'conversation to a row like {"messages": [{"role": "user", "content": "..."}, ...]}'
        )
    if competing_answers := _find_competing_answers(cells):
        raise DataError(
            f"{message}; {', '.join(competing_answers):.200} may contain both chosen and rejected "
            "responses. Save preference data with the columns prompt, chosen and rejected, which "
            "peers/dpo.py also reads. For other data, pass --columns prompt=COLUMN,answer=COLUMN"
        )

    roles = _guess_text(cells) if needs_text else _guess_roles(cells)
    if not roles:
        raise DataError(
            f"{message}; expected one example per row, with {EXPECTED_COLUMNS}. "
            "For other column names, pass --columns prompt=COLUMN,answer=COLUMN"
        )
    suggestion = ",".join(f"{role}={printable_name(name)}" for role, name in roles)
    if needs_text:
        problem = "the tokenizer has no chat template. Specify a text column, such as"
    elif find_format(names) == "text":
        problem = "to train on the text only, pass --columns text=text; to train on answers, pass"
    else:
        problem = f"expected {EXPECTED_COLUMNS}. Specify the column roles, such as"
    raise UnclearColumns(f"{message}; {problem} --columns {shlex.quote(suggestion)}", suggestion)


def is_header(names: Collection[str], columns: ColumnMap | None) -> bool:
    """Returns whether these names include the user's `columns`, or those of a known format."""
    if columns is not None and all(find_column(names, name) for name in columns.names):
        return True
    if find_format(names) in ("chat", "text"):
        # These formats need only one name, which could also be a value in a data row.
        return {*KNOWN_COLUMNS, "text"}.issuperset(_without_metadata(names))
    return find_format(names) is not None


def find_trained(names: Collection[str], columns: ColumnMap | None) -> set[str]:
    """Returns the columns whose cells can become part of a training example."""
    mapped = [find_column(names, name) for name in columns.names] if columns else [None]
    if all(mapped):
        return set(filter(None, mapped))
    known_columns = {
        *KNOWN_COLUMNS,
        *PAIR_PROMPT_COLUMNS,
        "text",
        *(preferences.find_pair(names) or ()),
    }
    return known_columns.intersection(names)


def has_prompt_and_answer(names: Collection[str]) -> bool:
    """Returns whether the names include common words for a prompt and for an answer."""
    has_prompt = any(map(_LIKELY_PROMPT.fullmatch, names))
    has_answer = any(map(_LIKELY_ANSWER.fullmatch, names)) or preferences.find_pair(names)
    return has_prompt and bool(has_answer)


def is_unrelated(cells: Mapping[str, Any], columns: ColumnMap) -> bool:
    """Returns whether `columns` was meant for another file and should be ignored for this table.

    One `--columns` option applies to all files. It is ignored only for a table that is in a known
    format and is missing at least one of the mapped columns.
    """
    is_present = [find_column(cells, name) is not None for name in columns.names]
    if all(is_present) or not _is_known_format(cells):
        return False
    known_columns = {*KNOWN_COLUMNS, *(preferences.find_pair(cells) or ())}
    return not any(is_present) or known_columns.issuperset(_without_metadata(cells))


def _is_known_format(cells: Mapping[str, Any]) -> bool:
    """Returns whether the columns match a known format, so that `--columns` is not needed."""
    names = list(cells)
    if pair := preferences.find_pair(names):
        has_prompt = _contains_chat(cells[pair.chosen]) or cells.keys() & PAIR_PROMPT_COLUMNS
        # Without a known prompt column, an extra column could be the prompt, which is ambiguous.
        others = _without_metadata(names)
        is_implicit = all(pair.chosen in name or pair.rejected in name for name in others)
        return bool(has_prompt) or is_implicit
    row_format = find_format(names)
    if row_format == "text":
        return _without_metadata(names) == ["text"]
    return row_format is not None


def _without_metadata(names: Collection[str]) -> list[str]:
    return [name for name in names if _LABEL.search(name) or not _METADATA.fullmatch(name)]


def _find_competing_answers(cells: Mapping[str, Any]) -> list[str]:
    """Returns the columns that may contain rejected responses, or [] if there is no ambiguity."""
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


def _contains_chat(cell: Any) -> bool:
    try:
        return is_chat(parse_if_chat(cell))
    except UnusableRow:  # The error is reported later, when the row is normalised.
        return True


def _content_columns(cells: Mapping[str, Any]) -> list[str]:
    """Returns the non-metadata columns whose names can be used in a `--columns` suggestion."""
    names = [name for name in cells if is_valid_column_name(printable_name(name))]
    return [name for name in names if name == "source" or _without_metadata([name])] or names


def _guess_text(cells: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Suggests a column for the `text` role: `text` if it exists, or else the longest column."""
    names = [name for name in _content_columns(cells) if not preferences.is_bad_answer(name)]
    texts = [name for name in names if not isinstance(cells[name], list | dict)]
    if not texts:
        return []
    longest = max(texts, key=lambda name: len(str(cells[name])))
    return [("text", "text" if "text" in texts else longest)]


def _guess_roles(cells: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns suggested (role, column) pairs, or [] if the roles cannot be guessed."""
    names = _content_columns(cells)
    if is_chat(cells):  # Each row is a single message rather than a complete example.
        return []
    system = list(filter(_LIKELY_SYSTEM.fullmatch, names))[:1]
    roles = [("system", name) for name in system]
    names = [name for name in names if name not in system]
    usable_names = [name for name in names if not preferences.is_bad_answer(name)]

    chats = [name for name in usable_names if _contains_chat(cells[name])]
    has_answer = preferences.find_good_answer(names) or any(
        map(_LIKELY_ANSWER.search, usable_names)
    )
    if len(chats) == 1 and (not has_answer or usable_names == chats):
        return [*roles, ("messages", chats[0])]
    if len(usable_names) < 2:
        return _guess_text(cells)
    if not chats and all(isinstance(cells[name], list | dict) for name in names):
        return []  # The file stores one list per column or split.

    answer = _guess_answer(names)
    if answer is None:
        return []
    others = [name for name in usable_names if name != answer]
    prompt_candidates = [
        *filter(_LIKELY_PROMPT.search, others),
        *filter(_LIKELY_CONTEXT.fullmatch, others),
    ]
    question = (prompt_candidates or others)[0]
    prompts = [name for name in others if name == question or _LIKELY_CONTEXT.fullmatch(name)]
    roles += [("prompt", name) for name in prompts[:MAX_PROMPT_COLUMNS]]
    return [*roles, ("answer", answer)]


def _guess_answer(names: Sequence[str]) -> str | None:
    """Returns the most likely answer column, or None if the choice is ambiguous.

    Guessing among several candidates could select a column of rejected responses.
    """
    usable_names = [name for name in names if not preferences.is_bad_answer(name)]
    good_answer = preferences.find_good_answer(names)
    # A name such as `correct` is ambiguous. Next to a column of rejected responses, it holds the
    # chosen response. Otherwise, it is assumed to hold a rating.
    if good_answer and (usable_names != names or not preferences.is_feedback_name(good_answer)):
        return good_answer
    answers = _without_metadata(list(filter(_LIKELY_ANSWER.search, usable_names)))
    if answers:
        return answers[0] if len(answers) == 1 else None
    if labels := list(filter(_LABEL.search, usable_names)):
        return next((name for name in labels if not _METADATA.fullmatch(name)), labels[0])
    contents = [name for name in usable_names if not preferences.is_feedback_name(name)]
    choices = contents if len(contents) > 1 else usable_names
    non_prompt_names = [name for name in choices if not _LIKELY_PROMPT.search(name)]
    if len(choices) == 2:
        return (non_prompt_names or choices)[-1]
    candidates = [name for name in non_prompt_names if not _LIKELY_CONTEXT.fullmatch(name)]
    return candidates[0] if len(candidates) == 1 else None
