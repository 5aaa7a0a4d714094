"""Finds the columns that an answer depends on although they have no role: its *context*. No I/O.

Earlier turns, tool definitions and media are context. One rule applies to all sources: such a
column becomes part of its row, or the row is not trained on. `--columns ignore=COLUMN` exempts a
column that only looks like context. No message offers that option ready to run, because only the
user can know that the answers do not depend on the column.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Literal

from decentra.data import preferences
from decentra.data.chats import (
    ChatMessage,
    has_tool_definitions,
    has_turns,
    normalize_history,
    normalize_tools,
)
from decentra.data.skipping import UnusableRow
from decentra.data.values import (
    MAX_DIGEST_BYTES,
    MEDIA_REASON,
    is_empty,
    iter_leaves,
    parse_if_json,
    without_absent,
)

ContextKind = Literal["history", "tools", "calls", "media"]

MAX_PATH_CHARACTERS = 2048
MAX_PATH_WORDS = 5  # A longer text that ends with a file name is a sentence.
# Other columns are media only beside a question, because a document may merely link to a picture.
MAIN_MEDIA_COLUMN = re.compile(r"(image|img|video|audio)(_?(path|file))?s?", re.IGNORECASE)
HOW_TO_IGNORE = "if the answers do not depend on it, name it in --columns ignore=COLUMN"

# These patterns are matched against the result of `snake_case`.
_TURNS = "(messages|turns|conversations?|dialog(ue)?s?|chats?|exchanges)"
_NAMES: Mapping[ContextKind, re.Pattern[str]] = {
    "history": re.compile(
        rf"((chat|conv|conversation|dialog(ue)?|message|turn)s?_?)?histor(y|ies)|"
        rf"(prev(ious)?|prior|past|earlier|history)_?{_TURNS}"
    ),
    "tools": re.compile(
        r"(available_?)?(tools|functions)|(tool|function)s?_?(def(inition)?|schema|spec|list)s?"
    ),
    "calls": re.compile(r"(tool|function)_?(call|result|output|response)s?"),
    "media": re.compile(
        r"(image|img|photo|picture|screenshot|video|audio)s?"
        r"(_?(path|file|(file_?)?name|url|uri|id|bytes|base_?64|b_?64|data|list|\d+)s?)?"
    ),
}
_DESCRIPTIONS = frozendict(history="earlier turns", tools="tools", calls="tool calls or results")
_MEDIA_LOCATION = re.compile(
    r"\Adata:(image|audio|video)/|\A(iVBORw0KGgo|/9j/4[A-Z])|"  # A URI, or PNG or JPEG in base64.
    r"\A[^\n]+\.(jpe?g|png|gif|webp|bmp|tiff?|svg|heic|avif|dcm|wav|mp3|flac|ogg|opus|m4a|aac|"
    r"mp4|mov|avi|mkv|webm|mpe?g)(\?\S*)?\Z",
    re.IGNORECASE,
)
# Keys whose link says where a row or its author comes from.
_PROVENANCE = re.compile(r"(.*_)?(source|origin|avatar|thumbnail|icon|logo)(_(url|uri|path))?")
# Columns with another version of a row's chat, or with a chat about it.
_OTHER_CHAT = re.compile(rf"{_TURNS}_[a-z]{{2}}|.*(judge|critic|translat|original).*")
_MEDIA_TYPE = re.compile(r"(image|audio|video)(_url|/[\w.+-]+)?")
_NOTHING = ("none", "null", "nan", "n/a", "na", "no", "false", "-")


@lru_cache(maxsize=1024)
def find_named_kind(name: str) -> ContextKind | None:
    """Returns the kind of context that a column's name announces, or None."""
    words = preferences.snake_case(name)
    return next((kind for kind, pattern in _NAMES.items() if pattern.fullmatch(words)), None)


