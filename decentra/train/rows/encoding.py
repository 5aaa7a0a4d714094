"""Turns one row into the tokens that the model reads, and the labels that it learns.

The tokenizer and its template may be hostile, so call `encode` only under `run_with_limits`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from decentra.config.sft import SFT_MAX_LENGTH
from decentra.data.chats import ChatMessage, UnusableRow
from decentra.data.normalize import DataRow
from decentra.errors import ConfigError
from decentra.models.hf.pretrained import load_generation_config
from decentra.models.hf.tokenizer import check_growth, decode
from decentra.train.rows.rendering import ChatRenderer, TrainingText, common_prefix_length

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

IGNORED_LABEL = -100  # torch's cross-entropy skips it
MAX_CHARACTERS_PER_TOKEN = 32  # on average over a text; real tokenizers have about 4

# `input_ids` and `labels` of equal length. A packed one also has TRL's `seq_lengths`.
TokenSequence = dict[str, Any]


@dataclass
class EncodedRow:
    """The result for one row.

    Attributes:
        sequences: Most rows have one.
        skip_reason: Why the row is left out, if it is.
        cut_reason: Why the row is cut, if it is.
        notes: What else is changed about the row.
        is_text: It is plain text: one sequence of any length, which `pack` cuts into windows.
        ends_document: As in `DataRow`.
    """

    sequences: list[TokenSequence] = field(default_factory=list)
    skip_reason: str | None = None
    cut_reason: str | None = None
    notes: list[str] = field(default_factory=list)
    is_text: bool = False
    ends_document: bool = True


@dataclass(frozen=True)
class RowEncoder:
    """Encodes rows, and holds the settings for packing them.

    Attributes:
        tokenizer: A tokenizer of transformers, with its chat template.
        stop_tokens: The tokens at which generation stops. The first is the tokenizer's EOS token.
        is_answers_only: The loss counts only answers and completions. Plain text always counts.
        max_length: Longer chats and completions are cut. None cuts nothing.
        keeps_end: A sequence loses its start when it is cut, instead of its end.
        vocab_size: The model's embeddings. A token beyond them would crash a GPU without a reason.
        joins_documents: A window of plain text goes on with the next document.
        is_packing: Short sequences are packed into one, without being cut.
    """

    tokenizer: PreTrainedTokenizerBase
    stop_tokens: Sequence[str]
    is_answers_only: bool = True
    max_length: int | None = None
    keeps_end: bool = False
    vocab_size: int | None = None
    joins_documents: bool = True
    is_packing: bool = False

    def encode(self, row: DataRow) -> EncodedRow:
        """Returns the sequences of a row, or the reason why it has none.

        Raises:
            IntegrityError: The template or the tokenizer makes far too much of the row.
        """
        if row.skip_reason is not None:
            return EncodedRow(skip_reason=row.skip_reason)
        try:
            sequences, notes = self._encode_whole(row)
        except UnusableRow as error:
            return EncodedRow(skip_reason=str(error))

        is_text = "text" in row.values
        if self.is_packing and self.joins_documents and not is_text:
            notes.append("packed whole, since packing_strategy=wrapped is only for plain text")
        encoded = EncodedRow(
            notes=row.notes + notes, is_text=is_text, ends_document=row.ends_document
        )
        for tokens, labels in sequences:
            if is_text or not self.is_answers_only:
                labels = tokens
            if not is_text and self.max_length is not None and len(tokens) > self.max_length:
                encoded.cut_reason = f"longer than {self.describe_limit()}"
                kept = slice(-self.max_length, None) if self.keeps_end else slice(self.max_length)
                tokens = tokens[kept]
                labels = labels[kept]
            if self.vocab_size is not None and max(tokens, default=0) >= self.vocab_size:
                return EncodedRow(skip_reason="a token for which the model has no embedding")
            if any(label != IGNORED_LABEL for label in labels[1:]):  # nothing predicts the first
                encoded.sequences.append({"input_ids": tokens, "labels": labels})

        if encoded.sequences:
            return encoded
        if encoded.cut_reason:
            return EncodedRow(skip_reason=f"no answer within {self.describe_limit()}")
        return EncodedRow(skip_reason="no tokens to learn")

    def encode_beginning(self, text: str, *, is_chat: bool) -> list[int]:
        """Returns the first tokens of a row that begins with this text, or rendered chat.

        Whitespace at its end gets the tokens that it has before a word. So a space is left out if
        the tokenizer joins it with that word.
        """
        continued = f"{text}the" if text[-1:].isspace() else text
        tokens, labels = self._tokenize(TrainingText(continued, [(len(text), len(continued))]))
        tokens = tokens[: labels.count(IGNORED_LABEL)]
        has_bos = tokens[: len(self._bos_ids)] == self._bos_ids
        return tokens if is_chat or has_bos else self._bos_ids + tokens

    def describe_limit(self) -> str:
        """Returns the end of the reason for which a long row is cut or left out."""
        return f"{self.max_length} tokens, which --sft max_length=N changes"

    def _encode_whole(self, row: DataRow) -> tuple[list[tuple[list[int], list[int]]], list[str]]:
        """Returns the tokens and labels of each sequence, and the notes."""
        if "messages" in row.values or isinstance(row.values.get("prompt"), list):
            texts, notes = self._render_chat(row.values)
            return [self._tokenize(text) for text in texts], notes
        notes = [] if self.stop_tokens else ["no EOS token ends it, since the model has none"]
        return [self._encode_document(row)], notes

    def _render_chat(self, row: dict[str, Any]) -> tuple[list[TrainingText], list[str]]:
        if not self.tokenizer.chat_template:
            raise UnusableRow("a chat, but the run has no chat template; expected plain text")
        variables = {"tools": row.get("tools")} | (row.get("chat_template_kwargs") or {})
        renderer = ChatRenderer(self.tokenizer, self.stop_tokens, variables)
        if self.max_length is not None and not self.keeps_end:
            renderer.max_characters = MAX_CHARACTERS_PER_TOKEN * self.max_length
        prompt = row.get("prompt", [])
        turns = [self._without_eos(turn) for turn in row.get("messages") or row["completion"]]
        texts = renderer.render(prompt + turns, len(prompt))
        return texts, sorted(renderer.notes)

    def _without_eos(self, message: ChatMessage) -> ChatMessage:
        """The renderer ends each answer, also one that brings its own EOS token."""
        content = message.get("content", "").rstrip()
        eos_token = self.tokenizer.eos_token
        if message["role"] == "assistant" and eos_token and content.endswith(eos_token):
            return message | {"content": content.removesuffix(eos_token)}
        return message

    def _encode_document(self, row: DataRow) -> tuple[list[int], list[int]]:
        """Encodes text, or a prompt with its completion, with the BOS and EOS that it lacks."""
        prompt = row.values.get("prompt", "")
        text = prompt + (row.values.get("text") or row.values["completion"])
        if text.rstrip().endswith(tuple(self.stop_tokens)):  # a chat that was rendered beforehand
            text = text.rstrip()
        tokens, labels = self._tokenize(TrainingText(text, [(len(prompt), len(text))]))

        bos_ids = self._bos_ids
        has_bos = tokens[: len(bos_ids)] == bos_ids
        if row.starts_document and not has_bos:
            tokens = bos_ids + tokens
            labels = [IGNORED_LABEL] * len(bos_ids) + labels
        eos_ids = cast(list[int], self.tokenizer.convert_tokens_to_ids([*self.stop_tokens[:1]]))
        if row.ends_document and tokens[-1:] != eos_ids:
            tokens += eos_ids
            labels += eos_ids
        return tokens, labels

    @cached_property
    def _bos_ids(self) -> list[int]:
        """What the tokenizer puts before a text. Many have a BOS token, and never add it."""
        encoding = self.tokenizer("a", return_special_tokens_mask=True)
        num_added = len(list(takewhile(bool, encoding["special_tokens_mask"])))
        return list(encoding["input_ids"][:num_added])

    def _tokenize(self, text: TrainingText) -> tuple[list[int], list[int]]:
        """Returns the tokens, and as labels those that overlap a span."""
        has_offsets = getattr(self.tokenizer, "is_fast", False)
        options = {"add_special_tokens": False, "verbose": False}
        encoding = self.tokenizer(text.text, return_offsets_mapping=has_offsets, **options)
        tokens = encoding["input_ids"]
        check_growth("the tokenizer", len(text.text), len(tokens))

        def count_tokens_before(position: int) -> int:
            prefix = self.tokenizer(text.text[:position], **options)["input_ids"]
            return common_prefix_length(prefix, tokens)

        labels = [IGNORED_LABEL] * len(tokens)
        for start, end in text.spans:
            if has_offsets:
                span = _find_tokens(encoding["offset_mapping"], start, end)
            else:
                span = slice(count_tokens_before(start), count_tokens_before(end))
            labels[span] = tokens[span]
        if tokens[:2] == [self.tokenizer.bos_token_id] * 2:  # the template's and the row's own
            return tokens[1:], labels[1:]
        return tokens, labels


def make_encoder(
    tokenizer: PreTrainedTokenizerBase, arguments: Mapping[str, Any], folder: Path, vocab_size: int
) -> RowEncoder:
    """Returns the encoder that does what arguments of `trl.SFTConfig` say.

    Args:
        tokenizer: The run's tokenizer. It gets the arguments' `eos_token`.
        arguments: Those of the run and of the peer, without TRL's defaults.
        folder: The model's small files.
        vocab_size: The number of the model's embeddings.

    Raises:
        ConfigError: The arguments name another template, or no usable length.
    """
    if arguments.get("chat_template_path"):
        raise ConfigError(
            "--sft chat_template_path: all peers use the run's chat template; "
            "the organiser sets it with 'init --chat-template FILE'"
        )
    if "dataset_text_field" in arguments:
        raise ConfigError("--sft dataset_text_field: name the column with --columns text=NAME")
    max_length = arguments.get("max_length", SFT_MAX_LENGTH)
    if arguments.get("packing") and max_length is None:
        raise ConfigError("packing needs a length; give --sft max_length=N")
    if max_length is not None and max_length < 2:
        raise ConfigError(f"max_length: expected at least 2 tokens, got {max_length}")
    if arguments.get("eos_token") in tokenizer.get_vocab():  # TRL refuses any other
        tokenizer.eos_token = arguments["eos_token"]
    trains_prompts = arguments.get("completion_only_loss") is False
    is_wrapped = arguments.get("packing_strategy") == "wrapped"
    return RowEncoder(
        tokenizer,
        _find_stop_tokens(tokenizer, folder),
        is_answers_only=arguments.get("assistant_only_loss", not trains_prompts),
        max_length=max_length,
        keeps_end=arguments.get("truncation_mode") == "keep_end",
        vocab_size=vocab_size,
        joins_documents="packing" not in arguments or (arguments["packing"] and is_wrapped),
        is_packing=arguments.get("packing", False),
    )


def _find_stop_tokens(tokenizer: PreTrainedTokenizerBase, folder: Path) -> list[str]:
    """Returns the tokens at which the model stops, the tokenizer's EOS token first."""
    configured = getattr(load_generation_config(folder), "eos_token_id", None)
    stop_ids = configured if isinstance(configured, list) else [configured]
    tokens = [tokenizer.eos_token]
    for token_id in stop_ids:
        if isinstance(token_id, int) and 0 <= token_id < len(tokenizer):
            tokens.append(decode(tokenizer, [token_id]))
    return [token for token in dict.fromkeys(tokens) if token]


def _find_tokens(offsets: list[tuple[int, int]], start: int, end: int) -> slice:
    """Returns the tokens that overlap the characters from `start` to `end`."""
    first = bisect_right(offsets, start, key=lambda offset: offset[1])
    last = bisect_left(offsets, end, key=lambda offset: offset[0])
    return slice(first, last)
