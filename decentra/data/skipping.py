"""The exceptions with which a row is left out of training. Each message gives a short reason."""

import re
from collections.abc import Iterable
from shlex import quote

MAX_NAMES_CHARACTERS = 300
# A key with such a name says whether to learn a message, or is something that it depends on.
_MEANINGFUL_KEY = re.compile(
    r"loss|weight|mask|train|status|_reason$|tool|function|call|history", re.IGNORECASE
)


class UnusableRow(Exception):
    """A row cannot be parsed, or the chat template cannot represent it.

    Attributes:
        is_failure: Whether the row counts towards the limit above which training does not begin.
        keeps_place: Whether the row still counts when the data is split for validation.
    """

    is_failure = True
    keeps_place = False


class ExcludedRow(UnusableRow):
    """A row has nothing to train on, or is left out on purpose."""

    is_failure = False


class RejectedRow(UnusableRow):
    """A row could be encoded, but the model would learn something other than what it says.

    It keeps its place in the split, so that a stricter check or a changed `--columns ignore` moves
    no other row between training and validation.
    """

    keeps_place = True


class UnansweredRow(ExcludedRow):
    """A row has no complete answer to train on. Like a `RejectedRow`, it keeps its place."""

    keeps_place = True


def suggest_ignoring(names: Iterable[str]) -> str:
    """Returns the option that accepts rows despite these keys or tokens."""
    option = ",".join(f"ignore={name}" for name in names)
    return f"--columns {quote(option[:MAX_NAMES_CHARACTERS])}"


def describe_unknown_keys(keys: Iterable[str]) -> str:
    """Returns the reason for rejecting a row whose keys would have no effect."""
    names = sorted(keys)
    listed = ", ".join(map(repr, names))[:MAX_NAMES_CHARACTERS]
    remedy = f"if they do not matter, pass {suggest_ignoring(names)}"
    if any(map(_MEANINGFUL_KEY.search, names)):
        remedy = "they may change what the model should learn, so convert or remove these rows"
    return (
        f"a message has keys that are neither understood nor used by the chat template: {listed}; "
        f"{remedy}"
    )
