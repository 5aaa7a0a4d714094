"""Detects private keys, API tokens and invites in training data, as a model can memorise them.

Only formats with an unambiguous marker are detected. Passwords have none. Key files that decentra
writes are binary, so no reader accepts them. This module performs no I/O.

The secret scanners on PyPI are made for source code. Kingfisher takes seconds to compile its rules
and misses a token before a full stop, and detect-secrets lacks the tokens of Hugging Face.
"""

import re
from collections.abc import Iterable
from typing import Any

from decentra.errors import InviteError
from decentra.protocol.auth.invite import PREFIX, parse_invites

API_TOKEN = "an API token"
MIN_CREDENTIAL_CHARACTERS = 20
MIN_TOKEN_SYMBOLS = 8  # Placeholders such as "ghp_xxxx..." have fewer distinct characters.
MAX_CREDENTIAL_CHARACTERS = 4096  # The overlap when consecutive passages are searched.
# Separate patterns that start with a literal are much faster than one alternation.
_PRIVATE_KEYS = [
    re.compile(pattern, re.DOTALL)
    for pattern in (
        # PEM, OpenSSH and PGP. A header without key material, as in a manual, does not match.
        r"BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY(?: BLOCK)? ?-{4,5}+"
        r"(?:(?:\\[nr]|\W){0,40}+[\w+/=-]{8}|.{0,300}?[A-Za-z0-9+/]{40})",
        # PEM in base64, as in a kubeconfig file: the PKCS #8, RSA, EC and OpenSSH headers.
        r"LS0tLS1CRUdJTiB(?:QUklWQVRF|SU0EgUFJJVkFU|FQyBQUklWQVRF|PUEVOU1NI)",
        r"PuTTY-User-Key-File-\d:",
        r"AGE-SECRET-KEY-1\w{20}",
        r"PrivateKey ?= ?[A-Za-z0-9+/]{43}=",  # WireGuard
        r"CAESQ[A-Za-z0-9+/]{86}=",  # libp2p's identity format in base64
    )
]
_API_TOKENS = [
    re.compile(pattern, re.ASCII)
    for pattern in (
        r"hf_([A-Za-z0-9]{34})\b",  # Hugging Face
        r"api_org_([A-Za-z0-9]{34})\b",
        r"gh[pousr]_([A-Za-z0-9]{36})\b",  # GitHub
        r"github_pat_(\w{82})",
        r"gl(?:pat|ptt|rt|dt)-([\w-]{20,})",  # GitLab
        r"A[KS]IA([A-Z0-9]{16})\b",  # AWS
        r"AIza([\w-]{35})(?![\w-])",  # Google
        r"GOCSPX-([\w-]{28})",
        r"xox[abeprs]-\d+-([A-Za-z0-9-]{20,})",  # Slack
        r"xapp-\d-([A-Za-z0-9-]{40,})",
        r"hooks\.slack\.com/services/T\w+/B\w+/(\w{20,})",
        # OpenAI, Anthropic and OpenRouter
        r"sk-(?:proj|svcacct|admin|ant-[a-z]+\d\d|or-v1)-([\w-]{40,})",
        r"sk-([A-Za-z0-9]{48})\b",
        r"sk_live_([A-Za-z0-9]{20,})",  # Stripe
        r"rk_live_([A-Za-z0-9]{20,})",
        r"gsk_([A-Za-z0-9]{52})\b",  # Groq
        r"xai-([A-Za-z0-9]{80})\b",
        r"pplx-([A-Za-z0-9]{48})\b",  # Perplexity
        r"r8_([A-Za-z0-9]{37})\b",  # Replicate
        r"wandb_v1_(\w{70,})",
        r"npm_([A-Za-z0-9]{36})\b",
        r"pypi-AgEIcHlwaS5vcmc([\w-]{50,})",
        r"dckr_pat_([\w-]{27})",  # Docker Hub
        r"do[opr]_v1_([a-f0-9]{64})\b",  # DigitalOcean
        r"shp(?:at|ca|pa|ss)_([a-fA-F0-9]{32})\b",  # Shopify
        r"SG\.([\w-]{22}\.[\w-]{43})",  # SendGrid
    )
]
# Every token has such a run of characters, and most texts have none.
_LONG_WORD = b"a" * 20
_MARGIN = 64  # A token extends less than this beyond its long words.
_WORD_BYTES = bytes(
    ord("a" if re.fullmatch(rb"[\w-]", bytes([byte])) else " ") for byte in range(256)
)
_ESCAPE_OR_SEPARATOR = re.compile(r"(\\[nrt]|%[0-9A-F]{2}|[^A-Za-z0-9]|^)\Z")
_INVITE_START = re.compile(r"decentra\d{1,4}_[A-Za-z0-9_-]{20}")


def find_credential(value: Any) -> str | None:
    """Returns "a private key", "an invite" or `API_TOKEN` if the value has one, and else None.

    Args:
        value: A string, or lists and dicts with strings at any depth.
    """
    pending = [value]
    while pending:
        match pending.pop():
            case dict() as cells:
                pending += [*cells, *cells.values()]
            case list() as items:
                pending += items
            case str() as text if len(text) < MIN_CREDENTIAL_CHARACTERS:
                pass
            case str() as text if any(pattern.search(text) for pattern in _PRIVATE_KEYS):
                return "a private key"
            case str() as text if _has_invite(text):
                return "an invite"
            case str() as text if _has_api_token(text):
                return API_TOKEN
    return None


def find_credential_in_passages(passages: Iterable[str]) -> str | None:
    """Like `find_credential`, for a document in which a credential may span two passages."""
    previous_end = ""
    for passage in passages:
        if credential := find_credential(previous_end + passage):
            return credential
        previous_end = passage[-MAX_CREDENTIAL_CHARACTERS:]
    return None


def describe_credential(credential: str) -> str:
    """Returns the reason for skipping data in which `find_credential` has found `credential`."""
    return f"contains {credential}, which is never trained on"


def _has_api_token(text: str) -> bool:
    words = text.encode("ascii", errors="replace").translate(_WORD_BYTES)
    if (first := words.find(_LONG_WORD)) < 0:
        return False
    start, end = max(0, first - _MARGIN), words.rfind(_LONG_WORD) + _MARGIN
    return any(
        _is_token(match) for pattern in _API_TOKENS for match in pattern.finditer(text, start, end)
    )


def _is_token(match: re.Match[str]) -> bool:
    """Returns False for a part of a longer word, and for the placeholders in manuals."""
    before = match.string[max(0, match.start() - 3) : match.start()]
    is_placeholder = len(set(match[1])) < MIN_TOKEN_SYMBOLS or "EXAMPLE" in match[1].upper()
    return _ESCAPE_OR_SEPARATOR.search(before) is not None and not is_placeholder


def _has_invite(text: str) -> bool:
    if _INVITE_START.search(text):
        return True
    if (
        PREFIX[-2:] not in text
    ):  # Parsing is slow, and finds only invites that an email has wrapped.
        return False
    try:
        return bool(parse_invites(text))
    except InviteError:
        return False
