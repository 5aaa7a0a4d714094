"""Checks that the columns of a user's dataset can be interpreted unambiguously.

Each column that is used for training has a role: prompt, answer, system, messages or text. In known
formats, such as Alpaca, the column names determine the roles. For other datasets, this module
raises an error, with a `--columns` option from `advice` if one is known to be right.
"""

import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from decentra.config import ColumnMap
from decentra.config.columns import get_roles
from decentra.data import preferences
from decentra.data.advice import NoSuggestion, contains_chat, suggest_columns, without_metadata
from decentra.data.normalize import (
    EXPECTED_COLUMNS,
    KNOWN_COLUMNS,
    PAIR_PROMPT_COLUMNS,
    find_column,
    find_format,
)
from decentra.errors import DataError, UnclearColumns


def check_columns(
    source: str,
    sample: Sequence[dict[str, Any]],
    columns: ColumnMap | None,
    *,
    needs_text: bool = False,
) -> None:
    """Checks that rows with these columns can be interpreted unambiguously.

    Args:
        source: The file or dataset name, used in error messages.
        sample: The first rows of the table.
        columns: The column roles that the user specified, if any.
        needs_text: True if the model has no chat template. Only the `text` role is then suggested.

    Raises:
        DataError: If a column in `columns` is missing, if chosen and rejected responses cannot
            be distinguished, or if the format is unknown and no roles can be suggested.
        UnclearColumns: If `columns` has no roles and the format is unknown or ambiguous.
    """
    cells = collect_cells(sample)
    names = list(cells)
    message = f"{source}: found the columns {', '.join(names):.200}"
    if any(name.endswith((".", "!")) and " " in name for name in names):
        message += " (if these are data, add a header row with column names)"
    if roles := get_roles(columns):
        missing = [name for name in roles.names if find_column(names, name) is None]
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

    try:
        suggestion = suggest_columns(cells, sample, columns, needs_text=needs_text)
    except NoSuggestion as error:
        raise DataError(
            f"{message}; expected one example per row, with {EXPECTED_COLUMNS}. "
            + (f"No roles can be suggested: {error}. " if str(error) else "")
            + "For other column names, pass --columns prompt=COLUMN,answer=COLUMN or text=COLUMN"
        ) from None
    if needs_text:
        problem = "the tokenizer has no chat template. Specify a text column, such as"
    elif find_format(names) == "text":
        problem = "to train on the text only, pass --columns text=text; to train on answers, pass"
    else:
        problem = f"expected {EXPECTED_COLUMNS}. Specify the column roles, such as"
    raise UnclearColumns(f"{message}; {problem} --columns {shlex.quote(suggestion)}", suggestion)


def collect_cells(sample: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns a value of each column, which is empty only if the column is."""
    cells: dict[str, Any] = {}
    for raw in sample:
        cells |= {name: raw[name] for name in raw if not cells.get(name) or cells[name] == "[]"}
    return cells


def is_header(names: Collection[str], columns: ColumnMap | None) -> bool:
    """Returns whether these names include the user's `columns`, or those of a known format."""
    if columns is not None and all(find_column(names, name) for name in columns.names):
        return True
    if find_format(names) in ("chat", "text"):
        # These formats need only one name, which could also be a value in a data row.
        return {*KNOWN_COLUMNS, "text"}.issuperset(without_metadata(names))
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


def is_unrelated(cells: Mapping[str, Any], columns: ColumnMap) -> bool:
    """Returns whether `columns` was meant for another file and should be ignored for this table.

    One `--columns` option applies to all files. It is ignored only for a table that is in a known
    format and is missing at least one of the mapped columns.
    """
    is_present = [find_column(cells, name) is not None for name in columns.names]
    if all(is_present) or not _is_known_format(cells):
        return False
    known_columns = {*KNOWN_COLUMNS, *(preferences.find_pair(cells) or ())}
    return not any(is_present) or known_columns.issuperset(without_metadata(cells))


def _is_known_format(cells: Mapping[str, Any]) -> bool:
    """Returns whether the columns match a known format, so that `--columns` is not needed."""
    names = list(cells)
    if pair := preferences.find_pair(names):
        has_prompt = contains_chat(cells[pair.chosen]) or cells.keys() & PAIR_PROMPT_COLUMNS
        # Without a known prompt column, an extra column could be the prompt, which is ambiguous.
        others = without_metadata(names)
        is_implicit = all(pair.chosen in name or pair.rejected in name for name in others)
        return bool(has_prompt) or is_implicit
    row_format = find_format(names)
    if row_format == "text":
        return without_metadata(names) == ["text"]
    return row_format is not None


def _find_competing_answers(cells: Mapping[str, Any]) -> list[str]:
    """Returns the columns that may contain rejected responses, or [] if there is no ambiguity."""
    if preferences.find_pair(cells):
        return []
    if candidates := preferences.find_candidates(cells):
        return candidates
    names = without_metadata(cells)
    bad_answers = list(filter(preferences.is_bad_answer, names))
    if bad_answers and len(names) - len(bad_answers) < 2:
        return bad_answers
    plurals = filter(preferences.is_plural_answer, names)
    texts = [name for name in names if isinstance(cells[name], str) and cells[name][:1] != "["]
    return [name for name in plurals if name not in texts and name not in bad_answers]
