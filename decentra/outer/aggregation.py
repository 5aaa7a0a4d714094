"""A round's deltas to one: what a reducer's outer step goes along."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from math import sqrt

import torch
from torch import Tensor

from decentra.compression.decoded import Decoded
from decentra.fragments.flatten import scatter
from decentra.fragments.layout import Fragment
from decentra.ids import PeerId

# N elements of a fragment, P peers

_AT_ONCE = 1 << 18  # elements
# both from trials: tests/bench/LOG.md, 22 December 2026
# with one peer: singular values of a hidden matrix's step, over their mean before
HIDDEN_STEP = 1.5
MOST_PEERS = 4  # more do not lengthen the step further
MOST_ROWS = 256  # made orthogonal together: the time that a parameter takes grows with it
_TOKEN_TABLE = re.compile(r"embed|lm_head|\bw[tp]e\.")
_ROUTER = re.compile(r"\b(gate|router)\.(\w+\.)?weight$")


def merge(
    total_N: Tensor,
    deltas: Mapping[PeerId, Decoded],
    weights: Mapping[PeerId, float],
    *,
    hostile: float | None = None,
) -> Tensor:
    """Adds the mean delta to ``total_N``, fp32 [N], and returns that. ``weights`` sum to 1. What a
    sparse delta leaves out counts as zero.

    ``hostile``: share of the peers that may be hostile. Each delta then counts by its direction,
    and the more the better it agrees with the closest group of all but that share. So what fewer
    than that send cannot turn or lengthen the merge much, whatever it is.
    """
    if hostile is not None:
        weights = _agreement(deltas, weights, hostile)
    for peer in sorted(deltas):
        deltas[peer].add_to(total_N, weights[peer])
    return total_N


def stretch(fragment: Fragment, merged_N: Tensor, num_peers: float) -> None:
    """Lengthen a mean of deltas in place, and make its hidden matrices orthogonal: U V^T for U S
    V^T, so that rare directions get as far as common ones.

    The noise of small batches cancels in a mean, so a mean of several deltas may go further than
    one of them. Past ``MOST_PEERS`` no more was gained.
    """
    longer = min(num_peers, MOST_PEERS)
    for slot, values in scatter(merged_N, fragment):
        matrix = values.flatten(0, -2) if values.ndim > 1 else values[None]
        if is_hidden(slot.name, matrix.shape):
            parts = [
                orthogonalised(part_1RN, 5) for part_1RN in torch.split(matrix[None], MOST_ROWS, 1)
            ]
            matrix.copy_(torch.cat(parts, 1)[0].mul_(HIDDEN_STEP * sqrt(longer)))
        else:
            values.mul_(longer)


def is_hidden(name: str, shape: Sequence[int]) -> bool:
    """Whether a tensor is a matrix inside a layer, whose steps are made orthogonal.

    Rows of embeddings, head and routers belong to one token or expert each, and stay as they are.
    """
    is_matrix = len(shape) == 2 and min(shape) > 1
    return is_matrix and not _TOKEN_TABLE.search(name) and not is_router(name)


def is_router(name: str) -> bool:
    """Whether a parameter is a router's matrix, by the names that transformers gives those."""
    return _ROUTER.search(name) is not None


def orthogonalised(matrices_BMN: Tensor, num_steps: int) -> Tensor:
    """U V^T of each matrix U S V^T, times its mean singular value.

    Newton-Schulz steps with the coefficients of Muon (kellerjordan.github.io/posts/muon). Each one
    brings small singular values closer to the large ones.
    """
    if matrices_BMN.shape[1] > matrices_BMN.shape[2]:
        return orthogonalised(matrices_BMN.mT, num_steps).transpose(1, 2)
    x_BMN: Tensor = matrices_BMN / matrices_BMN.norm(dim=(1, 2), keepdim=True).clamp_min(1e-30)
    for _ in range(num_steps):
        gram_BMM = x_BMN @ x_BMN.mT
        x_BMN = torch.baddbmm(
            x_BMN,
            torch.baddbmm(gram_BMM, gram_BMM, gram_BMM, beta=-4.7750, alpha=2.0315),
            x_BMN,
            beta=3.4445,
        )
    return x_BMN.mul_(
        (x_BMN * matrices_BMN).sum((1, 2), keepdim=True)
        / x_BMN.square().sum((1, 2), keepdim=True).clamp_min(1e-30)
    )


def _agreement(
    deltas: Mapping[PeerId, Decoded], weights: Mapping[PeerId, float], hostile: float
) -> dict[PeerId, float]:
    """Weights by which deltas of very different lengths make a sum as long as honest ones would."""
    peers, size = (
        sorted(peer for peer in deltas if weights[peer]),
        next(iter(deltas.values())).num_elements,
    )
    spans = [(start, min(_AT_ONCE, size - start)) for start in range(0, size, _AT_ONCE)]
    products_PP = torch.zeros(len(peers), len(peers), dtype=torch.float64)
    for pieces in zip(*(deltas[peer].cut(spans) for peer in peers), strict=True):
        # no lie is too long for it
        values_Pn = torch.stack([piece.dense() for piece in pieces]).double()
        products_PP += values_Pn @ values_Pn.T
    norms_P = products_PP.diagonal().sqrt()
    cosines_PP = products_PP / torch.outer(norms_P, norms_P).clamp_min(1e-30)
    num_close = len(peers) - min(int(hostile * len(peers)), (len(peers) - 1) // 2)
    nearest = cosines_PP.topk(num_close)  # the ball around each peer
    group = nearest.indices[nearest.values[:, -1].argmax()]
    shares_P = cosines_PP[:, group].mean(1).clamp_min(0.0)
    shares_P *= norms_P.median() / (shares_P.sum() * norms_P).clamp_min(1e-30)
    return dict.fromkeys(deltas, 0.0) | dict(zip(peers, shares_P.tolist(), strict=True))