def find_context_kind(name: str, cell: Any, *, is_document: bool = False) -> ContextKind | None:
    """Returns the kind of context in a cell, by its column's name or by its value, or None.

    Args:
        name: The name of a column, or the key of a message.
        cell: Its value.
        is_document: Whether the row is plain text, for which links and chats are no context.
    """
    kind = find_named_kind(name)
    value = parse_if_json(cell)
    if isinstance(value, int | float) and (kind != "media" or not value):  # A count or a flag.
        return None
    if is_document and kind not in (None, "media") and not _is_nested(value):
        return None  # Such as the history of a town, or the functions in a source file.
    if kind is not None and not (is_document and kind == "media"):
        return kind if _has_content(value) else None
    if MAIN_MEDIA_COLUMN.fullmatch(name):
        return "media" if _has_content(value) else None
    if preferences.is_bad_answer(name):
        return None
    if _has_media({name: value}, follows_links=not is_document):
        return "media"
    if is_document or not isinstance(value, list):
        return None
    if has_tool_definitions(value):
        return "tools"
    is_other_chat = _OTHER_CHAT.fullmatch(preferences.snake_case(name))
    return "history" if has_turns(value) and not is_other_chat else None


def describe_media(name: str) -> str:
    """Returns the reason for skipping a row whose column or key `name` has media."""
    return f"{MEDIA_REASON} (in {name!r:.80}); {HOW_TO_IGNORE}"


def add_context(values: dict[str, Any], name: str, cell: Any, kind: ContextKind) -> dict[str, Any]:
    """Returns a row's values with the context in a cell, or `values` if they have it already.

    Args:
        values: The row's `DataRow.values`.
        name: The name of the cell's column.
        cell: The cell.
        kind: The result of `find_context_kind`, which must not be "media".

    Raises:
        UnusableRow: If the context is malformed, or the row has no place for it.
    """
    try:
        if kind == "history":
            return _add_history(values, name, without_absent(cell))
        if kind == "tools":
            return _add_tools(values, name, without_absent(cell))
        if _are_in(values, _find_call_texts(without_absent(cell))):
            return values
        problem = "save them in the row's messages"
    except UnusableRow as error:
        if not error.is_failure:
            raise
        if isinstance(cell, str) and _are_in(values, [cell]):
            return values
        problem = str(error)
    raise UnusableRow(
        f"the {_DESCRIPTIONS[kind]} in the column {name!r:.80} would be left out ({problem}); "
        f"{HOW_TO_IGNORE}"
    )


def _add_history(values: dict[str, Any], name: str, cell: Any) -> dict[str, Any]:
    """Puts earlier turns into the prompt, so that the row's own answers remain its only targets."""
    prompt, completion = _split_chat(values)
    is_named = find_named_kind(name) is not None
    if not is_named and sum(turn["role"] == "user" for turn in prompt + completion) > 1:
        return values  # The row has its earlier turns, so this is another version of the chat.
    history = normalize_history(cell, name)
    if not is_named:
        questions = [_get_words(turn) for turn in history if turn["role"] == "user"]
        if _are_in(prompt, questions[:1]):  # Another answer, or the same row in another format.
            return values
        raise UnusableRow("if they precede the row's own turns, rename the column to 'history'")

    system = prompt[:1] if prompt and prompt[0]["role"] == "system" else []
    prompt = prompt[len(system) :]
    own_system = system
    if history and history[0]["role"] == "system" and system in ([], history[:1]):
        system, history = history[:1], history[1:]
    history = _without_overlap(history, prompt + completion)
    is_quoted = len(history) > 1 and _are_in(prompt, list(map(_get_words, history)))
    history = [] if is_quoted else history
    if not history and system == own_system:
        return values
    return _with_turns(values, system + history + prompt, completion)


def _add_tools(values: dict[str, Any], name: str, cell: Any) -> dict[str, Any]:
    tools = normalize_tools(cell, name) or []
    prompt, completion = _split_chat(values)
    if "tools" in values or are_described(tools, prompt):
        return values
    chat = values if "messages" in values else _with_turns(values, prompt, completion)
    return chat | {"tools": tools}


def are_described(tools: list[dict[str, Any]], chat: list[ChatMessage]) -> bool:
    """Returns whether the system prompt or the first question already has these definitions."""
    roles = [*(turn["role"] for turn in chat), "assistant"]
    text = "\n".join(map(_get_words, chat[: roles.index("assistant")]))
    functions = [tool.get("function") for tool in tools]
    return all(isinstance(each, dict) and _is_described(each, text) for each in functions)


