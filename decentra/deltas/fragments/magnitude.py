"""Describes how far an update moves a fragment's weights. No torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

MAX_RMS = 1e30
# Two CPUs sum in different orders, so their measurements of one update differ a little.
TOLERANCE = 0.01

Rms = Annotated[float, Field(ge=0, le=MAX_RMS)]


@dataclass(frozen=True, slots=True)
class Magnitude:
    """The size of an update, or a limit on it, in the units of the weights.

    Attributes:
        rms: The root mean square of all its values.
        peak: The root mean square of the tensor that moves most. A limit on `rms` alone would let
            an update put all its length into one small tensor, such as the gains of a norm.
    """

    rms: Rms = 0.0
    peak: Rms = 0.0

    def ratio_to(self, limit: Magnitude | None) -> float:
        """Returns the ratio to a limit: above 1 if this exceeds it, and 0 without a limit."""
        if limit is None:
            return 0.0
        return max(self.rms / limit.rms, self.peak / limit.peak)
