"""Assigns unique peer names, and parses references to peers and invites in admin commands.

The host assigns a peer's name once, when the peer joins. No two names in a run look alike, and no
name looks like an ID. An argument such as the target of `decentra revoke` is therefore unambiguous,
regardless of which names peers choose.
"""

import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from itertools import chain, filterfalse

from decentra.errors import ConfigError
from decentra.ids import MAX_NAME_BYTES, MAX_NAME_CHARS, PeerId, compute_digest, is_peer_id, short

HOST_NAME = "host"
MAX_LISTED_PEERS = 8
MAX_SUFFIX_NUMBER = 9  # after "anna-9" the end of the peer's id is appended

_NOT_IN_FILE_NAMES = frozenset('/\\<>:"|?*')
_INVITE_ID = re.compile(r"[0-9a-f]{16}")
# Letters and combining marks that show nothing: Hangul fillers, joiners and variation selectors.
_INVISIBLE = dict.fromkeys(
    chain(
        (0x115F, 0x1160, 0x3164, 0xFFA0, 0x034F, 0x17B4, 0x17B5, 0x180B, 0x180C, 0x180D, 0x180F),
        range(0xFE00, 0xFE10),
        range(0xE0100, 0xE01F0),
    )
)
_ACCENTED_SCRIPTS = ("LATIN", "GREEK", "CYRILLIC", "ARMENIAN")
# For each ASCII letter, digits and Latin, Greek, Cyrillic or Armenian letters that look like it.
_LOOK_ALIKES = {
    "a": "\u0251\u0391\u03b1\u0410\u0430",
    "b": "\u0392\u0412\u042c",
    "c": "\u03f2\u0421\u0441\u1d04",
    "d": "\u0501",
    "e": "\u0395\u0415\u0435",
    "g": "\u0261\u0581",
    "h": "\u0397\u041d\u04bb\u0570",
    "j": "\u0237\u03f3\u0408\u0458",
    "k": "\u039a\u03ba\u041a\u043a",
    "l": "1Ii\u0131\u01c0\u0269\u0399\u03b9\u0406\u0456\u04c0\u04cf",
    "m": "\u039c\u041c",
    "n": "\u039d\u0578",
    "o": "0\u039f\u03bf\u041e\u043e\u0555\u0585\u1d0f",
    "p": "\u03a1\u03c1\u0420\u0440",
    "q": "\u051b",
    "s": "\u0405\u0455",
    "t": "\u03a4\u0422",
    "u": "\u03c5\u057d",
    "v": "\u03bd\u0475",
    "w": "\u051c\u051d",
    "x": "\u03a7\u0425\u0445",
    "y": "\u03a5\u03b3\u0423\u0443\u04ae",
    "z": "\u0396",
}
_TO_ASCII = {ord(char): letter for letter, chars in _LOOK_ALIKES.items() for char in chars}


@lru_cache(maxsize=1 << 14)
def skeleton(name: str) -> str:
    """Normalises a name by removing case, accents and punctuation, and mapping look-alike letters.

    A run treats two names with the same skeleton as equal, similar to Unicode TS 39. In scripts
    such as Devanagari and Thai, combining marks are vowels or tones, and are kept.
    """
    letters: list[str] = []
    for char in unicodedata.normalize("NFKD", name).translate(_INVISIBLE):
        if not _is_mark(char) or (letters and _needs_marks(letters[-1])):
            letters.append(char)
    return _join_words(
        "".join(letters).translate(_TO_ASCII).casefold().translate(_TO_ASCII)
    ).replace("rn", "m")


def unmarked_skeleton(name: str) -> str:
    """Returns the `skeleton` without any combining marks, as earlier releases stored it."""
    return "-".join(re.findall(r"[^\W_]+", "".join(filterfalse(_is_mark, skeleton(name)))))


def canonical(name: str) -> str:
    """Normalises only a name's case, encoding and punctuation. Equal results name one person."""
    return _join_words(unicodedata.normalize("NFKC", name).translate(_INVISIBLE).casefold())


def _is_mark(char: str) -> bool:
    return unicodedata.category(char).startswith("M")


