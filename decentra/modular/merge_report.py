"""Says how much of each owner's gain a merged model keeps. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from decentra.inference.evaluation.scores import Estimate, Scores
from decentra.protocol.results import MIN_KEPT_GAIN

NUM_STANDARD_ERRORS = 2  # a smaller gain in exact matches may be noise


@dataclass(frozen=True)
class OwnerScores:
    """Three models on one owner's held-out rows. The base model may be unknown."""

    name: str
    base: Scores | None
    own: Scores
    merged: Scores

    def kept_gain(self) -> float | None:
        """Returns the fraction of her gain that is kept, in loss or in exact matches: the lower.

        With labels, most of a gain in loss is their format, so the loss alone would flatter.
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
    """Returns each owner's figures under "owners", and "advice" if one of them loses much."""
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
        remedy = "Try another method, or train together in a run."
        if can_route:
            remedy = "Routing keeps each adapter as it is: see 'decentra library add'."
        advice = f"The merge loses much of the gain of {', '.join(losers)}. {remedy}"
    return {"owners": rows, "advice": advice}


def _fraction(base: Estimate, own: Estimate, merged: Estimate) -> float:
    return (merged.value - base.value) / (own.value - base.value)
