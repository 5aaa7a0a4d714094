"""The outcomes of judging a guest's delta. The rules are in `outer.guests`."""

from enum import StrEnum


class Verdict(StrEnum):
    """Whether a guest's delta counts, or why it does not."""

    COUNTS = "counts"
    ON_PROBATION = "on probation"
    NO_REFERENCE = "no reference"
    TOO_SHORT = "too short"
    DISAGREES = "disagrees"
    COPIES = "copies"
