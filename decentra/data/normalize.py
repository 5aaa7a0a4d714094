"""Converts the rows of a user's dataset to the formats that TRL's `SFTTrainer` accepts.

The supported inputs are chats, Alpaca instructions, prompt-completion rows, plain text and
preference pairs. For a preference pair, only the chosen answer is kept. For other layouts, the user
assigns a role, such as prompt or answer, to each column with `--columns`. In both cases, `context`
decides about the remaining columns.

A row is skipped if a feedback column, such as `thumbs_up`, rates its answer as bad. This module
performs no I/O or tokenization.
"""

import json
import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from decentra.config import ColumnMap
from decentra.config.columns import ALL_KEYS, get_roles
from decentra.data import context, nulls, preferences
from decentra.data.chats import (
    KNOWN_ROLES,
    UNCONVERTED,
    ChatMessage,
    cell_to_text,
    find_template_keys,
    is_chat,
    normalize_chat,
    normalize_history,
    normalize_tools,
    parse_if_chat,
    to_messages,
)
from decentra.data.credentials import API_TOKEN, describe_credential, find_credential
from decentra.data.skipping import ExcludedRow, UnusableRow, describe_unknown_keys
from decentra.data.values import (
    NULL_OR_ABSENT,
    filled,
    is_empty,
    parse_json,
    to_text,
    without_absent,
)
from decentra.runtime.text import common_prefix

EXPECTED_COLUMNS = "messages, conversations, prompt and completion, instruction and output, or text"
MAX_ROW_CHARACTERS = 16_000_000  # Tokenizing a row takes over 100 bytes per character.
TOO_LONG = f"longer than the limit of {MAX_ROW_CHARACTERS:,} characters"

_CHAT_COLUMNS = ("messages", "conversations", "contents")  # Used by OpenAI, ShareGPT and Gemini.
_SYSTEM_COLUMNS = ("system", "system_prompt", "systemInstruction", "system_instruction")
_QUESTION_COLUMNS = ("prompt", "instruction", "question", "query")
_CONTEXT_COLUMNS = ("input", "context")
PAIR_PROMPT_COLUMNS = (*_QUESTION_COLUMNS, *_CONTEXT_COLUMNS, *_CHAT_COLUMNS)
KNOWN_COLUMNS = (
    *_CHAT_COLUMNS,
    *_SYSTEM_COLUMNS,
    *("prompt", "completion"),
    *("instruction", "input", "context", "output", "response", "history"),
    *("tools", "functions", "chat_template_kwargs"),
)
_FLAG_VALUES = ("", "true", "false", "0", "1")
CLASS_COLUMN = re.compile(r"label|class|category|intent|topic|sentiment", re.IGNORECASE)
# An implicit prompt ends at the last "Assistant:" marker (as in HH-RLHF transcripts), or otherwise
# after the last complete word.
_IMPLICIT_PROMPT = re.compile(r".*\nAssistant:|.*\S(?=\s)", re.DOTALL)

RowFormat = Literal["pair", "chat", "alpaca", "completion", "text"]


@dataclass(frozen=True)
class LossyRow:
    """A raw row of which a reader has lost a part, and the reason to give for skipping it."""

    raw: Any
    reason: str


@dataclass(frozen=True)
class DataRow:
    """A row in one of TRL's formats.

    Attributes:
        origin: The file and line that the row was read from.
        values: A dict with the key `text`, the key `messages`, or the keys `prompt` and
            `completion`. A chat may also have `tools` and `chat_template_kwargs`. The dict is
            empty if the row is unusable.
        skip_reason: The reason why the row cannot be used for training, or None.
        notes: Descriptions of the content that was dropped or changed during conversion.
        starts_document: False if the row continues the previous row, like a passage of a book.
        ends_document: False if the document continues in the next row.
        is_failure: Whether the row is skipped for a fault, rather than on purpose.
        split_values: The values that determine the row's place in the validation split, if they
            are not `values`. They lack its `context`, and a skipped row may have them too.
        ignore: The keys and tokens that are exempt from checks, from `--columns ignore`.
    """

    origin: str
    values: dict[str, Any] = field(default_factory=dict)
    skip_reason: str | None = None
    notes: list[str] = field(default_factory=list)
    starts_document: bool = True
    ends_document: bool = True
    is_failure: bool = False
    split_values: dict[str, Any] = field(default_factory=dict, repr=False)
    ignore: Sequence[str] = ()

    def ignores(self, name: str) -> bool:
        """Returns whether a key or a token is exempt from checks."""
        return name in self.ignore or ALL_KEYS in self.ignore

    @property
    def is_chat(self) -> bool:
        """Whether the row consists of messages, which the chat template renders."""
        return "messages" in self.values or isinstance(self.values.get("prompt"), list)

    @property
    def questions(self) -> list[str]:
        """The contents of all user messages, or a list with only the prompt if it is a string."""
        prompt = self.values.get("messages") or self.values.get("prompt", "")
        if isinstance(prompt, str):
            return [prompt]
        completion = self.values.get("completion")
        turns = prompt + completion if isinstance(completion, list) else prompt
        return [turn.get("content", "") for turn in turns if turn["role"] == "user"]

    @property
    def question(self) -> str:
        """The prompt or the first user message, or an empty string if the row has neither."""
        return next(iter(self.questions), "")

    @property
    def answer(self) -> str:
        """The completion or the last message, or an empty string if the row has neither."""
        answer = self.values.get("messages") or self.values.get("completion", "")
        return answer if isinstance(answer, str) else answer[-1].get("content", "")