def _needs_marks(char: str) -> bool:
    """Returns whether a combining mark after this character makes it another letter."""
    script = unicodedata.name(char, "").partition(" ")[0]
    return _is_mark(char) or (char.isalpha() and script not in _ACCENTED_SCRIPTS)


def _join_words(text: str) -> str:
    return "-".join(
        "".join(char if char.isalnum() or _is_mark(char) else " " for char in text).split()
    )


def clean(name: str, suffix: str = "") -> str:
    """Returns the name, with `suffix`, in a form that is safe in a terminal and as a file name."""
    normalised = unicodedata.normalize("NFC", name)
    sanitised = "".join(char if _is_safe(char) else "_" for char in normalised)
    sanitised = sanitised.lstrip(" .-")[: MAX_NAME_CHARS - len(suffix)]
    sanitised = sanitised.encode()[: MAX_NAME_BYTES - len(suffix)].decode(errors="ignore").rstrip()
    return (sanitised or "peer") + suffix


def _is_safe(char: str) -> bool:
    return char.isprintable() and char not in _NOT_IN_FILE_NAMES


def pseudonym(peer: PeerId) -> str:
    """Returns the name of a peer that was not given one. It reveals nothing about its machine."""
    return f"peer-{compute_digest(peer.encode())[:6]}"


def is_pseudonym(name: str) -> bool:
    """Returns whether a name has the form of a `pseudonym`."""
    return re.fullmatch(r"peer-[0-9a-f]{6}", name) is not None


def candidates(requested: str, peer: PeerId) -> Iterator[str]:
    """Yields possible names for a peer in order of preference: "anna", "anna-2", and so on."""
    numbers = [f"-{number}" for number in range(2, MAX_SUFFIX_NUMBER + 1)]
    for suffix in ["", *numbers, f"-{short(peer)}"]:
        name = clean(requested, suffix)
        if Subject.parse(name).kind is SubjectKind.NAME:
            yield name


class SubjectKind(StrEnum):
    """The ways in which an admin command can identify its target."""

    INVITE = "invite"
    ID = "id"
    NAME = "name"


@dataclass(frozen=True, slots=True)
class Subject:
    """The target of an admin command: an invite given by id, or a peer given by id or name."""

    kind: SubjectKind
    value: str

    def __str__(self) -> str:
        return f"{self.kind}:{self.value}"

    @staticmethod
    def parse(text: str) -> Subject:
        """Parses `invite:ID`, `id:PEER` or `name:NAME`.

        Text without a prefix is parsed as a peer id or an invite id if it has that format, and as a
        name otherwise.
        """
        prefix, _, value = text.partition(":")
        if value and prefix in list(SubjectKind):
            return Subject(SubjectKind(prefix), unicodedata.normalize("NFC", value))
        if is_invite_id(text):
            return Subject(SubjectKind.INVITE, text)
        if is_peer_id(text):
            return Subject(SubjectKind.ID, text)
        return Subject(SubjectKind.NAME, unicodedata.normalize("NFC", text))

    def find(self, names: Mapping[PeerId, str]) -> PeerId | None:
        """Finds the peer that this subject refers to. `id:` also accepts short ids (see `short`).

        Args:
            names: The peers to choose from, with their names.

        Returns:
            The matching peer, or None if no peer matches.

        Raises:
            ConfigError: The subject is an invite, or a short id matches several peers.
        """
        if self.kind is SubjectKind.INVITE:
            raise ConfigError(f"expected a peer's name or id, got an invite id: {self}")
        if self.kind is SubjectKind.ID:
            peers = [peer for peer in names if self.value in (peer, short(peer))]
        else:
            peers = [peer for peer, name in names.items() if name == self.value]
        if len(peers) > 1:
            choices = ", ".join(f"id:{peer}" for peer in peers[:8])
            raise ConfigError(f"{self} matches {len(peers)} peers; use one of {choices}")
        return peers[0] if peers else None


def is_invite_id(text: str) -> bool:
    """Returns whether the text has the form of the id that `decentra invite` prints."""
    return _INVITE_ID.fullmatch(text) is not None


def list_peers(peers: Iterable[PeerId]) -> str:
    """Returns the short ids of up to `MAX_LISTED_PEERS` peers. `status` displays them as names."""
    return ", ".join(sorted(map(short, peers))[:MAX_LISTED_PEERS])
