"""Suggests a `--columns` value for a table in an unknown format. No I/O.

Users run a suggestion as it is, so a wrong one is worse than none. The roles are guessed from the
names of the columns, and each guess is then tried on a sample of the rows. It is suggested only if
it reads them, and leaves out no column that may matter.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from decentra.config import ColumnMap
from decentra.config.columns import MAX_PROMPT_COLUMNS, is_valid_column_name
from decentra.data import preferences
from decentra.data.chats import has_turns, is_chat, parse_if_chat
from decentra.data.context import find_context_kind, find_named_kind
from decentra.data.normalize import (
    CLASS_COLUMN,
    DataRow,
    find_column,
    find_non_votes,
    printable_name,
    read_row,
)
from decentra.data.skipping import UnusableRow
from decentra.data.values import is_empty, iter_leaves, parse_if_json

MAX_LABEL_WORDS = 3  # A column with longer text is more than a label.

# Names of metadata columns. A dataset with only `text` and metadata is treated as plain text.
_METADATA = re.compile(
    r"|(.*[ _])?id|idx|index|__index_level_\d+__|unnamed: \d+|url|source|path|file_?name|"
    r"meta(data)?|date|timestamp|licen[cs]e",
    re.IGNORECASE,
)
# Also matches names like `label_id`.
_LABEL = re.compile(f"{CLASS_COLUMN.pattern}|target(?![ _]?lang)", re.I)
# Names of columns that describe a row. Any other short value may be an option or an operand.
_DESCRIPTIVE = re.compile(
    r"(.*[ _])?(category|topic|domain|difficulty|level|split|type|author|annotator|user|name|"
    r"model|dataset|version|count|length|tokens|time|year|at|no|number)|lang(uage)?|n|#",
    re.IGNORECASE,
)
_LIKELY_PROMPT = re.compile(r"question|prompt|query|instruction|input|^text|sentence", re.I)
_LIKELY_ANSWER = re.compile(r"answer|response|reply|output|completion", re.I)
_LIKELY_SYSTEM = re.compile(r"sys(tem)?([ _]?(prompt|message|instruction))?", re.I)
_LIKELY_CONTEXT = re.compile(
    r"(.*[ _])?(context|passage|input|instruction|question|choice|option)s?|"
    r"(choice|option|op|ending)[ _]?[a-h\d]|endings|"
    r"premise|hypothesis|(sentence|question|text)[ _]?[12ab]|title|subject|body|document|schema|"
    r"article|paragraph|story|background",
    re.IGNORECASE,
)
_LIKELY_CHAT = re.compile(r"(conversation|dialog(ue)?|chat|turn|message)s?", re.I)

_Roles = list[tuple[str, str]]  # Pairs of a role and a column.


class NoSuggestion(Exception):
    """No `--columns` value is known to be right. The message gives the reason, if there is one."""


def suggest_columns(
    cells: Mapping[str, Any],
    sample: Sequence[dict[str, Any]],
    options: ColumnMap | None,
    *,
    needs_text: bool,
) -> str:
    """Returns a `--columns` value with which a table is trained on as it is meant.

    Args:
        cells: A value of each column.
        sample: The table's first rows.
        options: The user's `--columns` without roles, which the suggestion replaces.
        needs_text: Whether only plain text can be trained on.

    Raises:
        NoSuggestion: If no such value is known.
    """
    options = options or ColumnMap()
    problems = []
    for roles in _iter_guesses(cells, options.ignore, needs_text=needs_text):
        assignments = [f"{role}={printable_name(name)}" for role, name in roles]
        suggestion = ",".join([*assignments, *options.format_options()])
        problem = _find_problem(ColumnMap.model_validate(suggestion), sample)
        if problem is None:
            return suggestion
        problems.append(problem)
    raise NoSuggestion(*problems[:1])


def has_prompt_and_answer(names: Collection[str]) -> bool:
    """Returns whether the names include common words for a prompt and for an answer."""
    has_prompt = any(map(_LIKELY_PROMPT.fullmatch, names))
    has_answer = any(map(_LIKELY_ANSWER.fullmatch, names)) or preferences.find_pair(names)
    return has_prompt and bool(has_answer)


def without_metadata(names: Collection[str]) -> list[str]:
    """Returns the names besides IDs, sources, dates and the like."""
    return [name for name in names if _LABEL.search(name) or not _METADATA.fullmatch(name)]


def contains_chat(cell: Any) -> bool:
    """Returns whether a cell has messages, even malformed ones."""
    try:
        return is_chat(parse_if_chat(cell))
    except UnusableRow:  # The error is reported later, when the row is normalised.
        return True


# ---------------------------------------------------------------- trying a guess


def _find_problem(columns: ColumnMap, sample: Sequence[dict[str, Any]]) -> str | None:
    """Returns why these roles would not train on what the rows mean, or None."""
    non_votes = find_non_votes(sample, columns)
    results = [read_row(raw, "", columns, non_votes) for raw in sample]
    rows = [row for row, _ in results]
    failed = [row for row in rows if row.is_failure]
    if len(failed) > len(rows) / 3 or not any(row.values for row in rows):
        return next((row.skip_reason for row in failed or rows), "")
    for raw, (row, unused) in zip(sample, results, strict=True):
        for name in filter(None, (*columns.prompt, columns.answer)):
            cell = raw.get(find_column(raw, name) or name)
            if has_turns(cell) and not contains_chat(cell):
                return f"the turns in {name!r:.80} would be read as JSON text"
        for name, cell in unused.items() if row.values else ():
            if find_column(columns.ignore, name) is None and _may_matter(name, cell, row):
                return f"the role of {name!r:.80} is unknown"
    return None


def _may_matter(name: str, cell: Any, row: DataRow) -> bool:
    """Returns whether a row may mean something else without one of its cells."""
    if kind := find_context_kind(name, cell):
        return "text" in row.values or kind == "media"  # A chat has passed `context` with it.
    is_other_answer = _LIKELY_ANSWER.search(name) or preferences.is_bad_answer(name)
    if not without_metadata([name]) or preferences.is_feedback_name(name):
        return False
    if "text" not in row.values and (is_other_answer or _LABEL.search(name) or name == "tags"):
        return False
    value = parse_if_json(cell)
    if not isinstance(value, list | dict) and len(str(value).split()) <= MAX_LABEL_WORDS:
        if "text" not in row.values and not _DESCRIPTIVE.fullmatch(name):
            return not is_empty(value)
        return not str(value).isascii() and len(str(value)) > 20  # Some scripts have no spaces.
    own_text = "\n".join(map(str, iter_leaves(row.values)))
    return not all(leaf in own_text for leaf in iter_leaves(value) if isinstance(leaf, str))


# ---------------------------------------------------------------- guessing


def _iter_guesses(
    cells: Mapping[str, Any], ignore: Sequence[str], *, needs_text: bool
) -> Iterator[_Roles]:
    """Yields the plausible roles, most likely first."""
    if is_chat(cells):  # Each row is a single message rather than a complete example.
        return
    names = [name for name in _content_columns(cells) if find_column(ignore, name) is None]
    system = list(filter(_LIKELY_SYSTEM.fullmatch, names))[:1]
    kinds = {name: find_context_kind(name, cells[name]) for name in names}
    chats = [
        name
        for name in names
        if kinds[name] == "history" or contains_chat(cells[name]) or _is_named_chat(name, cells)
        if not preferences.is_bad_answer(name)
    ]
    others = [name for name in names if name not in (*system, *chats) and not kinds[name]]
    usable_names = [name for name in others if not preferences.is_bad_answer(name)]
    if needs_text or (len(usable_names) < 2 and not chats):
        if not (system or has_prompt_and_answer(names)):
            yield from _guess_text({name: cells[name] for name in usable_names})
        return

    roles = [("system", name) for name in system]
    answer_chats = [name for name in chats if _is_answer_name(name)]
    has_answer = any(map(_is_answer_name, usable_names))
    precedes_others = bool(usable_names) and any(map(find_named_kind, chats))
    if len(chats) == 1 and not (has_answer or precedes_others):
        yield [*roles, ("messages", chats[0])]
    if not chats and all(isinstance(cells[name], list | dict) for name in others):
        return  # The file stores one list per column or split.
    candidates = [name for name in names if name in (*others, *answer_chats)]
    if len(candidates) < 2 and not any(map(_is_answer_name, candidates)):
        return
    if (answer := _guess_answer(candidates)) is None:
        return
    prompts = _guess_prompts([name for name in usable_names if name != answer], needs_one=not chats)
    earlier = [name for name in chats if name != answer]
    for columns in filter(None, (prompts, earlier and [*earlier, *prompts])):
        prompt_roles = [("prompt", name) for name in columns[:MAX_PROMPT_COLUMNS]]
        yield [*roles, *prompt_roles, ("answer", answer)]


def _is_named_chat(name: str, cells: Mapping[str, Any]) -> bool:
    return bool(_LIKELY_CHAT.fullmatch(name)) and isinstance(parse_if_json(cells[name]), list)


def _is_answer_name(name: str) -> bool:
    return bool(_LIKELY_ANSWER.search(name) or preferences.find_good_answer([name]))


def _content_columns(cells: Mapping[str, Any]) -> list[str]:
    """Returns the non-metadata columns whose names can be used in a `--columns` suggestion."""
    names = [name for name in cells if is_valid_column_name(printable_name(name))]
    return [name for name in names if name == "source" or without_metadata([name])] or names


def _guess_text(cells: Mapping[str, Any]) -> Iterator[_Roles]:
    """Yields a column for the `text` role: `text` if it exists, or else the longest column."""
    if texts := [name for name in cells if not isinstance(parse_if_json(cells[name]), list | dict)]:
        longest = max(texts, key=lambda name: len(str(cells[name])))
        yield [("text", "text" if "text" in texts else longest)]


def _guess_prompts(names: Sequence[str], *, needs_one: bool) -> list[str]:
    """Returns the question's column and those that it may refer to, in the table's order."""
    questions = [*filter(_LIKELY_PROMPT.search, names), *filter(_LIKELY_CONTEXT.fullmatch, names)]
    if needs_one or len(names) == 1:
        questions += names
    has_options = {"a", "b", "c"} <= {name.lower() for name in names}
    return [
        name
        for name in names
        if name in questions[:1]
        or _LIKELY_CONTEXT.fullmatch(name)
        or (has_options and len(name) == 1)
    ]


def _guess_answer(names: Sequence[str]) -> str | None:
    """Returns the most likely answer column, or None if the choice is ambiguous.

    Guessing among several candidates could select a column of rejected responses.
    """
    usable_names = [name for name in names if not preferences.is_bad_answer(name)]
    good_answer = preferences.find_good_answer(names)
    is_named_answer = good_answer and _LIKELY_ANSWER.search(good_answer)
    if usable_names == names and not is_named_answer and (exact := find_column(names, "answer")):
        return exact  # A column such as `right` is then something else.
    # A name such as `correct` is ambiguous. Next to a column of rejected responses, it holds the
    # chosen response. Otherwise, it is assumed to hold a rating.
    if good_answer and (usable_names != names or not preferences.is_feedback_name(good_answer)):
        return good_answer
    answers = without_metadata(list(filter(_LIKELY_ANSWER.search, usable_names)))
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