def find_column(names: Collection[str], requested: str) -> str | None:
    """Returns the column that matches `requested`, or None if there is no match.

    An exact match is preferred. Otherwise case and whitespace differences are ignored.
    """
    if requested in names:
        return requested
    requested = printable_name(requested).lower()
    return next((name for name in names if printable_name(name).lower() == requested), None)


def printable_name(name: str) -> str:
    """Replaces non-printable characters in a column name with spaces and collapses whitespace."""
    printable = "".join(character if character.isprintable() else " " for character in name)
    return " ".join(printable.split())


def find_format(columns: Collection[str]) -> RowFormat | None:
    """Returns the row format that these columns indicate, or None if the format is unknown."""
    if preferences.find_pair(columns):
        return "pair"
    if any(column in columns for column in _CHAT_COLUMNS):
        return "chat"
    if "instruction" in columns and ("output" in columns or "response" in columns):
        return "alpaca"
    if "prompt" in columns and "completion" in columns:
        return "completion"
    return "text" if "text" in columns else None


def find_non_votes(sample: Sequence[dict[str, Any]], columns: ColumnMap | None) -> set[str]:
    """Returns the columns that have feedback-like names but contain class labels or scores.

    Such columns must not be interpreted as binary ratings of the answer.

    Args:
        sample: The first raw rows of a table.
        columns: The column roles, as for `normalize_row`.
    """
    names = {name for raw in sample for name in raw if preferences.is_feedback_name(name)}
    if not names:
        return set()
    all_answers = [normalize_row(raw, "", columns, non_votes=names).answer for raw in sample]
    non_votes = set()
    for name in names:
        values = []
        answers = []
        for raw, answer in zip(sample, all_answers, strict=True):
            if answer and not is_empty(raw.get(name)):
                values.append(raw[name])
                answers.append(answer)
        if values and not preferences.contains_votes(values, answers):
            non_votes.add(name)
    return non_votes


def normalize_row(
    raw: Any, origin: str, columns: ColumnMap | None = None, non_votes: Collection[str] = ()
) -> DataRow:
    """Converts a raw row to a TRL format, or returns a row with `skip_reason` set on failure.

    A row that contains a private key, an API token or an invite is skipped.

    Args:
        raw: The row as read from the file, which may have any type. A reader passes an
            `UnusableRow` for a row that it cannot parse, and a `LossyRow` for an ambiguous one.
        origin: The file and line that the row was read from.
        columns: The column roles and options. By default, the roles follow from the names.
        non_votes: The columns that must not be treated as binary ratings (`find_non_votes`).
    """
    return read_row(raw, origin, columns, non_votes)[0]


def read_row(
    raw: Any, origin: str, columns: ColumnMap | None, non_votes: Collection[str]
) -> tuple[DataRow, dict[str, Any]]:
    """Returns the result of `normalize_row`, and the filled cells that it has not used."""
    if isinstance(raw, LossyRow):
        row, unused = read_row(raw.raw, origin, columns, non_votes)
        return _withhold(row, raw.reason), unused
    unused = {}
    try:
        row = _read_roles(raw, unused, origin, columns, non_votes)
        row = _read_context(row, unused, columns)
    except RecursionError:
        reason = "lists or objects are nested too deeply"
        return DataRow(origin, skip_reason=reason, is_failure=True), {}
    if row.values and unused:
        row.notes.append(f"unused columns: {', '.join(sorted(unused)):.500}")
    return row, unused


