"""Combines the deltas of a round into the direction of the outer step.

Shapes: N elements of a fragment, n of a piece of it, P peers; B matrices of R rows and C columns.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from math import sqrt

import torch
from torch import Tensor

from decentra.compression.decoded import DecodedPacket
from decentra.fragments.flatten import slot_views
from decentra.fragments.layout import Fragment
from decentra.ids import PeerId

# These two are from trials: tests/bench/LOG.md, 22 December 2026.
HIDDEN_STEP = 1.5  # one peer's step of a hidden matrix, in mean singular values of its delta
MAX_EFFECTIVE_PEERS = 4  # a longer step for more peers gained nothing

MAX_ORTHOGONAL_ROWS = 256  # orthogonalised together; the time per parameter grows with it
NUM_NEWTON_SCHULZ_STEPS = 5
MUON_COEFFICIENTS = (3.4445, -4.7750, 2.0315)

_GRAM_PIECE_ELEMENTS = 1 << 18
_TINY = 1e-30
_TOKEN_TABLE_NAME = re.compile(r"embed|lm_head|\bw[tp]e\.")
_ROUTER_NAME = re.compile(r"\b(gate|router)\.(\w+\.)?weight$")


def add_weighted_mean(
    total_N: Tensor,
    deltas: Mapping[PeerId, DecodedPacket],
    weights: Mapping[PeerId, float],
    *,
    hostile_fraction: float | None = None,
) -> None:
    """Adds the weighted mean of the deltas to `total_N`.

    The mean is the negative of DiLoCo's outer gradient (arXiv 2311.08105, algorithm 1). What a
    sparse delta leaves out counts as zero.

    Args:
        total_N: fp32 [N].
        deltas: Each peer's delta.
        weights: Each peer's weight. They sum to 1.
        hostile_fraction: Makes the mean robust against this fraction of hostile peers, who can
            then neither turn nor lengthen it much. The weights only say who takes part.
    """
    if hostile_fraction is not None:
        weights = _robust_weights(deltas, weights, hostile_fraction)
    for peer in sorted(deltas):
        deltas[peer].add_to(total_N, weights[peer])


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
    return is_matrix and not _TOKEN_TABLE_NAME.search(name) and not is_router(name)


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
    x_BRC: Tensor = matrices_BRC / norms_B11.clamp_min(_TINY)
    for _ in range(num_steps):
        gram_BRR = x_BRC @ x_BRC.mT
        polynomial_BRR = torch.baddbmm(gram_BRR, gram_BRR, gram_BRR, beta=b, alpha=c)
        x_BRC = torch.baddbmm(x_BRC, polynomial_BRR, x_BRC, beta=a)

    # For X = U V^T, the projection <X, M> / <X, X> is the mean singular value of M.
    products_B11 = (x_BRC * matrices_BRC).sum((1, 2), keepdim=True)
    squares_B11 = x_BRC.square().sum((1, 2), keepdim=True)
    return x_BRC.mul_(products_B11 / squares_B11.clamp_min(_TINY))


def _robust_weights(
    deltas: Mapping[PeerId, DecodedPacket], weights: Mapping[PeerId, float], hostile_fraction: float
) -> dict[PeerId, float]:
    """Weighs each delta by its agreement with the tightest group of all but the hostile peers.

    Every delta is rescaled to the median length, so only its direction counts.
    """
    peers = sorted(peer for peer in deltas if weights[peer])
    num_elements = next(iter(deltas.values())).num_elements
    gram_PP = _gram_matrix([deltas[peer] for peer in peers], num_elements)
    norms_P = gram_PP.diagonal().sqrt()
    cosines_PP = gram_PP / torch.outer(norms_P, norms_P).clamp_min(_TINY)

    num_hostile = min(int(hostile_fraction * len(peers)), (len(peers) - 1) // 2)
    neighbours = cosines_PP.topk(len(peers) - num_hostile)
    # The centre of the tightest group is the peer whose farthest neighbour is closest.
    centre = neighbours.values[:, -1].argmax()
    group = neighbours.indices[centre]

    weights_P = cosines_PP[:, group].mean(1).clamp_min(0.0)
    weights_P *= norms_P.median() / (weights_P.sum() * norms_P).clamp_min(_TINY)
    return dict.fromkeys(deltas, 0.0) | dict(zip(peers, weights_P.tolist(), strict=True))


def _gram_matrix(deltas: Sequence[DecodedPacket], num_elements: int) -> Tensor:
    """Returns all dot products, [P, P], in float64, which no fp32 delta can overflow."""
    spans = []
    for start in range(0, num_elements, _GRAM_PIECE_ELEMENTS):
        spans.append((start, min(_GRAM_PIECE_ELEMENTS, num_elements - start)))
    pieces_by_peer = [delta.split(spans) for delta in deltas]

    gram_PP = torch.zeros(len(deltas), len(deltas), dtype=torch.float64)
    for pieces in zip(*pieces_by_peer, strict=True):
        values_Pn = torch.stack([piece.dense() for piece in pieces]).double()
        gram_PP += values_Pn @ values_Pn.T
    return gram_PP