def _is_described(function: dict[str, Any], text: str) -> bool:
    name = str(function.get("name"))
    is_quoted = re.search(rf"""name["']?\s*:\s*["']?{re.escape(name)}\b""", text) is not None
    description = function.get("description")
    return is_quoted or (name in text and bool(description) and str(description) in text)


def _split_chat(values: dict[str, Any]) -> tuple[list[ChatMessage], list[ChatMessage]]:
    """Returns the messages before a row's first answer, and the others."""
    if "messages" in values:
        roles = [turn["role"] for turn in values["messages"]]
        start = roles.index("assistant") if "assistant" in roles else len(roles)
        return values["messages"][:start], values["messages"][start:]
    if "text" in values:
        return [{"role": "user", "content": values["text"]}], []
    if isinstance(values["prompt"], list):
        return values["prompt"], values["completion"]
    question = {"role": "user", "content": values["prompt"]}
    return [question], [{"role": "assistant", "content": values["completion"]}]


def _with_turns(
    values: dict[str, Any], prompt: list[ChatMessage], completion: list[ChatMessage]
) -> dict[str, Any]:
    if "text" in values:
        raise UnusableRow("plain text has no place for them")
    others = {key: value for key, value in values.items() if key != "messages"}
    return others | {"prompt": prompt, "completion": completion}


def _without_overlap(history: list[ChatMessage], turns: list[ChatMessage]) -> list[ChatMessage]:
    """Removes the end of a history that repeats the row's own turns, as logs of chats have it."""
    for length in range(min(len(history), len(turns)), 0, -1):
        if history[-length] == turns[0] and history[-length:] == turns[:length]:
            return history[:-length]
    return history


def _get_words(turn: ChatMessage) -> str:
    return turn.get("content") or ""


def _are_in(values: Any, texts: list[str]) -> bool:
    own_text = "\n".join(leaf for leaf in iter_leaves(values) if isinstance(leaf, str))
    return all(text.strip() in own_text for text in texts)


def _find_call_texts(cell: Any) -> list[str]:
    """Returns the names of the called tools, or all the text in a cell that has no calls."""
    value = parse_if_json(cell)
    if value in ("auto", "required"):  # OpenAI's request has such a `function_call`.
        return []
    items = value if isinstance(value, list) else [value]
    calls = [item.get("function", item) for item in items if isinstance(item, dict)]
    names = [str(call["name"]) for call in calls if isinstance(call, dict) and "name" in call]
    return names or list(map(str, iter_leaves(value)))


def _has_content(value: Any) -> bool:
    """Returns False for the many ways in which a table says that a row has no such context."""
    return any(
        not (is_empty(leaf) or leaf is False)
        and not (isinstance(leaf, str) and leaf.strip().lower() in ("", *_NOTHING))
        for leaf in iter_leaves(value)
    )


def _is_nested(value: Any) -> bool:
    items = value if isinstance(value, list) else [value]
    return any(isinstance(item, list | dict) for item in items)


@lru_cache(maxsize=1024)
def _is_provenance(key: str) -> bool:
    return _PROVENANCE.fullmatch(preferences.snake_case(key)) is not None


def _has_media(value: Any, *, follows_links: bool) -> bool:
    match value:
        case bytes():
            return len(value) > MAX_DIGEST_BYTES
        case str():
            start = value if len(value) <= MAX_PATH_CHARACTERS else f"{value[:100]}\n"
            is_path = len(start.split()) <= MAX_PATH_WORDS
            return follows_links and is_path and _MEDIA_LOCATION.search(start) is not None
        case list():
            return any(_has_media(item, follows_links=follows_links) for item in value)
        case {"bytes": _, "path": _} | {"array": _, "sampling_rate": _}:  # As in datasets.
            return _has_content(value)
        case {"type": str(kind)} if follows_links and _MEDIA_TYPE.fullmatch(kind):
            return True
        case dict():
            return any(
                _has_media(item, follows_links=follows_links and not _is_provenance(str(key)))
                for key, item in value.items()
            )
    return False