def _read_roles(
    raw: Any,
    unused: dict[str, Any],
    origin: str,
    columns: ColumnMap | None,
    non_votes: Collection[str] = (),
) -> DataRow:
    """Converts and checks the columns that have a role, and stores the other cells in `unused`."""
    try:
        values, notes, unknown_keys = _convert(raw, unused, get_roles(columns), non_votes)
        as_json = json.dumps(values, ensure_ascii=False, default=str)
        if NULL_OR_ABSENT in as_json:
            nulls.restore_required_arguments(_get_messages(values), values.get("tools", []))
            values = without_absent(values)
            choice = columns and columns.nulls
            if choice != "keep" and nulls.has_undecided(values) and raw != without_absent(raw):
                row = _read_roles(without_absent(raw), {}, origin, columns, non_votes)
                return row if choice == "drop" else _withhold(row, nulls.AMBIGUOUS_NULL)
            as_json = json.dumps(nulls.keep_nulls(values), ensure_ascii=False, default=str)
        if len(as_json) > MAX_ROW_CHARACTERS:
            raise UnusableRow(TOO_LONG)
    except UnusableRow as error:
        return DataRow(origin, skip_reason=str(error), is_failure=error.is_failure)

    encodable = as_json.encode(errors="replace").decode()
    if encodable != as_json:
        notes.append("unpaired Unicode surrogates are replaced by '?'")
    ignore = columns.ignore if columns else ()
    row = DataRow(origin, json.loads(encodable), notes=notes, ignore=ignore)
    if credential := find_credential(values):
        # A change to which rows count would move others across the split.
        withheld = row.values if credential.kind == API_TOKEN or credential.is_escaped else {}
        reason = describe_credential(credential)
        return DataRow(origin, skip_reason=reason, split_values=withheld)
    if unknown_keys := [key for key in unknown_keys if not row.ignores(key)]:
        return _withhold(row, describe_unknown_keys(unknown_keys))
    return row


def _read_context(row: DataRow, unused: dict[str, Any], columns: ColumnMap | None) -> DataRow:
    """Adds the context among the `unused` cells to a row, or else skips the row."""
    ignore = columns.ignore if columns else ()
    is_document = "text" in (row.values or row.split_values)
    cells = [(name, unused[name]) for name in unused]
    for message in _get_messages(row.values):
        if len(message) > 2:
            cells += [(key, message[key]) for key in find_template_keys(message)]
    kinds = {
        name: kind
        for name, cell in cells
        if (kind := context.find_context_kind(name, cell, is_document=is_document))
        and find_column(ignore, name) is None
    }
    if media := [name for name in kinds if kinds[name] == "media"]:
        skipped = _withhold(row, context.describe_media(media[0]), is_failure=False)
        # A change to which rows count would move others across the split, and these never have.
        is_main = any(
            name in unused and context.MAIN_MEDIA_COLUMN.fullmatch(name) for name in media
        )
        return replace(skipped, split_values={}) if is_main and not get_roles(columns) else skipped
    if not row.values:
        return row

    values = row.values
    for name in [name for name in unused if name in kinds]:
        try:
            extended = context.add_context(values, name, unused[name], kinds[name])
        except UnusableRow as error:
            return _withhold(row, str(error), is_failure=error.is_failure)
        if extended is not values:
            values = extended
            del unused[name]
    if values is row.values:
        return row
    if not (row.is_chat or get_roles(columns)) and (system := _pop(unused, *_SYSTEM_COLUMNS)):
        values["system"] = system
    extended_row = _read_roles(values, {}, row.origin, columns and columns.without_roles())
    return replace(extended_row, notes=row.notes, split_values=row.values)


def _withhold(row: DataRow, reason: str, *, is_failure: bool = True) -> DataRow:
    """Returns a row that is skipped, and keeps its place in the split (`RejectedRow`)."""
    values = row.split_values or row.values
    return replace(row, values={}, skip_reason=reason, is_failure=is_failure, split_values=values)


