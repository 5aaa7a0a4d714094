"""Measures how similar a question is to the example questions of an adapter. No training.

Questions are compared token by token, by the base model's hidden states, as in the late interaction
of ColBERT (arXiv 2004.12832, eq. 3). A token that general questions have as well counts little.

Shapes: N tokens of a question, M of an example, G of all general questions, D hidden.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from decentra.models.hf.types import Model

MAX_QUESTION_TOKENS = 64  # a longer question is cut to its last tokens
# These three were chosen in trials: tests/bench/LOG.md, "routing among owners' adapters".
DEPTH_FRACTION = 0.4  # the fraction of the layers after which hidden states are taken
NUM_NEIGHBOURS = 5  # the nearest general tokens, which decide how much a token counts
THRESHOLD_QUANTILE = 0.99  # the fraction of the general questions that an adapter does not get


class QuestionEncoder:
    """Computes the hidden states of questions with a base model.

    Attributes:
        tokenizer: A tokenizer of transformers.
        model: A causal language model of transformers, in evaluation mode.
    """

    def __init__(self, tokenizer: PreTrainedTokenizerBase, model: Model) -> None:
        self.tokenizer = tokenizer
        self.model = model.eval()

    def tokenize(self, text: str) -> list[int]:
        """Returns the token ids of a text, without special tokens."""
        token_ids: list[int] = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        return token_ids

    @torch.no_grad()
    def encode(self, question: str) -> Tensor:
        """Returns the hidden states of a question, fp32 [N, D] on the CPU.

        The first token is left out, because its state is very large and the same for all texts.
        """
        token_ids = self.tokenize(question)[-MAX_QUESTION_TOKENS:]
        tokens_1N = torch.tensor([token_ids], device=self.model.device)
        states_by_layer = self.model(tokens_1N, output_hidden_states=True).hidden_states
        layer = round(DEPTH_FRACTION * (len(states_by_layer) - 1))
        states_ND: Tensor = states_by_layer[layer][0, 1:]
        return states_ND.float().cpu()


class QuestionScorer:
    """Scores questions against examples. All states are centred on those of general questions.

    Args:
        general_GD: The states of the general questions, one after another.
    """

    def __init__(self, general_GD: Tensor) -> None:
        self._general_GD = general_GD.float()
        # The mean squared distance between two unrelated states.
        self._unrelated_distance = 2 * self._general_GD.square().sum(dim=1).mean()

    def score(self, question_ND: Tensor, examples: Sequence[Tensor]) -> float:
        """Returns the similarity to the nearest example: 1 if equal, about 0 if unrelated.

        Args:
            question_ND: The states of the question.
            examples: The states of each example, [M, D].
        """
        return self._score(question_ND, examples, self._general_GD)

    def calibrate_threshold(self, general_lengths: list[int], examples: Sequence[Tensor]) -> float:
        """Returns the score that almost no general question exceeds.

        Args:
            general_lengths: The number of states of each general question. They add up to G.
            examples: The states of each example, [M, D].
        """
        questions = torch.split(self._general_GD, general_lengths)
        scores = []
        for index, question_ND in enumerate(questions):
            # Leave the question out, since a new one would not be among the general ones either.
            others_GD = torch.cat([*questions[:index], *questions[index + 1 :]])
            scores.append(self._score(question_ND, examples, others_GD))
        return float(torch.tensor(scores).quantile(THRESHOLD_QUANTILE))

    def _score(self, question_ND: Tensor, examples: Sequence[Tensor], general_GD: Tensor) -> float:
        neighbours = self._similarities(question_ND, general_GD).topk(NUM_NEIGHBOURS)
        weight_N = (1 - neighbours.values.mean(dim=1)).clamp_min(0)
        total_weight = weight_N.sum().clamp_min(1e-6)
        scores = []
        for example_MD in examples:
            best_match_N = self._similarities(question_ND, example_MD).amax(dim=1)
            scores.append(float(weight_N @ best_match_N / total_weight))
        return max(scores)

    def _similarities(self, first_ND: Tensor, second_MD: Tensor) -> Tensor:
        """Returns 1 for equal states and about 0 for unrelated ones, [N, M]."""
        return 1 - torch.cdist(first_ND, second_MD).square() / self._unrelated_distance
