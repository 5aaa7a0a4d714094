"""Helpers for text, such as decoding the files that users write: data, settings and invites.

A file is UTF-8 unless a byte order mark declares UTF-16, as in the WHATWG Encoding Standard. Other
encodings are never guessed, because the same bytes are valid in many of them.
"""

from collections.abc import Sequence
from itertools import takewhile

lazy import webencodings  # a relay runs without this library

MAX_MARK_BYTES = 3


def decode_text(data: bytes, errors: str = "strict") -> tuple[str, str]:
    """Returns the text without its byte order mark, and the name of its codec.

    Raises:
        UnicodeDecodeError: If the bytes are invalid and `errors` is "strict".
    """
    text, encoding = webencodings.decode(data, webencodings.UTF8, errors)
    return text, encoding.codec_info.name


def common_prefix(texts: Sequence[str]) -> str:
    """Returns the longest text with which all of `texts` start."""
    columns = takewhile(lambda column: len(set(column)) == 1, zip(*texts, strict=False))
    return "".join(column[0] for column in columns)
