"""Splits a padded micro-batch into groups of rows with similar lengths.

A CPU is as efficient on a few hundred tokens as on thousands, so padding only costs it time.

Shapes: B rows, T tokens per row.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from decentra.models.hf.attention import is_right_padded
from decentra.train.rows.encoding import IGNORED_LABEL

PASS_TOKENS = 64  # another forward and backward pass costs about as much as this many tokens

Batch = dict[str, Tensor]


def count_labels(batch: Mapping[str, Tensor]) -> int:
    """Returns the number of tokens that the loss of a batch predicts."""
    return int(batch["labels"][..., 1:].ne(IGNORED_LABEL).sum())


def split_by_length(batch: Batch) -> list[Batch]:
    """Returns batches with the same rows, whose padding and number of passes cost the least."""
    if not is_right_padded(batch):
        return [batch]
    mask_BT = batch["attention_mask"]
    if any(values.shape != mask_BT.shape for values in batch.values()):
        return [batch]
    lengths_B, order_B = mask_BT.sum(dim=1).sort(stable=True)
    lengths: list[int] = lengths_B.tolist()

    # The cost and the group sizes of the best split of the n shortest rows.
    best: list[tuple[int, list[int]]] = [(0, [])]
    for end, length in enumerate(lengths, start=1):
        best.append(
            min(
                (cost + PASS_TOKENS + (end - start) * length, [*sizes, end - start])
                for start, (cost, sizes) in enumerate(best)
            )
        )
    _, sizes = best[-1]
    if len(sizes) == 1:
        return [batch]
    return [
        {key: values[rows, : int(group_lengths[-1])] for key, values in batch.items()}
        for rows, group_lengths in zip(
            torch.split(order_B, sizes), torch.split(lengths_B, sizes), strict=True
        )
    ]
