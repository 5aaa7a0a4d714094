"""Encodes a data row into input token IDs and labels.

A row is one training example: a chat, a prompt with its completion, or plain text. The run's
organiser supplies the tokenizer and the chat template, so both are untrusted. Render and encode
rows only in a subprocess with CPU and memory limits (`run_with_limits`).
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

lazy from tokenizers import Encoding

from decentra.config.sft import SFT_MAX_LENGTH
from decentra.data.chats import ChatMessage
from decentra.data.chats.schemas import is_excluded
from decentra.data.normalize import DataRow
from decentra.data.skipping import RejectedRow, UnusableRow, suggest_ignoring
from decentra.errors import ConfigError
from decentra.models.hf.pretrained import load_generation_config
from decentra.models.hf.tokenizer import check_growth, decode
from decentra.train.rows import spelling
from decentra.train.rows.reasoning import THINK_END, THINK_START, check_is_finished
from decentra.train.rows.rendering import (
    ChatLayouts,
    ChatRenderer,
    common_prefix_length,
)
from decentra.train.rows.spelling import TrainingText

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

IGNORED_LABEL = -100  # The default `ignore_index` of PyTorch's cross-entropy loss.
# Converts `max_length` into a character limit for rendering chats. The value is a generous upper
# bound: real tokenizers average about 4 characters per token.
MAX_CHARACTERS_PER_TOKEN = 32
_TOKENIZER_OPTIONS = {"add_special_tokens": False, "return_attention_mask": False, "verbose": False}

# A dict with `input_ids` and `labels` of equal length. Packed sequences also have `seq_lengths`.
TokenSequence = dict[str, Any]
_LabelledTokens = tuple[list[int], list[int]]  # Token IDs and their labels.
_GetOffsets = Callable[[int], Any]  # Returns the start and the end of the token at an index.


@dataclass
class EncodedRow:
    """The result of encoding one row.

    Attributes:
        sequences: The row's token sequences. Most rows produce exactly one sequence.
        skip_reason: The reason why the row was skipped, or None.
        is_failure: Whether the row was skipped for a fault, rather than on purpose.
        keeps_place: Whether the skipped row still counts when the data is split for validation.
        cut_reason: The reason why the row was truncated, or None.
        notes: Descriptions of any other changes made to the row.
        is_text: Whether the row is plain text. Plain text is encoded as one sequence of any
            length, which `pack` splits into windows.
        ends_document: Whether the row ends its document. A long document is read as several rows.
    """

    sequences: list[TokenSequence] = field(default_factory=list)
    skip_reason: str | None = None
    is_failure: bool = False
    keeps_place: bool = False
    cut_reason: str | None = None
    notes: list[str] = field(default_factory=list)
    is_text: bool = False
    ends_document: bool = True

    @classmethod
    def from_error(cls, error: UnusableRow) -> EncodedRow:
        """Returns the result for a row that is skipped with this error."""
        return cls([], str(error), error.is_failure, error.keeps_place)


@dataclass(frozen=True)
class RenderedRow:
    """A row with the texts to tokenize, and either notes or its result if it is skipped."""

    row: DataRow
    texts: Sequence[TrainingText] = ()
    notes: Sequence[str] = ()
    skipped: EncodedRow | None = None

    def count_characters(self) -> int:
        """Returns the total length of the texts."""
        return sum(len(text.text) for text in self.texts)


@dataclass(frozen=True)
class RowEncoder:
    """Encodes rows into token sequences, and stores the packing settings.

    Attributes:
        tokenizer: A transformers tokenizer, including its chat template.
        stop_tokens: The tokens at which generation stops. The first is the tokenizer's EOS token.
        is_answers_only: Whether prompts are masked from the loss. Plain text is never masked.
        max_length: The length at which chats and completions are truncated, or None for no limit.
        max_window_tokens: A further limit for windows of plain text and for packed sequences.
        keeps_end: Whether truncation removes the start of a sequence instead of the end.
        vocab_size: The number of embeddings in the model. Rows with out-of-range token IDs are
            skipped, because they would cause an uninformative crash on a GPU.
        joins_documents: Whether a plain-text window may continue into the next document.
        is_packing: Whether short sequences are packed together, without being split.
        untrained_tokens: The IDs of the tokens that the model cannot learn to write.
    """

    tokenizer: PreTrainedTokenizerBase
    stop_tokens: Sequence[str]
    is_answers_only: bool = True
    max_length: int | None = None
    keeps_end: bool = False
    vocab_size: int | None = None
    joins_documents: bool = True
    is_packing: bool = False
    max_window_tokens: int | None = None
    untrained_tokens: frozenset[int] = frozenset()

    @property
    def window_tokens(self) -> int | None:
        """The length of a window of plain text or a packed sequence, or None for no limit."""
        return min(filter(None, (self.max_length, self.max_window_tokens)), default=None)

    def encode(self, row: DataRow) -> EncodedRow:
        """Returns the row's token sequences, or the reason why the row is skipped.

        Raises:
            IntegrityError: If the template or tokenizer output is far larger than the row.
        """
        return self.encode_rendered([self.render(row)])[0]

    def render(self, row: DataRow) -> RenderedRow:
        """Performs the first half of `encode`, which applies the chat template."""
        if row.skip_reason is not None:
            skipped = EncodedRow([], row.skip_reason, row.is_failure, bool(row.split_values))
            return RenderedRow(row, skipped=skipped)
        try:
            texts, notes = self._render_chat(row) if row.is_chat else self._render_text(row)
        except UnusableRow as error:
            return RenderedRow(row, skipped=EncodedRow.from_error(error))
        return RenderedRow(row, list(map(spelling.unescape, texts)), notes)

    def encode_rendered(self, batch: Sequence[RenderedRow]) -> list[EncodedRow]:
        """Performs the second half of `encode` for several rows, in one call of the tokenizer."""
        sequences = iter(self._tokenize([text for rendered in batch for text in rendered.texts]))
        return [self._finish(row, list(islice(sequences, len(row.texts)))) for row in batch]

    def _finish(self, rendered: RenderedRow, sequences: list[_LabelledTokens]) -> EncodedRow:
        """Adds a document's special tokens, and truncates and checks the row's sequences."""
        if rendered.skipped is not None:
            return rendered.skipped
        row = rendered.row
        try:
            sequences = [
                self._tokenize_spelt(text) if text.spelt else sequence
                for text, sequence in zip(rendered.texts, sequences, strict=True)
            ]
            self._check_can_be_learned(rendered, sequences)
        except UnusableRow as error:
            return EncodedRow.from_error(error)
        if not row.is_chat:
            sequences = [self._add_special_tokens(row, *sequences[0])]

        is_text = "text" in row.values
        notes = [*row.notes, *rendered.notes]
        if self.is_packing and self.joins_documents and not is_text:
            notes.append("packed whole, since packing_strategy=wrapped is only for plain text")
        encoded = EncodedRow(notes=notes, is_text=is_text, ends_document=row.ends_document)
        for tokens, labels in sequences:
            if is_text or not self.is_answers_only:
                labels = tokens
            if not is_text and self.max_length is not None and len(tokens) > self.max_length:
                encoded.cut_reason = f"longer than {self.describe_limit()}"
                window = slice(-self.max_length, None) if self.keeps_end else slice(self.max_length)
                tokens = tokens[window]
                labels = labels[window]
            if self.vocab_size is not None and max(tokens, default=0) >= self.vocab_size:
                return EncodedRow([], "a token ID outside the model's vocabulary", is_failure=True)
            # The first token is never predicted, so its label does not contribute to the loss.
            if any(label != IGNORED_LABEL for label in labels[:0:-1]):
                encoded.sequences.append({"input_ids": tokens, "labels": labels})

        if encoded.sequences:
            return encoded
        if encoded.cut_reason:
            return EncodedRow(skip_reason=f"no answer within {self.describe_limit()}")
        return EncodedRow(skip_reason="no tokens to train on")

    def _check_can_be_learned(
        self, rendered: RenderedRow, sequences: list[_LabelledTokens]
    ) -> None:
        """Raises RejectedRow if the model could never write one of the row's answers."""
        if "text" in rendered.row.values or not self._unlearnable_ids:
            return
        for text, (_, labels) in zip(rendered.texts, sequences, strict=True):
            token_ids = sorted(self._unlearnable_ids.intersection(labels))
            for name in self.tokenizer.convert_ids_to_tokens(token_ids):
                if rendered.row.ignores(name):
                    continue
                if name != self.tokenizer.unk_token:
                    raise RejectedRow(
                        f"an answer has the token {name!r:.80}, which the model has never learned "
                        "to write and an adapter cannot teach it; use a model that knows it, or "
                        "train the output layer with 'init --full' (for an MoE, also --shared). "
                        f"To train anyway, pass {suggest_ignoring([name])}"
                    )
                if name not in text.text:
                    raise RejectedRow(
                        f"an answer has characters that the tokenizer encodes as {name!r:.80}; "
                        f"to train on that token, pass {suggest_ignoring([name])}"
                    )

    def encode_prefix(self, text: str, *, is_chat: bool) -> list[int]:
        """Returns the leading token IDs of a row that starts with this text or rendered chat.

        Trailing whitespace is tokenized as if more text followed it. A trailing space is therefore
        omitted if the tokenizer would merge it into the next token.
        """
        extended_text = f"{text}the" if text[-1:].isspace() else text
        extended = spelling.unescape(TrainingText(extended_text, [(len(text), len(extended_text))]))
        [(tokens, labels)] = self._tokenize([extended])
        if extended.spelt:
            with suppress(UnusableRow):
                tokens, labels = self._tokenize_spelt(extended)
        tokens = tokens[: labels.count(IGNORED_LABEL)]
        has_bos = tokens[: len(self._bos_ids)] == self._bos_ids
        return tokens if is_chat or has_bos else self._bos_ids + tokens

    def describe_limit(self) -> str:
        """Returns the description of the length limit used in skip and truncation reasons."""
        return f"{self.max_length} tokens; set the limit with --sft max_length=N"

    def _render_chat(self, row: DataRow) -> tuple[list[TrainingText], list[str]]:
        if not self.tokenizer.chat_template:
            raise UnusableRow("a chat, but the run has no chat template; expected plain text")
        values = row.values
        num_prompt_messages = len(values.get("prompt", []))
        chat = values.get("messages") or values["prompt"] + values["completion"]
        if not self.is_answers_only and any(
            turn["role"] == "assistant" and is_excluded(turn) for turn in chat
        ):
            raise RejectedRow("an answer is excluded by a flag, but assistant_only_loss is off")
        notes = []
        tools = values.get("tools")
        if self._spells_delimiter(chat) or (tools and self.delimiters.search(str(tools))):
            trimmed = self._without_delimiters(chat)
            if trimmed != chat:
                notes.append("a start or end token around the text is left to the chat template")
            chat, tools = spelling.escape([trimmed, tools], self.delimiters)

        variables = {"tools": tools} | (values.get("chat_template_kwargs") or {})
        renderer = ChatRenderer(self.tokenizer, self.stop_tokens, variables, self._chat_layouts)
        renderer.ignores = row.ignores
        renderer.has_fixed_time = True
        if self.max_length is not None and not self.keeps_end:
            renderer.max_characters = MAX_CHARACTERS_PER_TOKEN * self.max_length
        texts = renderer.render(chat, num_prompt_messages)
        return texts, [*notes, *sorted(renderer.notes)]

    def _spells_delimiter(self, chat: list[ChatMessage]) -> bool:
        return any(self.delimiters.search(str(value)) for turn in chat for value in turn.values())

    def _without_delimiters(self, chat: list[ChatMessage]) -> list[ChatMessage]:
        """Removes a BOS token before the chat, and a stop token at the end of each answer."""
        trimmed = []
        for index, message in enumerate(chat):
            content = original = message.get("content", "")
            if index == 0 and self.tokenizer.bos_token:
                content = content.removeprefix(self.tokenizer.bos_token)
            if message["role"] == "assistant":
                stops = (token for token in self.stop_tokens if content.rstrip().endswith(token))
                if stop := next(stops, None):
                    content = content.rstrip().removesuffix(stop)
            trimmed.append(message if content == original else message | {"content": content})
        return trimmed

    def _render_text(self, row: DataRow) -> tuple[list[TrainingText], list[str]]:
        """Returns the text of a document or a prompt-completion pair, and the notes on the row."""
        prompt = row.values.get("prompt", "")
        body = row.values.get("text") or row.values["completion"]
        stop = next((token for token in self.stop_tokens if body.rstrip().endswith(token)), "")
        if stop:  # The text is a pre-rendered chat.
            body = body.rstrip().removesuffix(stop)
        if "completion" in row.values:
            check_is_finished({"role": "assistant", "content": body}, prompt)
        if "completion" in row.values and not self.delimiters.search(prompt):
            body = spelling.escape(body, self._stop_names)
        text = prompt + body + stop
        notes = [] if self.stop_tokens else ["no EOS token is appended, since the model has none"]
        return [TrainingText(text, [(len(prompt), len(text))])], notes

    def _add_special_tokens(
        self, row: DataRow, tokens: list[int], labels: list[int]
    ) -> _LabelledTokens:
        """Adds the BOS and EOS tokens of a row that is not a chat, if they are missing."""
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
    def _chat_layouts(self) -> ChatLayouts:
        return {}

    @cached_property
    def delimiters(self) -> re.Pattern[str]:
        """Finds stop, BOS and padding tokens, and the special tokens around messages."""
        renderer = ChatRenderer(self.tokenizer, self.stop_tokens, {})
        frame = renderer.render_frame() if self.tokenizer.chat_template else ""
        added_tokens = self.tokenizer.added_tokens_decoder.values()
        names = {
            token.content for token in added_tokens if token.special and token.content in frame
        }
        names.update(
            filter(
                None, (self.tokenizer.bos_token, self.tokenizer.pad_token, self.tokenizer.unk_token)
            )
        )
        return spelling.compile_names({*names, *self.stop_tokens} - {THINK_START, THINK_END})

    @cached_property
    def _stop_names(self) -> re.Pattern[str]:
        return spelling.compile_names(self.stop_tokens)

    @cached_property
    def _unlearnable_ids(self) -> frozenset[int]:
        """The untrained tokens and the unknown token, except for those that end answers."""
        stop_ids = self.tokenizer.convert_tokens_to_ids(list(self.stop_tokens))
        unk_ids = [] if self.tokenizer.unk_token is None else [self.tokenizer.unk_token_id]
        return self.untrained_tokens.union(unk_ids).difference(cast(list[int], stop_ids))

    @cached_property
    def _bos_ids(self) -> list[int]:
        """The token IDs that the tokenizer prepends to a text.

        They are found by encoding a sample, because many tokenizers define a BOS token but never
        add it.
        """
        encoding = self.tokenizer("a", return_special_tokens_mask=True)
        num_added = len(list(takewhile(bool, encoding["special_tokens_mask"])))
        return list(encoding["input_ids"][:num_added])

    def _tokenize(self, texts: Sequence[TrainingText]) -> list[_LabelledTokens]:
        """Returns the token IDs and labels. Tokens that do not overlap a span are masked."""
        if not texts:
            return []
        strings = [text.text for text in texts]
        # CodeLlama's tokenizer splits a single string at its fill token, but not those of a batch.
        fill_token = getattr(self.tokenizer, "fill_token", None)
        if fill_token and any(fill_token in string for string in strings):
            return [self._tokenize_alone(text) for text in texts]
        batch: Any = self.tokenizer(strings, **_TOKENIZER_OPTIONS)
        offsets = map(_get_offsets, batch.encodings or [None] * len(texts))
        return list(map(self._label, texts, batch["input_ids"], offsets, strict=True))

    def _tokenize_alone(self, text: TrainingText) -> _LabelledTokens:
        result: Any = self.tokenizer(text.text, **_TOKENIZER_OPTIONS)
        return self._label(text, result["input_ids"], _get_offsets((result.encodings or [None])[0]))

    def _tokenize_spelt(self, text: TrainingText) -> _LabelledTokens:
        tokens, offsets = spelling.encode_as_text(self.tokenizer, text)
        return self._label(text, tokens, offsets.__getitem__)

    def _label(
        self, text: TrainingText, tokens: list[int], get_offsets: _GetOffsets | None
    ) -> _LabelledTokens:
        check_growth("the tokenizer", len(text.text), len(tokens))

        def count_tokens_before(position: int) -> int:
            prefix = self.tokenizer(text.text[:position], **_TOKENIZER_OPTIONS)["input_ids"]
            return common_prefix_length(prefix, tokens)

        labels = [IGNORED_LABEL] * len(tokens)
        for start, end in text.spans:
            if get_offsets is not None:  # Only fast tokenizers know the offsets of their tokens.
                span = _find_tokens(get_offsets, len(tokens), start, end)
            else:
                span = slice(count_tokens_before(start), count_tokens_before(end))
            labels[span] = tokens[span]
        # Drop the duplicate BOS token if both the template and the row contain one.
        if tokens[:2] == [self.tokenizer.bos_token_id] * 2:
            return tokens[1:], labels[1:]
        return tokens, labels


