"""Reports how much of each source model's improvement over the base model survives a merge.

Each source model comes with held-out data. The base, source and merged models are all evaluated on
that data.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from decentra.inference.evaluation.scores import Estimate, Scores
from decentra.protocol.results import MIN_KEPT_GAIN

NUM_STANDARD_ERRORS = 2  # a smaller improvement in exact match may be noise


@dataclass(frozen=True)
class OwnerScores:
    """The scores of the base, source and merged models on one source model's held-out data.

    `base` is None if the base model is unknown.
    """

    name: str
    base: Scores | None
    own: Scores
    merged: Scores

    def kept_gain(self) -> float | None:
        """Returns the fraction of the source model's improvement that the merged model retains.

        The result is the lower of the fractions for loss and exact match, or None if no
        improvement was measured. Loss alone would be too optimistic on classification data, where
        most of the loss reduction comes from learning the label format.
        """
        if self.base is None:
            return None
        fractions = []
        if self.own.loss.value < self.base.loss.value:
            fractions.append(_fraction(self.base.loss, self.own.loss, self.merged.loss))
        base, own, merged = (each.exact_match for each in (self.base, self.own, self.merged))
        if base is not None and own is not None and merged is not None:
            noise = NUM_STANDARD_ERRORS * (own.standard_error or 0.0)
            if own.value > base.value + noise:
                fractions.append(_fraction(base, own, merged))
        return min(fractions, default=None)


def report_losses(owners: Sequence[OwnerScores], *, can_route: bool) -> dict[str, Any]:
    """Returns per-source metrics under "owners", and "advice" if any retained gain is too low."""
    rows = []
    losers = []
    for owner in owners:
        kept_gain = owner.kept_gain()
        models = {"base": owner.base, "own": owner.own, "merged": owner.merged}
        figures = {name: scores.metrics() if scores else {} for name, scores in models.items()}
        rows.append({"name": owner.name, "kept_gain": kept_gain, **figures})
        if kept_gain is not None and kept_gain < MIN_KEPT_GAIN:
            losers.append(owner.name)
    advice = ""
    if losers:
        remedy = "Try another method, or use federated training instead."
        if can_route:
            remedy = "To route between the adapters instead of merging, see 'decentra library add'."
        advice = f"The merge loses much of the improvement for {', '.join(losers)}. {remedy}"
    return {"owners": rows, "advice": advice}


def _fraction(base: Estimate, own: Estimate, merged: Estimate) -> float:
    return (merged.value - base.value) / (own.value - base.value)
