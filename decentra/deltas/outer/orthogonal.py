"""Lengthens and orthogonalises a mean of deltas, for the outer step of pretraining.

Shapes: N elements of a fragment; B matrices of R rows and C columns.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from math import sqrt

import torch
from torch import Tensor

from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment

# These two are from trials: tests/bench/LOG.md, 22 December 2026.
HIDDEN_STEP = 1.5  # one peer's step of a hidden matrix, in mean singular values of its delta
MAX_EFFECTIVE_PEERS = 4  # a longer step for more peers gained nothing

MAX_ORTHOGONAL_ROWS = 256  # orthogonalised together; the time per parameter grows with it
NUM_NEWTON_SCHULZ_STEPS = 5
MUON_COEFFICIENTS = (3.4445, -4.7750, 2.0315)

# Squares of values below 1e-19 underflow in fp32, so a computed norm below this may be far too
# small. The iteration diverges if a matrix is divided by less than its norm.
_MIN_NORM = 1e-12
_TOKEN_TABLE_NAME = re.compile(r"embed|lm_head|\bw[tp]e\.")
_ROUTER_NAME = re.compile(r"\b(gate|router)\.(\w+\.)?weight$")


def stretch(fragment: Fragment, mean_N: Tensor, num_peers: float) -> None:
    """Lengthens a mean of deltas in place, and orthogonalises its hidden matrices.

    The noise of small batches cancels in a mean, so the mean of several deltas is short, and the
    step can go further. Orthogonalising lets rare directions move as far as common ones.

    Args:
        fragment: The fragment, or the part of one, that the mean belongs to.
        mean_N: fp32 [N].
        num_peers: The effective number of deltas in the mean.
    """
    gain = min(num_peers, MAX_EFFECTIVE_PEERS)
    for slot, values in slot_views(mean_N, fragment):
        matrix_RC = values.flatten(0, -2) if values.ndim > 1 else values[None]
        if not is_hidden_matrix(slot.name, matrix_RC.shape):
            values.mul_(gain)
            continue
        blocks = []
        for block_1RC in torch.split(matrix_RC[None], MAX_ORTHOGONAL_ROWS, dim=1):
            blocks.append(orthogonalise(block_1RC, NUM_NEWTON_SCHULZ_STEPS))
        orthogonal_RC = torch.cat(blocks, dim=1)[0]
        matrix_RC.copy_(orthogonal_RC.mul_(HIDDEN_STEP * sqrt(gain)))


def is_hidden_matrix(name: str, shape: Sequence[int]) -> bool:
    """Returns whether a tensor is a matrix inside a layer, whose steps are orthogonalised.

    Embeddings, the output head and routers are not: each of their rows belongs to one token or
    expert.
    """
    is_matrix = len(shape) == 2 and min(shape) > 1
    return is_matrix and not is_token_table(name) and not is_router(name)


def is_token_table(name: str) -> bool:
    """Returns whether a parameter is an embedding or an output head, by the usual names."""
    return _TOKEN_TABLE_NAME.search(name) is not None


def is_router(name: str) -> bool:
    """Returns whether a parameter is a router's matrix, by the names that transformers uses."""
    return _ROUTER_NAME.search(name) is not None


def orthogonalise(matrices_BRC: Tensor, num_steps: int) -> Tensor:
    """Returns about U V^T for each matrix U S V^T, times its mean singular value.

    This is the Newton-Schulz iteration of Muon (kellerjordan.github.io/posts/muon):

        G = X X^T,    X <- a X + (b G + c G G) X

    Args:
        matrices_BRC: A batch of matrices.
        num_steps: Each step brings the small singular values closer to the large ones.
    """
    num_rows, num_columns = matrices_BRC.shape[1:]
    if num_rows > num_columns:  # G is smaller for the transpose
        return orthogonalise(matrices_BRC.mT, num_steps).transpose(1, 2)

    a, b, c = MUON_COEFFICIENTS
    norms_B11 = matrices_BRC.norm(dim=(1, 2), keepdim=True)
    x_BRC: Tensor = matrices_BRC / norms_B11.clamp_min(_MIN_NORM)
    for _ in range(num_steps):
        gram_BRR = x_BRC @ x_BRC.mT
        polynomial_BRR = torch.baddbmm(gram_BRR, gram_BRR, gram_BRR, beta=b, alpha=c)
        x_BRC = torch.baddbmm(x_BRC, polynomial_BRR, x_BRC, beta=a)

    # For X = U V^T, the projection <X, M> / <X, X> is the mean singular value of M.
    products_B11 = (x_BRC * matrices_BRC).sum((1, 2), keepdim=True)
    squares_B11 = x_BRC.square().sum((1, 2), keepdim=True)
    return x_BRC.mul_(products_B11 / squares_B11.clamp_min(_MIN_NORM**2))
