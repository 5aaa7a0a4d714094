"""Keeps a turn delimiter that a user's text spells out, such as `<|im_end|>`, ordinary text.

A tokenizer turns the name of a special token into that token wherever it occurs, so an answer about
chat formats would end in mid-sentence. Before rendering, `escape` therefore breaks up each such
name with a marker. `unescape` removes the markers from the rendered text and remembers the places,
and `encode_as_text` tokenizes those places like any other text.

Other added tokens stay tokens, because users write them on purpose.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby
from typing import TYPE_CHECKING, Any

from decentra.data.skipping import RejectedRow
from decentra.data.values import map_strings

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_MARKER = "qzxspeltxzq"  # Templates escape no letters.
_NEVER = "(?!)"

Offsets = tuple[int, int]


@dataclass(frozen=True)
class TrainingText:
    """A rendered text and the spans that the loss is computed on.

    Attributes:
        text: The complete model input.
        spans: The start and end character offsets of each span that is included in the loss.
        spelt: An offset inside each name of a special token that is to be encoded as text.
    """

    text: str
    spans: list[Offsets]
    spelt: Sequence[int] = ()


def compile_names(tokens: Collection[str]) -> re.Pattern[str]:
    """Returns a pattern that finds the names of these tokens."""
    names = sorted((token for token in tokens if len(token) > 1), key=len, reverse=True)
    return re.compile("|".join(map(re.escape, names)) or _NEVER)


def escape(value: Any, names: re.Pattern[str]) -> Any:
    """Returns a copy of a string, list or dict in which these token names no longer occur."""

    def break_up(match: re.Match[str]) -> str:
        return f"{match[0][0]}{_MARKER}{match[0][1:]}"

    return map_strings(lambda text: names.sub(break_up, text), value)


def unescape(escaped: TrainingText) -> TrainingText:
    """Restores the names in a text that was rendered from the result of `escape`."""
    parts = escaped.text.split(_MARKER)
    if len(parts) == 1:
        return escaped
    spelt = list(accumulate(map(len, parts[:-1])))
    markers = [offset + number * len(_MARKER) for number, offset in enumerate(spelt)]

    def shift(offset: int) -> int:
        return offset - len(_MARKER) * bisect_left(markers, offset)

    spans = [(shift(start), shift(end)) for start, end in escaped.spans]
    return TrainingText("".join(parts), spans, spelt)


def encode_as_text(
    tokenizer: PreTrainedTokenizerBase, text: TrainingText
) -> tuple[list[int], list[Offsets]]:
    """Returns the token IDs of a text with spelt names, and the character offsets of each token.

    Special tokens divide a text into parts that are tokenized independently. Each part with a spelt
    name is tokenized again, without recognising special tokens.

    Raises:
        RejectedRow: If this tokenizer cannot encode a name other than as its token.
    """
    problem = (
        "a text spells a token that delimits turns, and the tokenizer cannot encode it as text"
    )
    if not tokenizer.is_fast:
        raise RejectedRow(problem)
    added = tokenizer.added_tokens_decoder

    def is_spelt(token: tuple[int, Offsets]) -> bool:
        token_id, (start, end) = token
        is_name = token_id in added and added[token_id].content in text.text[start:end]
        return is_name and bisect_right(text.spelt, start) < bisect_left(text.spelt, end)

    def is_delimiter(token: tuple[int, Offsets]) -> bool:
        return token[0] in added and added[token[0]].special and not is_spelt(token)

    groups = [list(group) for _, group in groupby(_encode(tokenizer, text.text), is_delimiter)]
    tokens: list[tuple[int, Offsets]] = []
    for number, group in enumerate(groups):
        if any(map(is_spelt, group)):
            start = tokens[-1][1][1] if tokens else 0
            end = groups[number + 1][0][1][0] if number + 1 < len(groups) else len(text.text)
            delimiter = added[tokens[-1][0]].content if tokens else ""
            group = _encode_part(tokenizer, text.text[start:end], start, delimiter)
        tokens += group
    if any(map(is_spelt, tokens)):
        raise RejectedRow(problem)
    return [token_id for token_id, _ in tokens], [offsets for _, offsets in tokens]


def _encode_part(
    tokenizer: PreTrainedTokenizerBase, part: str, offset: int, delimiter: str
) -> list[tuple[int, Offsets]]:
    """Tokenizes the text that follows `delimiter`, treating the names of special tokens as text."""
    # SentencePiece may put a space before the start of a text, but not after a special token.
    alone, after = (
        tokenizer.encode(text, add_special_tokens=False) for text in ("a", f"{delimiter}a")
    )
    padding = "" if after[-len(alone) :] == alone else "\n"
    shift = offset - len(padding)
    return [
        (token_id, (start + shift, end + shift))
        for token_id, (start, end) in _encode(tokenizer, padding + part, split_special_tokens=True)
        if end > len(padding) or not padding
    ]


def _encode(
    tokenizer: PreTrainedTokenizerBase, text: str, **options: Any
) -> list[tuple[int, Offsets]]:
    result = tokenizer(
        text, add_special_tokens=False, return_offsets_mapping=True, verbose=False, **options
    )
    return list(zip(result["input_ids"], result["offset_mapping"], strict=True))