def _convert(
    raw: Any, unused: dict[str, Any], columns: ColumnMap | None, non_votes: Collection[str]
) -> tuple[dict[str, Any], list[str], list[str]]:
    """Returns a row's values, its notes, and the keys of parts and calls that are not converted."""
    unused |= _filled_cells(raw, columns)
    if columns is None:
        values, notes = _convert_known(unused, list(raw))
    else:
        values = _convert_mapped(unused, columns)
        notes = _describe_mapped_answer(list(raw), columns)
    messages = _get_messages(values)
    unknown_keys = {key for message in messages for key in message.pop(UNCONVERTED, ())}
    is_classification = columns is not None and CLASS_COLUMN.search(columns.answer or "")
    if "text" not in values and not is_classification:
        notes += _check_feedback(values, unused, non_votes)
    if unknown_roles := {message["role"] for message in messages} - KNOWN_ROLES:
        notes.append(f"unknown roles, not trained on: {', '.join(sorted(unknown_roles)):.500}")
    return values, notes, list(unknown_keys)


def _get_messages(values: dict[str, Any]) -> list[ChatMessage]:
    turns = (values.get(key) for key in ("messages", "prompt", "completion"))
    return [message for messages in turns if isinstance(messages, list) for message in messages]


def _filled_cells(raw: Any, columns: ColumnMap | None) -> dict[str, Any]:
    """Returns the non-empty cells of a raw row. Raises UnusableRow if the row is not a dict.

    An empty list or object in an answer column is retained. In tasks such as entity extraction, it
    is a valid answer.
    """
    if isinstance(raw, UnusableRow):
        raise raw
    if not isinstance(raw, dict):
        raise UnusableRow('the row is not an object, such as {"messages": [...]}')
    answers: list[str | None] = ["output", "response"]
    if columns is not None:
        answers = [columns.answer and find_column(raw, columns.answer)]
    elif isinstance(raw.get("prompt"), str):
        answers.append("completion")
    return {
        name: value
        for name, value in raw.items()
        if not is_empty(value) or (name in answers and value in ([], {}))
    }


def _check_feedback(
    values: dict[str, Any], unused: dict[str, Any], non_votes: Collection[str]
) -> list[str]:
    """Checks all feedback in a row and returns notes. Raises ExcludedRow for negative feedback.

    Feedback may be a column, a key in a nested object such as `metadata`, or a key in an assistant
    message.
    """
    objects = [filled(cell) for cell in unused.values() if isinstance(cell, dict)]
    turns = values.get("messages") or values["completion"]
    if isinstance(turns, list):
        objects += [filled(turn) for turn in turns if turn["role"] == "assistant" and len(turn) > 2]
    notes = preferences.check_feedback(unused, non_votes)
    for cells in objects:
        others = [key for key, value in cells.items() if not preferences.is_nested_vote(key, value)]
        notes += preferences.check_feedback(cells, others)
    return list(dict.fromkeys(notes))


def _describe_mapped_answer(names: list[str], columns: ColumnMap) -> list[str]:
    """Returns a list with a note if `--columns` selects one of several alternative answers."""
    answer = find_column(names, columns.names[-1])
    if answer is None:
        return []
    if answer in preferences.find_candidates(names):
        return [f"preference data: '{answer}' is used even if another answer is preferred"]
    good_answer = preferences.find_good_answer(names)
    if good_answer and preferences.is_bad_answer(answer):
        return [f"preference data: --columns selects the rejected answer, not '{good_answer}'"]
    if answer == good_answer and any(map(preferences.is_bad_answer, names)):
        return [_describe_pair(answer)]
    return []


def _describe_pair(chosen: str) -> str:
    return f"preference data: only the answer in '{chosen}' is used; {preferences.DPO_HINT}"


def _convert_known(raw: dict[str, Any], names: list[str]) -> tuple[dict[str, Any], list[str]]:
    """Converts a row in a known format and returns its `DataRow.values` and `DataRow.notes`.

    Like all `_pop*` functions, this function removes the columns that it uses from `raw`.
    """
    pair = preferences.find_pair(names)
    other_format = find_format([name for name in names if name not in (pair or ())])
    if pair is not None:
        # If the row has a separate answer, `accepted` and `rejected` may be feedback flags.
        are_flags = all(str(raw.get(name, "")).lower() in _FLAG_VALUES for name in pair)
        if other_format is None or not are_flags:
            return _extract_pair(raw, pair), [_describe_pair(pair.chosen)]
    notes = []
    match raw.get("output"):
        case [str(), str()]:  # Older LLaMA-Factory datasets store preference pairs in this form.
            notes.append(
                "the two texts in 'output' are treated as one JSON list; for preference data, "
                "save them as chosen and rejected"
            )
    return _extract_values(raw, other_format), notes


