"""Detects private keys, API tokens and invites in training data, as a model can memorise them.

A credential has a known format and random characters, so a manual that only describes a format has
none. Texts are searched as they are, and again without their escapes.

The formats of API tokens are the rules of Kingfisher, which scans offline. It is loaded only when a
text has a random word. Its rules are made for source code, so each such word is also given to it
without the punctuation around it. Key files that decentra writes are binary, so no reader accepts
them.
"""

import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, NamedTuple

import platformdirs
lazy from kingfisher_sdk import Rules, Scanner

from decentra.data.escapes import unescape
from decentra.data.key_material import is_key_material
from decentra.errors import InviteError
from decentra.protocol.auth.invite import PREFIX, parse_invites

API_TOKEN = "an API token"
MIN_CREDENTIAL_CHARACTERS = 20
MAX_CREDENTIAL_CHARACTERS = 4096  # The overlap when consecutive passages are searched.
MARGIN_CHARACTERS = 400  # The text around long words that is searched, for names and headers.
MIN_KEY_CHARACTERS = 40  # In base64, after the header of a private key.

_KEY_HEADER = re.compile(r"BEGIN[ +][A-Z0-9 +]{0,30}PRIVATE[ +]KEY|Private-Lines: \d")
_END_OF_KEY = re.compile(r"--(?:END|BEGIN)[ +]|ssh-|ecdsa-")
_KEY_LINE = re.compile(r"(?<![A-Za-z0-9+/])[A-Za-z0-9+/]{16,}+(?![=\s]{0,4}(?:\.\.\.|\u2026))")
_OTHER_KEYS = [
    re.compile(pattern)
    for pattern in (
        # PEM in base64, as in a kubeconfig file: the PKCS #8, RSA, EC and OpenSSH headers.
        r"LS0tLS1CRUdJTiB(?:QUklWQVRF|SU0EgUFJJVkFU|FQyBQUklWQVRF|PUEVOU1NI)[\w+/]{24}([\w+/]{24,})",
        r"AGE-SECRET-KEY-1(\w{20,})",
        r"PrivateKey ?= ?([A-Za-z0-9+/]{43})=",  # WireGuard
        r"CAESQ([A-Za-z0-9+/]{86})=",  # libp2p's identity format in base64
    )
]
# Kingfisher lacks these formats, or finds them only in part or beside another value.
_OTHER_TOKENS = [
    re.compile(pattern, re.ASCII)
    for pattern in (
        r"hf_([A-Za-z0-9]{34})(?![A-Za-z0-9])",  # Hugging Face
        r"api_org_([A-Za-z0-9]{34})(?![A-Za-z0-9])",
        r"(?<![A-Za-z0-9])A[KS]IA([A-Z0-9]{16})(?![A-Za-z0-9])",  # AWS
        r"AccountKey=([A-Za-z0-9+/]{86})==",  # Azure
        r"GOCSPX-([\w-]{28})",  # Google
        r"gl(?:pat|ptt|rt|dt)-([\w-]{20,})",  # GitLab
        r"sk-(?:proj|svcacct|admin|ant-[a-z]+\d\d|or-v1)-([\w-]{40,})",  # OpenAI and others
        r"xox[abeprs]-\d+-([A-Za-z0-9-]{20,})",  # Slack
        r"xapp-\d-([A-Za-z0-9-]{40,})",
        r"\d{8}:(AA[\w-]{33})(?![\w-])",  # Telegram
        r"wandb_v1_(\w{70,})",
    )
]
# These rules also match manuals that name a header, and `_has_private_key` replaces them.
_IGNORED_RULES = ("betterleaks.private-key", "betterleaks.age-secret-key")
_INVITE_START = re.compile(r"decentra\d{1,4}_([A-Za-z0-9_-]{20,})")

# Every credential has such a run of characters, whatever its escapes, and most texts have none.
_LONG_RUN = b"a" * 16
_RUN_BYTES = bytes(ord("a" if ord(" ") < byte < 127 else " ") for byte in range(256))
_LONG_WORDS = [re.compile(rf"[{symbols}]{{16,}}", re.ASCII) for symbols in (r"\w-", r"\w.+/=-")]
_LOOKS_MIXED = re.compile(r"[0-9][A-Za-z]|[A-Za-z][0-9]|[a-z][A-Z]{2}|[A-Za-z]{16}")