def make_encoder(
    tokenizer: PreTrainedTokenizerBase, arguments: Mapping[str, Any], folder: Path, vocab_size: int
) -> RowEncoder:
    """Creates a row encoder from `trl.SFTConfig` arguments.

    Args:
        tokenizer: The run's tokenizer. Its EOS token is replaced if the arguments set `eos_token`.
        arguments: The merged run and peer arguments, without TRL's defaults.
        folder: The folder with the model's configuration files.
        vocab_size: The number of embeddings in the model.

    Raises:
        ConfigError: If the arguments set a chat template or text column, or an invalid length.
    """
    if arguments.get("chat_template_path"):
        raise ConfigError(
            "--sft chat_template_path: all peers use the run's chat template; "
            "the organiser sets it with 'init --chat-template FILE'"
        )
    if "dataset_text_field" in arguments:
        raise ConfigError("--sft dataset_text_field: select the column with --columns text=NAME")
    max_length = arguments.get("max_length", SFT_MAX_LENGTH)
    if arguments.get("packing") and max_length is None:
        raise ConfigError("packing requires a maximum length; pass --sft max_length=N")
    if max_length is not None and max_length < 2:
        raise ConfigError(f"max_length: expected at least 2 tokens, got {max_length}")
    if arguments.get("eos_token") in tokenizer.get_vocab():  # TRL rejects unknown tokens.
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
    """Returns the tokens at which generation stops, starting with the tokenizer's EOS token."""
    configured = getattr(load_generation_config(folder), "eos_token_id", None)
    stop_ids = configured if isinstance(configured, list) else [configured]
    tokens = [tokenizer.eos_token]
    for token_id in stop_ids:
        if isinstance(token_id, int) and 0 <= token_id < len(tokenizer):
            tokens.append(decode(tokenizer, [token_id]))
    return [token for token in dict.fromkeys(tokens) if token]


def _get_offsets(encoding: Encoding | None) -> _GetOffsets | None:
    # Unlike `offsets`, this converts no other tokens.
    return None if encoding is None else encoding.token_to_chars


def _find_tokens(get_offsets: _GetOffsets, num_tokens: int, start: int, end: int) -> slice:
    """Returns the slice of tokens that overlap the character range from `start` to `end`."""
    indices = range(num_tokens)
    first = bisect_right(indices, start, key=lambda index: get_offsets(index)[1])
    last = bisect_left(indices, end, key=lambda index: get_offsets(index)[0])
    return slice(first, last)
