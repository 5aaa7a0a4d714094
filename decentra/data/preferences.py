"""Detects preference data, so that the model is not trained on rejected answers.

Three layouts are recognised:

- A *pair* is a chosen and a rejected answer in the same row.
- *Feedback* is a column that rates the row's only answer, like `label` in TRL's KTO format.
- *Candidates* are alternative answers whose column names do not indicate which answer is better,
  such as `response_a` and `response_b`.

This module performs no I/O.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from decentra.data.skipping import ExcludedRow

DPO_HINT = "peers/dpo.py also trains on rejected answers, given chosen/rejected pairs"
MAX_CLASS_NAME_WORDS = 4

# All patterns are matched against the result of `snake_case`.
_ANSWER = "(answer|response|reply|output|completion|generation|summary|conversation|message)s?"
_CHOSEN = "chosen|preferred|accepted"
_REJECTED = "reject(ed)?|(dis|un|non_?|not_|less_)(preferred|chosen)"
_GOOD = f"{_CHOSEN}|good|better|best|win(ner|ning)?|pos(itive)?|liked|correct(ed)?|right|desirable"
_BAD = (
    f"{_REJECTED}|bad|worse|worst|los(e|er|ing)|neg(ative)?|disliked?|incorrect|wrong|"
    "undesir(able|ed)|unhelpful|not_helpful|hallucinated|distractor|downvoted?"
)
_CANDIDATE = re.compile(rf"({_ANSWER}|candidate|human_ref|model)_?([abjkwl]|\d)")

_APPROVAL_COLUMN = re.compile(
    r"((is|was|user|human)_?)?"
    r"(label|kto_tag|feedback|thumbs?(_?up)?|(up)?voted?|liked?|rating|score|reward|verdict|"
    rf"preference|quality|good|helpful(ness)?|correct|approved|desirable|{_CHOSEN})"
)
_DISAPPROVAL_COLUMN = re.compile(
    r"((is|was|user|human)_?)?(thumbs?_?down|downvoted?|disliked?|bad|wrong|incorrect|rejected)"
)
_YES = re.compile(rf"true|yes|y|(thumbs?_?)?up|upvoted?|like|helpful|\U0001f44d|{_GOOD}")
_NO = re.compile(rf"false|no|n|(thumbs?_?)?down|\U0001f44e|{_BAD}")
# CSV headers are lower-cased when read, so a name such as "badanswer" must also be split.
_WORD_BOUNDARY = re.compile(rf"[\s_.-]+|(?<=[a-z])(?=[A-Z\d]|{_ANSWER})")


class AnswerPair(NamedTuple):
    """The names of the columns that contain the chosen and the rejected answer."""

    chosen: str
    rejected: str


@lru_cache(maxsize=1024)
def snake_case(name: str) -> str:
    """Converts a name to snake case, such as "chosenAnswer" to "chosen_answer"."""
    return _WORD_BOUNDARY.sub("_", name).strip("_").lower()


# ---------------------------------------------------------------- multiple answers per row


def find_pair(names: Collection[str]) -> AnswerPair | None:
    """Returns the chosen and rejected columns, or None if `names` does not contain both."""
    return _find_pair(tuple(names))


@lru_cache(maxsize=16)  # Most rows of a table have the same names.
def _find_pair(names: tuple[str, ...]) -> AnswerPair | None:
    chosen = _find_answer(names, _CHOSEN)
    rejected = chosen and _find_answer(names, _REJECTED)
    return AnswerPair(chosen, rejected) if chosen and rejected else None


def find_good_answer(names: Collection[str]) -> str | None:
    """Returns a column whose name suggests a good answer, such as `good_reply`, or None."""
    return _find_answer(names, _GOOD)


def is_bad_answer(name: str) -> bool:
    """Returns whether a column name suggests a bad answer, such as `wrong_reply`."""
    return re.search(f"(^|_)({_BAD})(_|$)", snake_case(name)) is not None


def find_candidates(names: Collection[str]) -> list[str]:
    """Returns the candidate answer columns, or an empty list if there are fewer than two."""
    candidates = [name for name in names if _CANDIDATE.fullmatch(snake_case(name))]
    return candidates if len(candidates) > 1 else []


def is_plural_answer(name: str) -> bool:
    """Returns whether a column name suggests a list of answers, such as `responses`."""
    plurals = ("answers", "responses", "replies", "completions", "generations", "candidates")
    return snake_case(name).endswith(plurals)


def _find_answer(names: Collection[str], adjective: str) -> str | None:
    """Returns the first answer column whose name matches the pattern `adjective`, or None.

    For example, "chosen" matches `chosen_response` but not `chosen_score`.
    """
    pattern = re.compile(f"(({_ANSWER}|text)_)?({adjective})(_({_ANSWER}|text))?")
    return next((name for name in names if pattern.fullmatch(snake_case(name))), None)


# ---------------------------------------------------------------- feedback on one answer


def is_feedback_name(name: str) -> bool:
    """Returns whether a column name suggests that the column rates an answer."""
    words = snake_case(name)
    return bool(_APPROVAL_COLUMN.fullmatch(words) or _DISAPPROVAL_COLUMN.fullmatch(words))


def parse_vote(value: Any) -> bool | None:
    """Parses a binary rating as True (such as "yes", 1 or "up") or False, or else returns None."""
    number = _parse_number(value)
    if number is not None:
        return number > 0 if number in (-1, 0, 1) else None
    words = snake_case(str(value))
    if _NO.fullmatch(words):
        return False
    return True if _YES.fullmatch(words) else None


def is_nested_vote(name: str, value: Any) -> bool:
    """Returns whether an entry of a message or an object is a binary rating.

    A nested 0 or 1 could be a score, and `contains_votes` classifies only whole columns. Nested
    numbers are therefore never treated as ratings.
    """
    is_number = type(value) in (int, float)
    return is_feedback_name(name) and not is_number and parse_vote(value) is not None


def check_feedback(cells: Mapping[str, Any], non_votes: Collection[str]) -> list[str]:
    """Checks that no cell marks an answer as bad.

    Args:
        cells: The row's cells other than the answer, keyed by column name.
        non_votes: The columns that contain class labels or scores. A 0 in these columns is not
            treated as a negative rating.

    Returns:
        Notes for the user that describe how the feedback was used.

    Raises:
        ExcludedRow: If a cell marks the answer as bad.
    """
    notes = []
    for name in filter(is_feedback_name, cells):
        vote = None if name in non_votes else parse_vote(cells[name])
        bad_vote = _DISAPPROVAL_COLUMN.fullmatch(snake_case(name)) is not None
        if vote is None:
            notes += describe_ignored_feedback(name)
        elif vote == bad_vote:
            raise ExcludedRow(
                f"'{name}' marks the answer as bad; rename that column if it means something else"
            )
        else:
            notes.append(f"preference data: '{name}' marks the answer as good; {DPO_HINT}")
    return notes


def describe_ignored_feedback(name: str) -> list[str]:
    """Returns a list with one warning that the non-binary ratings in column `name` are ignored.

    The list is empty for names that are unlikely to hold scores, such as `label`.
    """
    if snake_case(name) == "label" or is_bad_answer(name):
        return []
    return [f"answers are used regardless of their '{name}'; filter out low-quality rows first"]


def contains_votes(values: Sequence[Any], answers: Sequence[str]) -> bool:
    """Returns whether a column contains binary ratings rather than scores or class labels.

    Args:
        values: The column's values in a sample of rows.
        answers: The answers in the same rows.
    """
    if any(_parse_number(value) not in (None, -1, 0, 1) for value in values):
        return False
    labels = [str(value).lower() for value in values]
    pairs = set(zip(labels, answers, strict=True))
    if all(label in re.findall(r"[\w-]+", answer.lower()) for label, answer in pairs):
        return False
    is_one_to_one = len(pairs) == len(set(labels)) == len(set(answers))
    has_repeats = len(pairs) < len(answers)
    return not (is_one_to_one and has_repeats and all(map(_is_class_name, answers)))


def _is_class_name(answer: str) -> bool:
    num_words = len(answer.split())
    is_sentence = num_words > 1 and answer.rstrip().endswith((".", "!", "?"))
    return num_words <= MAX_CLASS_NAME_WORDS and not is_sentence


def _parse_number(value: Any) -> float | None:
    try:
        return float(value)
    except TypeError, ValueError, OverflowError:
        return None