class Credential(NamedTuple):
    """A credential in a text.

    Attributes:
        kind: "a private key", "an invite" or `API_TOKEN`.
        is_escaped: Whether it shows only without the text's escapes.
    """

    kind: str
    is_escaped: bool


def find_credential(value: Any) -> Credential | None:
    """Returns a credential in a string, or in lists and dicts with strings at any depth."""
    pending = [value]
    while pending:
        match pending.pop():
            case dict() as cells:
                pending += [*cells, *cells.values()]
            case list() as items:
                pending += items
            case str() as text if len(text) >= MIN_CREDENTIAL_CHARACTERS:
                if credential := _search(text):
                    return credential
    return None


def find_credential_in_passages(passages: Iterable[str]) -> Credential | None:
    """Like `find_credential`, for a document in which a credential may span two passages."""
    previous_end = ""
    for passage in passages:
        if credential := find_credential(previous_end + passage):
            return credential
        previous_end = passage[-MAX_CREDENTIAL_CHARACTERS:]
    return None


def describe_credential(credential: Credential) -> str:
    """Returns the reason for skipping data that has this credential."""
    return f"contains {credential.kind}, which is never trained on"


def _search(text: str) -> Credential | None:
    for excerpt in _iter_excerpts(text):
        if kind := _find_kind(excerpt):
            return Credential(kind, is_escaped=False)
        if (plain := unescape(excerpt)) != excerpt and (kind := _find_kind(plain)):
            return Credential(kind, is_escaped=True)
    return None


def _iter_excerpts(text: str) -> Iterator[str]:
    """Yields the disjoint parts of a text that have long runs of characters, with their margins."""
    # One byte for each character keeps the positions. Other scripts may have no spaces at all.
    runs = text.encode("ascii", errors="replace").replace(b"?", b" ").translate(_RUN_BYTES)
    position = runs.find(_LONG_RUN)
    while position >= 0:
        start = end = position
        while 0 <= position <= end + 2 * MARGIN_CHARACTERS:
            end = runs.find(b" ", position) % (len(runs) + 1)
            position = runs.find(_LONG_RUN, end)
        yield text[max(0, start - MARGIN_CHARACTERS) : end + MARGIN_CHARACTERS]


def _find_kind(text: str) -> str | None:
    if PREFIX[-2:] in text and _has_invite(text):
        return "an invite"
    words = {word for pattern in _LONG_WORDS for word in pattern.findall(text)}
    random_words = [word for word in words if _LOOKS_MIXED.search(word) and is_key_material(word)]
    if not random_words:
        return None
    if _has_private_key(text):
        return "a private key"
    if _has_match([_INVITE_START], text):
        return "an invite"
    return API_TOKEN if _has_api_token(text, random_words) else None


def _has_match(patterns: Iterable[re.Pattern[str]], text: str) -> bool:
    return any(is_key_material(match[1]) for each in patterns for match in each.finditer(text))


def _has_private_key(text: str) -> bool:
    for header in _KEY_HEADER.finditer(text):
        body = _END_OF_KEY.split(text[header.end() : header.end() + MARGIN_CHARACTERS], maxsplit=1)[
            0
        ]
        lines = [
            line for line in _KEY_LINE.findall(body) if line not in (line.lower(), line.upper())
        ]
        if sum(map(len, filter(is_key_material, lines))) >= MIN_KEY_CHARACTERS:
            return True
    return _has_match(_OTHER_KEYS, text)


def _has_api_token(text: str, random_words: list[str]) -> bool:
    if _has_match(_OTHER_TOKENS, text):
        return True
    # A token may follow a name and an underscore, or be in Markdown's italics.
    starts = (
        (word, match.end()) for word in random_words for match in re.finditer("^|_", word[:40])
    )
    isolated = "\n;\n".join(word[start:].strip("_.") for word, start in starts)
    findings = _load_scanner().scan(f"{text}\n;\n{isolated}\n".encode(errors="replace"))
    return any(
        finding.visible
        and finding.rule_id not in _IGNORED_RULES
        and is_key_material(finding.secret)
        for finding in findings
    )


@cache
def _load_scanner() -> Scanner:
    """Returns the scanner. Compiling its rules takes several seconds, so they are cached."""
    return Scanner(Rules(cache_dir=platformdirs.user_cache_path("decentra") / "credential-rules"))


def _has_invite(text: str) -> bool:
    """Returns whether a text has a whole invite, also one that an email has wrapped."""
    try:
        return bool(parse_invites(text))
    except InviteError:
        return False
