"""Encodes a data row into input token IDs and labels.

A row is one training example: a chat, a prompt with its completion, or plain text. The run's
organiser supplies the tokenizer and the chat template, so both are untrusted. Render and encode
rows only in a subprocess with CPU and memory limits (`run_with_limits`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice, takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

lazy from tokenizers import Encoding

from decentra.config.sft import SFT_MAX_LENGTH
from decentra.data.chats import ChatMessage, UnusableRow
from decentra.data.normalize import DataRow
from decentra.errors import ConfigError
from decentra.models.hf.pretrained import load_generation_config
from decentra.models.hf.tokenizer import check_growth, decode
from decentra.train.rows.rendering import (
    ChatLayouts,
    ChatRenderer,
    TrainingText,
    common_prefix_length,
)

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


@dataclass
class EncodedRow:
    """The result of encoding one row.

    Attributes:
        sequences: The row's token sequences. Most rows produce exactly one sequence.
        skip_reason: The reason why the row was skipped, or None.
        cut_reason: The reason why the row was truncated, or None.
        notes: Descriptions of any other changes made to the row.
        is_text: Whether the row is plain text. Plain text is encoded as one sequence of any
            length, which `pack` splits into windows.
        ends_document: Whether the row ends its document. A long document is read as several rows.
    """

    sequences: list[TokenSequence] = field(default_factory=list)
    skip_reason: str | None = None
    cut_reason: str | None = None
    notes: list[str] = field(default_factory=list)
    is_text: bool = False
    ends_document: bool = True


@dataclass(frozen=True)
class RenderedRow:
    """A row with the texts to tokenize, and either notes or the reason why it is skipped."""

    row: DataRow
    texts: Sequence[TrainingText] = ()
    notes: Sequence[str] = ()
    skip_reason: str | None = None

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
            return RenderedRow(row, skip_reason=row.skip_reason)
        try:
            texts, notes = self._render_chat(row.values) if row.is_chat else self._render_text(row)
        except UnusableRow as error:
            return RenderedRow(row, skip_reason=str(error))
        return RenderedRow(row, texts, notes)

    def encode_rendered(self, batch: Sequence[RenderedRow]) -> list[EncodedRow]:
        """Performs the second half of `encode` for several rows, in one call of the tokenizer."""
        sequences = iter(self._tokenize([text for rendered in batch for text in rendered.texts]))
        return [self._finish(row, list(islice(sequences, len(row.texts)))) for row in batch]

    def _finish(self, rendered: RenderedRow, sequences: list[_LabelledTokens]) -> EncodedRow:
        """Adds a document's special tokens, and truncates and checks the row's sequences."""
        if rendered.skip_reason is not None:
            return EncodedRow(skip_reason=rendered.skip_reason)
        row = rendered.row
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
                return EncodedRow(skip_reason="a token ID outside the model's vocabulary")
            # The first token is never predicted, so its label does not contribute to the loss.
            if any(label != IGNORED_LABEL for label in labels[:0:-1]):
                encoded.sequences.append({"input_ids": tokens, "labels": labels})

        if encoded.sequences:
            return encoded
        if encoded.cut_reason:
            return EncodedRow(skip_reason=f"no answer within {self.describe_limit()}")
        return EncodedRow(skip_reason="no tokens to train on")

    def encode_prefix(self, text: str, *, is_chat: bool) -> list[int]:
        """Returns the leading token IDs of a row that starts with this text or rendered chat.

        Trailing whitespace is tokenized as if more text followed it. A trailing space is therefore
        omitted if the tokenizer would merge it into the next token.
        """
        extended_text = f"{text}the" if text[-1:].isspace() else text
        spans = [(len(text), len(extended_text))]
        [(tokens, labels)] = self._tokenize([TrainingText(extended_text, spans)])
        tokens = tokens[: labels.count(IGNORED_LABEL)]
        has_bos = tokens[: len(self._bos_ids)] == self._bos_ids
        return tokens if is_chat or has_bos else self._bos_ids + tokens

    def describe_limit(self) -> str:
        """Returns the description of the length limit used in skip and truncation reasons."""
        return f"{self.max_length} tokens; set the limit with --sft max_length=N"

    def _render_chat(self, row: dict[str, Any]) -> tuple[list[TrainingText], list[str]]:
        if not self.tokenizer.chat_template:
            raise UnusableRow("a chat, but the run has no chat template; expected plain text")
        variables = {"tools": row.get("tools")} | (row.get("chat_template_kwargs") or {})
        renderer = ChatRenderer(self.tokenizer, self.stop_tokens, variables, self._chat_layouts)
        if self.max_length is not None and not self.keeps_end:
            renderer.max_characters = MAX_CHARACTERS_PER_TOKEN * self.max_length
        prompt = row.get("prompt", [])
        turns = [self._without_eos(turn) for turn in row.get("messages") or row["completion"]]
        texts = renderer.render(prompt + turns, len(prompt))
        return texts, sorted(renderer.notes)

    def _without_eos(self, message: ChatMessage) -> ChatMessage:
        """Removes a trailing EOS token from an answer, because the renderer adds a stop token."""
        content = message.get("content", "").rstrip()
        eos_token = self.tokenizer.eos_token
        if message["role"] == "assistant" and eos_token and content.endswith(eos_token):
            return message | {"content": content.removesuffix(eos_token)}
        return message

    def _render_text(self, row: DataRow) -> tuple[list[TrainingText], list[str]]:
        """Returns the text of a document or a prompt-completion pair, and the notes on the row."""
        prompt = row.values.get("prompt", "")
        text = prompt + (row.values.get("text") or row.values["completion"])
        if text.rstrip().endswith(tuple(self.stop_tokens)):  # The text is a pre-rendered chat.
            text = text.rstrip()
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
        encodings = batch.encodings or [None] * len(texts)
        return list(map(self._label, texts, batch["input_ids"], encodings, strict=True))

    def _tokenize_alone(self, text: TrainingText) -> _LabelledTokens:
        result: Any = self.tokenizer(text.text, **_TOKENIZER_OPTIONS)
        return self._label(text, result["input_ids"], (result.encodings or [None])[0])

    def _label(
        self, text: TrainingText, tokens: list[int], encoding: Encoding | None
    ) -> _LabelledTokens:
        check_growth("the tokenizer", len(text.text), len(tokens))

        def count_tokens_before(position: int) -> int:
            prefix = self.tokenizer(text.text[:position], **_TOKENIZER_OPTIONS)["input_ids"]
            return common_prefix_length(prefix, tokens)

        labels = [IGNORED_LABEL] * len(tokens)
        for start, end in text.spans:
            if encoding is not None:  # Only fast tokenizers know the offsets of their tokens.
                span = _find_tokens(encoding, start, end)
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


def _find_tokens(encoding: Encoding, start: int, end: int) -> slice:
    """Returns the slice of tokens that overlap the character range from `start` to `end`."""
    indices = range(len(encoding))
    get_offsets: Any = encoding.token_to_chars  # Unlike `offsets`, this converts no other tokens.
    first = bisect_right(indices, start, key=lambda index: get_offsets(index)[1])
    last = bisect_left(indices, end, key=lambda index: get_offsets(index)[0])
    return slice(first, last)
