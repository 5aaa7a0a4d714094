"""The run's public data set for the loop in `pretrain`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from decentra.config import DatasetSpec
from decentra.data.normalize import DataRow
from decentra.data.tokens import Tokenizer, Tokens, tokens_to_array
from decentra.recipes.encoding import EncodedRow, TokenSequence
from decentra.recipes.public_rows import open_reader, stream_rows
from decentra.runtime.ranks import Ranks
from decentra.swarm.swarm import Swarm

MAX_HELD_OUT_CHARS = 1 << 16  # the limit for one row
END_OF_TEXT = b"<|endoftext|>"


def pack(sequences: Iterable[TokenSequence], length: int, overlap: int = 0) -> Iterator[list[int]]:
    """Joins sequences, and cuts them into windows that share `overlap` tokens with the next."""
    tokens: list[int] = []
    for sequence in sequences:
        tokens += sequence["input_ids"]
        start = 0
        while start + length <= len(tokens):
            yield tokens[start : start + length]
            start += length - overlap
        del tokens[:start]


class PublicText:
    """The run's public data set as windows for pretraining.

    Args:
        dataset: The run's data set.
        own_choice: See `data.public.locate`.
        tokenizer: The run's tokenizer.
        seq_len: The tokens that the model reads at a time.

    Attributes:
        held_out: The held-out rows as one text, unless that is shorter than a window.

    Raises:
        ConfigError: The data set is not allowed, or cannot be read.
    """

    def __init__(
        self, dataset: DatasetSpec, own_choice: str | None, tokenizer: Tokenizer, seq_len: int
    ) -> None:
        self._seq_len = seq_len
        self._ranks = Ranks.connect()
        self._reader = open_reader(dataset, own_choice, self._ranks)
        self._tokenizer = tokenizer
        self._separator = END_OF_TEXT if len(tokenizer.encode(END_OF_TEXT)) == 1 else b"\n"

        tokens = []
        for row in self._reader.read_all(dataset.held_out_rows):
            tokens += self._tokenize(row.values.get("text", "")[:MAX_HELD_OUT_CHARS])
        self.held_out: list[Tokens] = [np.array(tokens)] if len(tokens) > seq_len else []

    def batches(self, swarm: Swarm, batch_size: int) -> Iterator[Tensor]:
        """Yields this rank's batches, int64 [B, T1], until the training is over."""
        rows = stream_rows(self._reader, swarm, lambda rows: map(self._encode, rows))
        sequences = (sequence for row in rows for sequence in row.sequences)
        windows = pack(sequences, self._seq_len + 1, overlap=1)
        num_windows = batch_size * self._ranks.num_ranks
        while not swarm.is_over:
            batch = list(islice(windows, num_windows))
            if len(batch) == num_windows:
                yield torch.tensor(batch[self._ranks.rank :: self._ranks.num_ranks])
        self._reader.close()

    def _encode(self, row: DataRow) -> EncodedRow:
        if "text" not in row.values:
            return EncodedRow(skip_reason=row.skip_reason or "no text")
        return EncodedRow([{"input_ids": self._tokenize(row.values["text"])}])

    def _tokenize(self, text: str) -> list[int]:
        tokens = self._tokenizer.encode(text.encode() + self._separator)
        return list(tokens_to_array(tokens).tolist())
