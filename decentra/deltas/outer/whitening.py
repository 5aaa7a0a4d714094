"""Lengthens a step in its weak directions: those with small singular values. No I/O, no randomness.

Trials: tests/bench/LOG.md, "2027-01-01: a rule for own loops".

Shapes: R rows and C columns of a block, K the smaller of the two, L the larger.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

# With blocks of rows, an element of a large matrix costs no more than one of a small matrix.
MAX_BLOCK_ROWS = 128
# A direction that makes up a whole block gains less than the inverse of this.
DAMPING = 10.0
# If the step already ends at the optimum, a longer one still halves the distance to it.
MAX_ADDED_FRACTION = 0.5


def amplify_weak_directions(values: Tensor, max_gain: float) -> None:
    """Adds to each singular value s of each block of a matrix, in place:

        added = s * (max_gain - 1) / (1 + DAMPING * max_gain * s^2 / sqrt(sum of all s^4))

    Elements that are zero stay zero. What is added to a block is then shortened to at most
    `MAX_ADDED_FRACTION` of the block's length.

    Args:
        values: A contiguous fp32 tensor. Its first dimension gives the rows, and all others the
            columns. A vector stays as it is.
        max_gain: The factor on the weakest directions, at least 1.
    """
    if values.ndim < 2 or not values.numel():
        return
    num_blocks = math.ceil(len(values) / MAX_BLOCK_ROWS)
    for block_RC in values.flatten(1).tensor_split(num_blocks):
        num_rows, num_columns = block_RC.shape
        _amplify_block(block_RC if num_rows <= num_columns else block_RC.T, max_gain)


def _amplify_block(block_KL: Tensor, max_gain: float) -> None:
    """Amplifies one block in place. The Gram matrix has the eigenvalues s^2, which saves an SVD."""
    largest = float(block_KL.abs().max())
    if not 0 < largest < math.inf:
        return
    scaled_KL = block_KL / largest  # its squares neither overflow nor vanish
    gram_KK = scaled_KL @ scaled_KL.T
    damped_KK = torch.eye(len(gram_KK)) + DAMPING * max_gain * gram_KK / gram_KK.norm()
    added_KL = (max_gain - 1) * torch.linalg.inv(damped_KK) @ scaled_KL
    added_KL.masked_fill_(block_KL == 0, 0)
    excess = float(added_KL.norm() / scaled_KL.norm()) / MAX_ADDED_FRACTION
    block_KL.add_(added_KL, alpha=largest / max(1.0, excess))
