"""Undoes the escaping and markup with which exports and logs break up a word. No I/O.

The result is only searched, never trained on. A text does not say which escapes it uses, so all of
them are undone at once.
"""

import html
import re
import unicodedata
from urllib.parse import unquote

MAX_LAYERS = 3  # For example, a URL in a log in a JSON string.

_INVISIBLE = re.compile(
    r"(?:\x1b|\\0?33|\\e|\^\[|\u241b)(?:\[[0-9;?]{0,20}[A-Za-z]|\(B)|\[[0-9;]{1,20}m|"  # Colours.
    r"=\r?\n|\\\r?\n|"  # A line that is continued, in an email or a script.
    r"[\xad\u200b-\u200f\u2060\ufeff]|"
    r"</?(?:wbr|span|b|i|u|em|strong|mark|font)\b[^<>]{0,200}>"
)
_CHARACTER_CODE = re.compile(
    r"\\{1,4}(?:u([0-9a-f]{4})|[x']([0-9a-f]{2}))|_x([0-9a-f]{4})_|"  # JSON, C, RTF and Excel.
    r"=(0[9ad]|2[0-9a-f]|3[a-f]|5[b-f])",  # Quoted-printable, for punctuation and whitespace.
    re.IGNORECASE,
)
_LATEX_UNDERSCORE = re.compile(r"\{\\_\}|\\textunderscore(?:\{\}| )?")
_WHITESPACE = re.compile(r"\\{1,4}[nrtfvb]")
_BACKSLASHES = re.compile(r"\\{1,8}(?=[^\w\s\\]|_)")


def unescape(text: str) -> str:
    """Returns a text without the escapes of Markdown, JSON, HTML, URLs, emails and terminals."""
    for _ in range(MAX_LAYERS):
        previous = text
        text = unicodedata.normalize("NFKC", html.unescape(unquote(text)))
        if "\\" in text:
            text = _LATEX_UNDERSCORE.sub("_", text)
        text = _CHARACTER_CODE.sub(_decode_character, _INVISIBLE.sub("", text))
        if "\\" in text:
            text = _BACKSLASHES.sub("", _WHITESPACE.sub("\n", text))
        if text == previous:
            break
    return text


def _decode_character(match: re.Match[str]) -> str:
    return chr(int(next(filter(None, match.groups())), base=16))
