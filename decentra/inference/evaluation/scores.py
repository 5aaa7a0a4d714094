"""A model's results on rows, and their means with standard errors. No I/O.

Shapes: R rows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Figures = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Estimate:
    """A mean over rows. Its standard error is None if there is only one row."""

    value: float
    standard_error: float | None


@dataclass(frozen=True)
class Scores:
    """One model's results.

    Attributes:
        nats_R: The cross entropy, summed over the tokens that training would learn.
        num_tokens_R: The number of these tokens.
        matches_R: 1 if greedy decoding gives exactly these tokens, else 0. NaN for plain text.
    """

    nats_R: Figures
    num_tokens_R: Figures
    matches_R: Figures

    @staticmethod
    def concatenate(parts: Sequence[Scores]) -> Scores:
        """Returns one model's results on the rows of all parts."""
        return Scores(
            nats_R=np.concatenate([part.nats_R for part in parts]),
            num_tokens_R=np.concatenate([part.num_tokens_R for part in parts]),
            matches_R=np.concatenate([part.matches_R for part in parts]),
        )

    @property
    def loss(self) -> Estimate:
        """The loss in nats per token."""
        return estimate_ratio(self.nats_R, self.num_tokens_R)

    @property
    def exact_match(self) -> Estimate | None:
        """The fraction of right answers; None if no row has an answer."""
        matches = self.matches_R[~np.isnan(self.matches_R)]
        return estimate_ratio(matches, np.ones_like(matches)) if len(matches) else None

    def metrics(self) -> dict[str, float]:
        """Returns the "loss" and, for rows with answers, "exact_match"."""
        metrics = {"loss": self.loss.value}
        if self.exact_match is not None:
            metrics["exact_match"] = self.exact_match.value
        return metrics

    def minus(self, other: Scores) -> Scores:
        """Returns the differences from a model on the same rows, whose errors are paired."""
        return Scores(
            nats_R=self.nats_R - other.nats_R,
            num_tokens_R=self.num_tokens_R,
            matches_R=self.matches_R - other.matches_R,
        )


def estimate_ratio(numerators_R: Figures, denominators_R: Figures) -> Estimate:
    """Returns the ratio of two sums over independent rows.

    The error is that of the ratio estimator (Cochran, Sampling Techniques, 1977, chapter 6).
    """
    ratio = float(numerators_R.sum() / denominators_R.sum())
    num_rows = len(numerators_R)
    if num_rows < 2:
        return Estimate(ratio, None)
    residuals_R = numerators_R - ratio * denominators_R
    error = residuals_R.std(ddof=1) / math.sqrt(num_rows) / denominators_R.mean()
    return Estimate(ratio, float(error))
