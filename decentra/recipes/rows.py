"""Prepares and inspects the rows of a peer's `datasets.Dataset`."""

from __future__ import annotations

import heapq
import json
import sys
from collections.abc import Iterator
from typing import Any

from decentra.hf.tokenizer import Chat
from decentra.ids import digest_of

MIN_ROWS_TO_HOLD_OUT = 200
MAX_HELD_OUT_ROWS = 50
ROWS_PER_HELD_OUT_ROW = 20
NUM_CANDIDATE_ROWS = 2000  # the held-out rows are chosen among the first ones
NUM_LONGEST_ROWS = 16  # only the rows with the most characters are tokenized


def is_plain_text(rows: Any) -> bool:
    """Returns whether the rows are texts, which are packed into windows, rather than chats."""
    return "text" in rows.column_names


def hold_out(rows: Any) -> tuple[Any, Any]:
    """Sets aside a few rows on which the shared model is evaluated.

    A hash of their contents chooses them, so a peer holds out the same rows after a restart.

    Returns:
        The rows to train on, and the held-out rows. The latter are None for fewer than 200 rows.
    """
    if len(rows) < MIN_ROWS_TO_HOLD_OUT:
        return rows, None
    candidates = rows.select(range(min(len(rows), NUM_CANDIDATE_ROWS)))
    digests = [
        digest_of(json.dumps(row, sort_keys=True, default=str).encode()) for row in candidates
    ]
    by_digest = sorted(range(len(digests)), key=digests.__getitem__)

    num_held_out = min(MAX_HELD_OUT_ROWS, len(rows) // ROWS_PER_HELD_OUT_ROW)
    held_out = set(by_digest[:num_held_out])
    training = [index for index in range(len(rows)) if index not in held_out]
    return rows.select(training), rows.select(sorted(held_out))


def warn_of_long_rows(rows: Any, trainer: Any) -> None:
    """Prints how many chats exceed the trainer's `max_length`, if any do.

    Args:
        rows: The rows that the trainer was given.
        trainer: A `trl.SFTTrainer`, which has tokenized and truncated them.
    """
    max_length = trainer.args.max_length
    if max_length is None or is_plain_text(rows):
        return
    prepared = trainer.train_dataset
    num_truncated = sum(len(tokens) >= max_length for tokens in prepared["input_ids"])
    num_dropped = len(rows) - len(prepared)
    if num_truncated + num_dropped == 0:
        return
    message = f"{num_truncated} of {len(rows)} rows are cut after {max_length} tokens"
    if num_dropped:
        message += f", and {num_dropped} are left out, since nothing of the answer remains"
    print(f"{message} (--sft max_length={2 * max_length} needs more memory)", file=sys.stderr)


def chats_in(rows: Any) -> Iterator[Chat]:
    """Yields each list of messages that TRL will pass to the chat template."""
    for row in rows:
        prompt = row.get("prompt")
        completion = row.get("completion")
        candidates = [row.get("messages"), prompt]
        if isinstance(prompt, list) and isinstance(completion, list):
            candidates.append(prompt + completion)
        for chat in candidates:
            if isinstance(chat, list) and chat:
                yield chat


def estimate_max_tokens(rows: Any, tokenizer: Any) -> int:
    """Estimates the number of tokens in the longest row.

    The keys and quotes of a row's JSON stand in for the special tokens of the chat template.
    """
    texts = (json.dumps(row, ensure_ascii=False, default=str) for row in rows)
    longest_texts = heapq.nlargest(NUM_LONGEST_ROWS, texts, key=len)
    return max(len(tokens) for tokens in tokenizer(longest_texts, verbose=False).input_ids)
