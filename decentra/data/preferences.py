"""Recognises preference data, so that its bad answers are not learnt. No I/O.

A *pair* is a chosen and a rejected answer in one row. *Feedback* is a column that rates the row's
only answer, as `label` does for TRL's KTO. *Candidates* are answers whose column names do not say
which is better, such as `response_a` and `response_b`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from decentra.data.chats import UnusableRow

DPO_ADVICE = "peers/dpo.py also learns from rejected answers, if they come in pairs"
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
# The titles of a CSV file come in lower case, so "badanswer" has a boundary too.
_WORD_BOUNDARY = re.compile(rf"[\s_.-]+|(?<=[a-z])(?=[A-Z\d]|{_ANSWER})")


class AnswerPair(NamedTuple):
    """The names of the columns with the better and the worse answer."""

    chosen: str
    rejected: str


def snake_case(name: str) -> str:
    """Returns "chosen_answer" for "Chosen answer", "chosenAnswer" and similar spellings."""
    return _WORD_BOUNDARY.sub("_", name).strip("_").lower()


# ---------------------------------------------------------------- several answers in a row


def find_pair(names: Collection[str]) -> AnswerPair | None:
    """Returns the columns of a pair, or None if these names include none."""
    chosen = _find_answer(names, _CHOSEN)
    rejected = chosen and _find_answer(names, _REJECTED)
    return AnswerPair(chosen, rejected) if chosen and rejected else None


def find_good_answer(names: Collection[str]) -> str | None:
    """Returns a column that may hold the better answer, such as `good_reply`, or None."""
    return _find_answer(names, _GOOD)


def is_bad_answer(name: str) -> bool:
    """Returns whether a column's name suggests a worse answer, as `wrong_reply` does."""
    return re.search(f"(^|_)({_BAD})(_|$)", snake_case(name)) is not None


def find_candidates(names: Collection[str]) -> list[str]:
    """Returns the columns of candidates, if there are at least two."""
    candidates = [name for name in names if _CANDIDATE.fullmatch(snake_case(name))]
    return candidates if len(candidates) > 1 else []


def is_plural_answer(name: str) -> bool:
    """Returns whether a column's name suggests a list of answers, as `responses` does."""
    plurals = ("answers", "responses", "replies", "completions", "generations", "candidates")
    return snake_case(name).endswith(plurals)


def _find_answer(names: Collection[str], adjective: str) -> str | None:
    """Matches `chosen_response`, but not `chosen_score`."""
    pattern = re.compile(f"(({_ANSWER}|text)_)?({adjective})(_({_ANSWER}|text))?")
    return next((name for name in names if pattern.fullmatch(snake_case(name))), None)


# ---------------------------------------------------------------- feedback on one answer


def is_feedback_name(name: str) -> bool:
    """Returns whether a column of this name may rate an answer."""
    words = snake_case(name)
    return bool(_APPROVAL_COLUMN.fullmatch(words) or _DISAPPROVAL_COLUMN.fullmatch(words))


def parse_vote(value: Any) -> bool | None:
    """Returns True for values such as "yes", 1 or "up", False for their opposites, else None."""
    number = _parse_number(value)
    if number is not None:
        return number > 0 if number in (-1, 0, 1) else None
    words = snake_case(str(value))
    if _NO.fullmatch(words):
        return False
    return True if _YES.fullmatch(words) else None


def check_feedback(cells: Mapping[str, Any], non_votes: Collection[str]) -> list[str]:
    """Checks that no cell marks an answer as bad.

    Args:
        cells: The values beside the answer, by column.
        non_votes: The columns that hold classes or scores, in which 0 is not a vote.

    Returns:
        Notes that tell the user how the feedback was used.

    Raises:
        UnusableRow: The answer is marked as bad.
    """
    notes = []
    for name in filter(is_feedback_name, cells):
        vote = None if name in non_votes else parse_vote(cells[name])
        bad_vote = _DISAPPROVAL_COLUMN.fullmatch(snake_case(name)) is not None
        if vote is None:
            notes += describe_ignored_feedback(name)
        elif vote == bad_vote:
            raise UnusableRow(
                f"'{name}' marks the answer as bad; rename that column if it means something else"
            )
        else:
            notes.append(f"preference data: '{name}' marks the answer as good; {DPO_ADVICE}")
    return notes


def describe_ignored_feedback(name: str) -> list[str]:
    """Returns a warning for a column of feedback without votes, unless it likely has no scores."""
    if snake_case(name) == "label" or is_bad_answer(name):
        return []
    return [f"answers are used whatever their '{name}' is; remove the rows with bad ones"]


def holds_votes(values: Sequence[Any], answers: Sequence[str]) -> bool:
    """Returns whether a column votes on answers. Otherwise it has scores, or the answers' classes.

    Args:
        values: Its values in some rows.
        answers: The answers of those rows.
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
    except (TypeError, ValueError, OverflowError):
        return None
