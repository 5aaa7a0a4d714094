"""Tells the training split of a dataset from its evaluation splits, and sizes them. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import PurePath

from decentra.config.dataset import MAX_HELD_OUT_ROWS
from decentra.errors import DataError

MIN_ROWS_TO_HOLD_OUT = 50  # fewer may be facts, of which the model should learn every one
ROWS_PER_HELD_OUT_ROW = 10

# The words that the datasets library knows.
_TRAINING = re.compile(r"(?<![a-z])train(ing)?(?![a-z])", re.IGNORECASE)
_EVALUATION = re.compile(
    r"(?<![a-z])(test(ing)?|eval(uation)?|val(id(ation)?)?|dev)(?![a-z])",
    re.IGNORECASE,
)
_SHARD_NUMBER = re.compile(r"[-_ .]*\d.*")  # as in test-00000-of-00002-3fa9c1


def count_held_out_rows(num_rows: int, min_rows: int = MIN_ROWS_TO_HOLD_OUT) -> int:
    """Returns how many rows to hold out: none of fewer than `min_rows`."""
    if num_rows < min_rows:
        return 0
    return min(num_rows // ROWS_PER_HELD_OUT_ROW, MAX_HELD_OUT_ROWS)


def choose_split(location: str, splits: Sequence[str], wanted: str | None) -> str:
    """Returns the wanted split of a dataset, or else its only training split.

    Raises:
        DataError: There is no such split, or there are several.
    """
    if (wanted or "train") in splits:
        return wanted or "train"
    if wanted is not None:
        raise DataError(f"{location} has no split {wanted}; it has {', '.join(splits)}")
    candidates = [split for split in splits if _TRAINING.search(split)]
    if len(candidates) != 1:
        raise DataError(
            f"{location} has the splits {', '.join(splits)}; "
            f"choose one with --data {location}:SPLIT"
        )
    return candidates[0]


def find_evaluation_files(names: Sequence[str]) -> set[str]:
    """Returns the files of a folder that are laid out as a test or validation split.

    A word in a name is not enough: `blood-test.jsonl` is ordinary data. The word must be the whole
    name (`test.jsonl`), or the file must have a twin for training (`qa_dev.csv` and `qa_train.csv`,
    or `test/a.txt` and `train/b.txt`).

    Args:
        names: The paths of all files, relative to the folder.
    """
    training_patterns = {pattern for name in names for pattern in _patterns(name, _TRAINING)}
    evaluation_files = set()
    for name in names:
        stem = PurePath(name).name.partition(".")[0]
        has_twin = not training_patterns.isdisjoint(_patterns(name, _EVALUATION))
        if has_twin or _EVALUATION.fullmatch(stem):
            evaluation_files.add(name)
    return evaluation_files


def mentions_evaluation(name: str) -> bool:
    """Returns whether a path has a word such as `test` or `dev`."""
    return _EVALUATION.search(name) is not None


def _patterns(name: str, word: re.Pattern[str]) -> Iterator[str]:
    """Yields what the files of all splits share: `data/*_sft` for `data/test_sft-0.parquet`."""
    for match in word.finditer(name):
        rest_of_name = re.split(r"[/.]", name[match.end() :])[0]
        yield f"{name[: match.start()]}*{_SHARD_NUMBER.sub('', rest_of_name)}"