def _extract_values(raw: dict[str, Any], row_format: RowFormat | None) -> dict[str, Any]:
    if row_format is None:
        raise UnusableRow(f"no known columns; expected {EXPECTED_COLUMNS}")
    if row_format == "chat":
        messages = _pop_required(raw, *_CHAT_COLUMNS)
        return _build_chat(raw, messages=normalize_chat(messages))
    if row_format == "alpaca":
        return _build_chat(raw, messages=_convert_alpaca(raw))
    if row_format == "completion":
        prompt = parse_if_chat(_pop_required(raw, "prompt"))
        completion = parse_if_chat(_pop_required(raw, "completion"))
        if is_chat(prompt) or is_chat(completion):
            prompt = to_messages(prompt, "user")
            return _build_chat(raw, prompt=prompt, completion=to_messages(completion, "assistant"))
        return {"prompt": cell_to_text(prompt), "completion": cell_to_text(completion)}
    text = parse_if_chat(_pop_required(raw, "text"))
    if is_chat(text):
        return _build_chat(raw, messages=to_messages(text, "user"))
    return _to_document(text)


def _to_document(value: Any) -> dict[str, Any]:
    if isinstance(value, dict | list):
        raise UnusableRow("the text is a list or an object; expected a string")
    return {"text": to_text(value)}


def _extract_pair(raw: dict[str, Any], pair: preferences.AnswerPair) -> dict[str, Any]:
    """Returns the prompt and the chosen answer of a preference pair.

    As in TRL's DPO trainer, a plain-text prompt and completion are not converted to a chat.
    """
    chosen = parse_if_chat(_pop_required(raw, pair.chosen))
    rejected = raw.pop(pair.rejected, "")
    prompt_columns = raw.keys() & {*PAIR_PROMPT_COLUMNS, *_SYSTEM_COLUMNS, "history"}
    if not is_chat(chosen) and not prompt_columns:
        return _split_implicit_prompt(cell_to_text(chosen), to_text(rejected))
    if not is_chat(chosen) and prompt_columns == {"prompt"}:
        prompt = parse_if_chat(raw["prompt"])
        if isinstance(prompt, str):
            completion = cell_to_text(chosen)
            if to_text(rejected).startswith(prompt):  # The answers include the prompt as a prefix.
                completion = completion.removeprefix(prompt) or completion
            return {"prompt": raw.pop("prompt"), "completion": completion}
    return _extract_exchange(raw, _extract_pair_prompt(raw), to_messages(chosen, "assistant"))


def _split_implicit_prompt(chosen: str, rejected: str) -> dict[str, Any]:
    common_start = common_prefix([chosen[:-1], rejected])
    prompt = _IMPLICIT_PROMPT.match(common_start)
    if prompt is None:
        raise UnusableRow("no prompt column, and the two answers do not start with a common prompt")
    return {"prompt": prompt[0], "completion": chosen[prompt.end() :]}


def _extract_pair_prompt(raw: dict[str, Any]) -> list[ChatMessage]:
    """Returns the prompt messages of a preference pair, or [] if the prompt is implicit."""
    if isinstance(raw.get("input"), dict) and "messages" in raw["input"]:  # OpenAI's format.
        raw |= _filled_cells(raw.pop("input"), None)
    parts = [_pop(raw, *_QUESTION_COLUMNS), _pop(raw, *_CONTEXT_COLUMNS)]
    parts = [part for part in parts if part is not None]
    if parts:
        return _extract_history(raw) + _join_prompt(parts, _join_labels)
    chat = _pop(raw, *_CHAT_COLUMNS)
    return [] if chat is None else _strip_trailing_answers(normalize_chat(chat))


def _join_prompt(cells: list[Any], to_paragraph: Callable[[Any], str]) -> list[ChatMessage]:
    """Builds prompt messages from cells that contain chats or text.

    The messages from chat cells come first. All other cells are joined as paragraphs into one
    final user message.
    """
    messages = []
    paragraphs = []
    for cell in map(parse_if_chat, cells):
        if is_chat(cell):
            messages += to_messages(cell, "user")
        else:
            paragraphs.append(to_paragraph(cell))
    if paragraphs:
        messages.append({"role": "user", "content": "\n\n".join(paragraphs)})
    return messages


def _strip_trailing_answers(chat: list[ChatMessage]) -> list[ChatMessage]:
    """Returns the chat without its trailing assistant messages."""
    ends = [index + 1 for index, turn in enumerate(chat) if turn["role"] != "assistant"]
    return chat[: max(ends, default=0)]


