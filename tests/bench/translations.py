"""Translation pairs from the gettext catalogues of this machine, as rows for TRL.

They are real data that needs no download. Which catalogues there are depends on the installed
packages, so losses from two machines are not comparable.
"""

from __future__ import annotations

import gettext
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Row = dict[str, Any]

LOCALES = Path("/usr/share/locale")
LANGUAGES = {"de": "German", "fr": "French", "es": "Spanish"}
MIN_WORDS = 3
MAX_CHARS = 45


@dataclass(frozen=True)
class Split:
    """One peer's rows, and rows that only the benchmark sees."""

    train: list[Row]
    test: list[Row]


def split_rows(num_train_rows: dict[str, int], num_test_rows: int, seed: int) -> dict[str, Split]:
    """Returns the rows of each language. No English sentence occurs twice among all of them.

    Raises:
        SystemExit: The machine has too few translations.
    """
    rng = random.Random(seed)
    used: set[str] = set()
    splits = {}
    for language, num_train in num_train_rows.items():
        pairs = dict(pair for pair in read_messages(language) if _is_usable(*pair))
        unused = sorted(pairs.keys() - used)
        num_rows = num_train + num_test_rows
        if len(unused) < num_rows:
            raise SystemExit(
                f"expected {num_rows} short translations in {LOCALES / language}, "
                f"found {len(unused)}; install packages with translations, such as git"
            )
        chosen = rng.sample(unused, num_rows)
        used.update(chosen)
        rows = [as_row(language, english, pairs[english]) for english in chosen]
        splits[language] = Split(train=rows[:num_train], test=rows[num_train:])
    return splits


def read_messages(language: str) -> Iterator[tuple[str, str]]:
    """Yields each English message of the system's programs with its translation."""
    for path in sorted((LOCALES / language / "LC_MESSAGES").glob("*.mo")):
        if path.name.startswith("iso"):
            continue  # names of countries and languages
        try:
            with path.open("rb") as file:
                catalogue = gettext.GNUTranslations(file)._catalog  # type: ignore[attr-defined]
        except (OSError, ValueError):
            continue  # Python cannot parse the header of some catalogues
        for english, translated in catalogue.items():
            if isinstance(english, str):  # otherwise a plural form
                yield english, translated


def as_row(language: str, english: str, translated: str) -> Row:
    """Returns a chat. Its instruction takes the place of the model's long default system prompt."""
    return {
        "prompt": [
            {"role": "system", "content": f"Translate to {LANGUAGES[language]}."},
            {"role": "user", "content": english},
        ],
        "completion": [{"role": "assistant", "content": translated}],
    }


def _is_usable(english: str, translated: str) -> bool:
    is_plain = english.replace(" ", "").removesuffix(".").isalpha()
    is_short = len(english) <= MAX_CHARS and len(translated) <= 2 * MAX_CHARS
    is_translated = translated != english and translated.isprintable()
    return is_plain and is_short and is_translated and len(english.split()) >= MIN_WORDS
