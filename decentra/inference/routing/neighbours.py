"""Finds the owner of an embedded question, by a vote of the nearest examples. No I/O.

The votes are the weights with which these examples best reconstruct the question
(locality-constrained linear coding, Wang et al., CVPR 2010). So what all of them share, such as a
template, does not count, and an example that equals the question gets the whole vote.

The base model is one more owner, whose examples are general questions. It also gets a question
that is too far from the winner's examples. The constants are from tests/bench/LOG.md, "models from
parts".

Shapes: N examples, G general ones, S sampled ones, K neighbours, O owners, D width. All embeddings
have length 1.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from decentra.models.evaluate import evenly_spaced_indices

NUM_NEIGHBOURS = 16
LOCALITY = 0.1  # the penalty on a neighbour's weight, per unit of its squared distance
MIN_PENALTY = 1e-4  # far above the squared error of an embedding in fp16
MIN_LEAD = 0.02  # a smaller lead in the vote is a tie
NUM_SAMPLED = 200  # thresholds and the report use at most this many examples per owner

Owner = str | None  # None is the base model


@dataclass(frozen=True)
class Match:
    """The owner of a question. In a tie, others have that question too, as with a greeting."""

    owner: Owner
    is_tie: bool = False


class ExampleIndex:
    """The examples of all owners.

    Args:
        general_GD: General questions.
        examples: Each owner's questions, [N, D].
    """

    def __init__(self, general_GD: Tensor, examples: Mapping[str, Tensor]) -> None:
        groups = [*examples.values(), general_GD]
        self._owners: list[Owner] = [*examples, None]
        self._thresholds = [compute_threshold(general_GD, each) for each in examples.values()]
        self._thresholds.append(-math.inf)
        self._examples_ND = torch.cat(groups)
        self._labels_N = torch.repeat_interleave(torch.tensor(list(map(len, groups))))

    def match(self, question_D: Tensor) -> Match:
        """Returns the owner of a question."""
        return self._match(question_D, self._examples_ND @ question_D)

    def confusion(self) -> dict[Owner, dict[Owner, float]]:
        """Returns where each owner's questions go, as fractions. Each is left out in its turn."""
        fractions = {}
        for label, owner in enumerate(self._owners):
            own_N = (self._labels_N == label).nonzero()[:, 0]
            sample_S = own_N[evenly_spaced_indices(len(own_N), NUM_SAMPLED)]
            questions_SD = self._examples_ND[sample_S]
            similarities_SN = _similarities_to_others(self._examples_ND, sample_S)
            counts = Counter(each.owner for each in map(self._match, questions_SD, similarities_SN))
            fractions[owner] = {name: count / len(sample_S) for name, count in counts.most_common()}
        return fractions

    def _match(self, question_D: Tensor, similarities_N: Tensor) -> Match:
        similarities_K, indices_K = similarities_N.topk(NUM_NEIGHBOURS)
        labels_K = self._labels_N[indices_K]
        weights_K = _reconstruct(question_D, self._examples_ND[indices_K])
        votes_O = labels_K.bincount(weights_K)
        winners = (votes_O > votes_O.max() - MIN_LEAD).nonzero()[:, 0].tolist()
        winner = winners[0]  # in a tie, an adapter goes before the base model
        if similarities_K[labels_K == winner].max() < self._thresholds[winner]:
            return Match(None)
        return Match(self._owners[winner], is_tie=len(winners) > 1)


def compute_threshold(general_GD: Tensor, examples_ND: Tensor) -> float:
    """Returns the similarity to an owner's nearest example that a question needs.

    It lies halfway between that of her own questions and that of general ones, so it suits any
    encoder, admits rewordings of templated rows, and depends on no other owner.
    """
    sample_S = evenly_spaced_indices(len(examples_ND), NUM_SAMPLED)
    own = _similarities_to_others(examples_ND, sample_S).amax(dim=1).median()
    general = (general_GD @ examples_ND.T).amax(dim=1).median()
    return (float(general) + (float(own) if len(examples_ND) > 1 else 1.0)) / 2


def _similarities_to_others(examples_ND: Tensor, sample_S: Tensor) -> Tensor:
    similarities_SN = examples_ND[sample_S] @ examples_ND.T
    return similarities_SN.scatter_(1, sample_S[:, None], -math.inf)


def _reconstruct(question_D: Tensor, neighbours_KD: Tensor) -> Tensor:
    """Returns weights that add up to 1, [K]."""
    offsets_KD = neighbours_KD - question_D
    covariance_KK = offsets_KD @ offsets_KD.T
    penalties_K = LOCALITY * covariance_KK.diag() + MIN_PENALTY
    ones_K = torch.ones_like(penalties_K)
    weights_K: Tensor = torch.linalg.solve(covariance_KK + penalties_K.diag(), ones_K)
    return weights_K / weights_K.sum()
