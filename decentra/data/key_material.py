"""Tells the random characters of a key from the placeholder that a manual has instead. No I/O."""

import re
import string
from functools import lru_cache

MIN_RANDOM_CHARACTERS = 10
MIN_SYMBOLS = 6
MAX_CHARACTERS = 400  # Only this much of a long key is examined.

_IS_EXAMPLE = re.compile(
    r"(?i:example|placeholder|redacted)|"
    r"eyJzdWIiOiIxMjM0NTY3ODkw"  # The JWT of most manuals, whose subject is 1234567890.
)
_ALPHABETS = (string.ascii_lowercase, string.ascii_uppercase, f"{string.digits}0")
_SEQUENCES = [row[start : start + 3] for row in _ALPHABETS for start in range(len(row) - 2)]
_WORDS = "your token here secret access personal goes insert replace paste dummy sample fake value"
_SYLLABLES = "[b-df-hj-np-tv-z]{0,3}+(?:[aeiouy]{1,3}+[b-df-hj-np-tv-z]{0,4}+){1,6}+"
# Each pattern matches without consuming, so that the matches may overlap.
_FILLERS = [
    re.compile(f"(?=({pattern}))")
    for pattern in (
        r"(.{1,4})\2{3,}+",
        "|".join(_SEQUENCES),
        "|".join(f"{word}|{word.title()}|{word.upper()}" for word in _WORDS.split()),
        rf"(?<![^\W_]){_SYLLABLES}\d{{0,3}}(?![^\W_])(?<!\w{{16}})",  # A word between separators.
        rf"(?<![^\W_]){_SYLLABLES.upper()}(?![^\W_])(?<![A-Z]{{14}})",
        r"(?:[A-Z](?=[a-z]{0,3}[aeiouy])[a-z]{2,}+|A(?=[A-Z][a-z]{2})|[AIOT][fnso](?![a-z])){3,}+",
    )
]


def is_key_material(text: str) -> bool:
    """Returns whether enough of a text remains without words, repetitions and runs like "abc"."""
    return _is_random(text[:MAX_CHARACTERS])


@lru_cache(maxsize=4096)  # Source code repeats its long names.
def _is_random(text: str) -> bool:
    if _IS_EXAMPLE.search(text):
        return False
    characters = list(text)
    for pattern in _FILLERS:
        for match in pattern.finditer(text):
            characters[slice(*match.span(1))] = " " * len(match[1])
    remaining = [character for character in characters if character.isalnum()]
    return len(remaining) >= MIN_RANDOM_CHARACTERS and len(set(remaining)) >= MIN_SYMBOLS
