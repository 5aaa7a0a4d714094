"""Reports how much of each source model's improvement over the base model survives a merge.

Each source model comes with held-out data. The base, source and merged models are all evaluated on
that data.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from decentra.inference.evaluation.scores import Estimate, Scores
from decentra.protocol.results import MIN_RETAINED_GAIN

NUM_STANDARD_ERRORS = 2  # a smaller improvement in exact match may be noise


@dataclass(frozen=True)
class OwnerScores:
    """The scores of the base, source and merged models on one source model's held-out data.

    `base` is None if the base model is unknown.
    """

    name: str
    base: Scores | None
    source: Scores
    merged: Scores

    def retained_gain(self) -> float | None:
        """Returns the fraction of the source model's improvement that the merged model retains.

        The result is the lower of the fractions for loss and exact match, or None if no
        improvement was measured. Loss alone would be too optimistic on classification data, where
        most of the loss reduction comes from learning the label format.
        """
        if self.base is None:
            return None
        fractions = []
        if self.source.loss.value < self.base.loss.value:
            fractions.append(_fraction(self.base.loss, self.source.loss, self.merged.loss))
        base, source, merged = (
            scores.exact_match for scores in (self.base, self.source, self.merged)
        )
        if base is not None and source is not None and merged is not None:
            noise = NUM_STANDARD_ERRORS * (source.standard_error or 0.0)
            if source.standard_error is not None and source.value > base.value + noise:
                fractions.append(_fraction(base, source, merged))
        return min(fractions, default=None)


def report_losses(owners: Sequence[OwnerScores], *, can_route: bool) -> dict[str, Any]:
    """Returns per-source metrics under "owners", and "advice" if any retained gain is too low."""
    rows = []
    regressed = []
    for owner in owners:
        retained_gain = owner.retained_gain()
        models = {"base": owner.base, "own": owner.source, "merged": owner.merged}
        metrics = {name: scores.metrics() if scores else {} for name, scores in models.items()}
        rows.append({"name": owner.name, "kept_gain": retained_gain, **metrics})
        if retained_gain is not None and retained_gain < MIN_RETAINED_GAIN:
            regressed.append(owner.name)
    hint = ""
    if regressed:
        fix = "Try another method, or use federated training instead."
        if can_route:
            fix = "To route between the adapters instead of merging, see 'decentra library add'."
        hint = f"The merge loses much of the improvement for {', '.join(regressed)}. {fix}"
    return {"owners": rows, "advice": hint}


def _fraction(base: Estimate, source: Estimate, merged: Estimate) -> float:
    return (merged.value - base.value) / (source.value - base.value)