def _extract_exchange(
    raw: dict[str, Any], prompt: list[ChatMessage], answer: list[ChatMessage]
) -> dict[str, Any]:
    """Returns a chat row with `prompt` and `completion`.

    If `answer` is a complete chat, the prompt is extracted from that chat.
    """
    if answer[0]["role"] != "assistant":
        system = [turn for turn in prompt if turn["role"] == "system"]
        chat = answer if answer[0]["role"] == "system" else system + answer
        prompt = _strip_trailing_answers(chat)
        answer = chat[len(prompt) :]
    if not prompt or not answer:
        raise UnusableRow("no prompt or no assistant answer")
    return _build_chat(raw, prompt=prompt, completion=answer)


def _convert_mapped(raw: dict[str, Any], columns: ColumnMap) -> dict[str, Any]:
    """Converts a row using the roles in `columns`. A prompt and answer are converted to a chat."""
    cells = {name: raw.pop(column) for name in columns.names if (column := find_column(raw, name))}
    if columns.text is not None:
        return _to_document(_pop_required(cells, columns.text))
    system = {"system": cells.get(columns.system or "")}
    if columns.messages is not None:
        messages = _pop_required(cells, columns.messages)
        chat = _build_chat(raw, messages=normalize_chat(messages))
        return chat | _build_chat(system, messages=chat["messages"])

    assert columns.answer is not None
    prompt = _join_prompt([cells[name] for name in columns.prompt if name in cells], _join_labels)
    if not prompt:
        raise ExcludedRow(f"no {columns.prompt[0]}")
    cell = parse_if_chat(_pop_required(cells, columns.answer))
    if is_chat(cell):
        answer = to_messages(cell, "assistant")
    else:
        answer = [{"role": "assistant", "content": _join_labels(cell)}]
    if len(prompt) == len(answer) == 1:
        return _build_chat(system, messages=prompt + answer)
    return _extract_exchange(system, prompt, answer)


def _join_labels(value: Any) -> str:
    """Returns a cell as text. Labels are joined with commas, unless one has a comma of its own."""
    is_labels = isinstance(value, list) and all(
        isinstance(item, str | int) and "," not in str(item) for item in value
    )
    return ", ".join(map(to_text, value)) if is_labels and value else cell_to_text(value)


def _pop(raw: dict[str, Any], *columns: str) -> Any:
    return next((raw.pop(column) for column in columns if column in raw), None)


def _pop_required(raw: dict[str, Any], *columns: str) -> Any:
    value = _pop(raw, *columns)
    if value is None:
        raise ExcludedRow(f"no {columns[0]}")
    return value


def _convert_alpaca(raw: dict[str, Any]) -> list[ChatMessage]:
    """Converts an Alpaca-format row to chat messages.

    Dolly's column names (`context` and `response`) and earlier turns in `history` are supported.
    """
    question_parts = [_pop(raw, "instruction"), _pop(raw, *_CONTEXT_COLUMNS)]
    prompt = _join_prompt([part for part in question_parts if part is not None], cell_to_text)
    answer = _pop(raw, "output", "response")
    if not prompt or answer is None:
        raise ExcludedRow("no instruction or no output")
    return _extract_history(raw) + prompt + to_messages(answer, "assistant")


def _extract_history(raw: dict[str, Any]) -> list[ChatMessage]:
    return normalize_history(raw.pop("history", []), "history")


def _build_chat(raw: dict[str, Any], **turns: list[ChatMessage]) -> dict[str, Any]:
    """Builds a chat row from `turns`, adding the system prompt, tools and template arguments.

    `turns` contains either `messages`, or `prompt` and `completion`.
    """
    row: dict[str, Any] = dict(turns)
    first_turns = row.get("prompt") or row["messages"]
    if first_turns[0]["role"] != "system" and (system := _pop(raw, *_SYSTEM_COLUMNS)):
        first_turns[:0] = _convert_system(parse_if_chat(system))
    if tools := normalize_tools(without_absent(_pop(raw, "tools", "functions"))):
        row["tools"] = tools
    if variables := _pop(raw, "chat_template_kwargs"):
        row["chat_template_kwargs"] = parse_json(variables, "'chat_template_kwargs'", dict)
    return row


def _convert_system(cell: Any) -> list[ChatMessage]:
    """Converts a system column, which holds text or messages. Gemini gives those any role."""
    if isinstance(cell, dict) and cell.keys() & {"parts", "content"}:
        return normalize_chat([cell | {"role": "system"}])
    if is_chat(cell):
        return to_messages(cell, "system")
    return normalize_chat([{"role": "system", "content": cell}])
