"""Holds the loss and exact match of each evaluation example (row), and computes their means.

A row is a whole chat, completion or document, however many sequences it was scored in. The turns of
one chat and the windows of one document are alike, so only rows count as independent samples.

Shapes: R rows.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

MetricValues = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Estimate:
    """A mean over rows with its standard error, which is None if there is only one row."""

    value: float
    standard_error: float | None


@dataclass(frozen=True)
class Scores:
    """The per-row evaluation scores of one model.

    Attributes:
        nats_R: The cross entropy in nats, summed over each row's target tokens.
        num_tokens_R: The number of target tokens, meaning tokens included in the training loss.
        matches_R: The number of answers that greedy decoding reproduces exactly.
        num_answers_R: The number of answers, which is 0 for plain text.
    """

    nats_R: MetricValues
    num_tokens_R: MetricValues
    matches_R: MetricValues
    num_answers_R: MetricValues

    @staticmethod
    def concatenate(parts: Sequence[Scores]) -> Scores:
        """Concatenates one model's scores on several sets of rows."""
        return Scores(
            nats_R=np.concatenate([part.nats_R for part in parts]),
            num_tokens_R=np.concatenate([part.num_tokens_R for part in parts]),
            matches_R=np.concatenate([part.matches_R for part in parts]),
            num_answers_R=np.concatenate([part.num_answers_R for part in parts]),
        )

    @property
    def loss(self) -> Estimate:
        """The loss in nats per token."""
        return estimate_ratio(self.nats_R, self.num_tokens_R)

    @property
    def exact_match(self) -> Estimate | None:
        """The fraction of the answers that match, or None if no row has a reference answer."""
        has_answer_R = self.num_answers_R > 0
        if not has_answer_R.any():
            return None
        return estimate_ratio(self.matches_R[has_answer_R], self.num_answers_R[has_answer_R])

    def metrics(self) -> dict[str, float]:
        """Returns the mean "loss", plus "exact_match" if any row has a reference answer."""
        metrics = {"loss": self.loss.value}
        if self.exact_match is not None:
            metrics["exact_match"] = self.exact_match.value
        return metrics

    def minus(self, other: Scores) -> Scores:
        """Returns the paired per-row differences from another model's scores on the same rows."""
        return Scores(
            nats_R=self.nats_R - other.nats_R,
            num_tokens_R=self.num_tokens_R,
            matches_R=self.matches_R - other.matches_R,
            num_answers_R=self.num_answers_R,
        )


def estimate_ratio(numerators_R: MetricValues, denominators_R: MetricValues) -> Estimate:
    """Returns the ratio of two sums over independent rows, with its standard error.

    The standard error uses the ratio estimator (Cochran, Sampling Techniques, 1977, chapter 6).
    """
    ratio = float(numerators_R.sum() / denominators_R.sum())
    num_rows = len(numerators_R)
    if num_rows < 2:
        return Estimate(ratio, None)
    residuals_R = numerators_R - ratio * denominators_R
    error = residuals_R.std(ddof=1) / math.sqrt(num_rows) / denominators_R.mean()
    return Estimate(ratio, float(error))
