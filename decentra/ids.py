"""Identifiers as distinct types, so that a peer id is never passed where a digest is meant."""

from __future__ import annotations

import zlib
from collections.abc import Collection
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, BinaryIO, NewType

import base58
from blake3 import blake3
from pydantic import StringConstraints

Buffer = bytes | bytearray | memoryview

MAX_NAME_CHARS = 64
MAX_NAME_BYTES = 200  # so a name is safe as a file name
SHORT_CHARS = 8  # the length of an abbreviated id
HASHED_BLOCK_BYTES = 1 << 20

# These bounds are checked wherever a message, a manifest or a state file is parsed.
# Digests name files and folders, so they must never be paths. An empty one stands for none.
_Hex = Annotated[str, StringConstraints(max_length=64, pattern="^([0-9a-f]{64})?$")]

_MODULE = r"[a-z]{1,16}(\.[0-9]{1,4}){0,2}"
_Module = Annotated[str, StringConstraints(max_length=64, pattern=f"^{_MODULE}$")]
_Fragment = Annotated[str, StringConstraints(max_length=64, pattern=f"^({_MODULE}/[0-9]+)?$")]
_Word = Annotated[str, StringConstraints(max_length=64, pattern="^[0-9A-Za-z_-]*$")]

Digest = NewType("Digest", _Hex)  # BLAKE3, in hex
RunId = NewType("RunId", _Hex)  # the digest of the manifest
PeerId = NewType("PeerId", _Word)  # a libp2p peer id in base58, which encodes an Ed25519 key
ModuleId = NewType("ModuleId", _Module)  # "dense", "router", "expert.3", or "expert.8.15"
FragmentId = NewType("FragmentId", _Fragment)  # "<module>/<index>", for example "expert.3/0"

DENSE = ModuleId("dense")
ROUTER = ModuleId("router")
EXPERTS = ModuleId("experts")  # marks a tensor that has one row for each expert
STATISTICS = ModuleId("statistics")  # the running means and variances of norms
BUFFERS = ModuleId("buffers")  # all other float buffers, most of which are constant
BUFFER_MODULES = (STATISTICS, BUFFERS)  # no optimizer trains them

MAX_EXPERTS = 4096
# A libp2p peer id is the identity multihash of the protobuf PublicKey{type: Ed25519, data}.
PEER_ID_PREFIX = bytes([0x00, 0x24, 0x08, 0x01, 0x12, 0x20])
_PEER_ID_BYTES = len(PEER_ID_PREFIX) + 32
_PEER_ID_TEXT_PREFIX = "12D3Koo"
_EXPERT_PREFIX = "expert."


@dataclass(frozen=True, slots=True)
class Party:
    """An admitted caller, as budgets and revocations see it.

    Attributes:
        peer: Its id. Empty for a reader that has shown only an invite.
        invite: The id of its invite. Empty if it came without one.
        is_observer: It only reads.
        lender: The peer whose credentials it has borrowed, if any.
        has_budget: It has a budget of its own, which depends on whom it calls.
    """

    peer: PeerId
    invite: str = ""
    is_observer: bool = False
    lender: str = ""
    has_budget: bool = False

    @property
    def holder(self) -> str:
        """The name of its budget. Keys cost nothing, so not each key has its own."""
        if self.has_budget:
            return self.peer
        return f"observers of {self.invite}" if self.peer else f"newcomers of {self.invite}"

    def is_revoked(self, revoked: Collection[str]) -> bool:
        """Returns whether these ids of peers and invites end its admission."""
        return any(name in revoked for name in (self.peer, self.invite, self.lender) if name)


def digest_of(data: Buffer) -> Digest:
    """Returns the BLAKE3 digest of some bytes.

    All weights are hashed in every round, and BLAKE3 is three to five times as fast as SHA-256.
    """
    return Digest(blake3(data).hexdigest())


def digest_of_file(file: BinaryIO) -> Digest:
    """Returns `digest_of` the rest of a file, without holding it in memory."""
    hasher = blake3()
    while block := file.read(HASHED_BLOCK_BYTES):
        hasher.update(block)
    return Digest(hasher.hexdigest())


def is_digest(text: str) -> bool:
    """Returns whether a text consists of 64 lower-case hex characters."""
    return len(text) == 64 and all(char in "0123456789abcdef" for char in text)


def is_peer_id(text: str) -> bool:
    """Returns whether a text is the peer id of an Ed25519 key."""
    try:
        raw = base58.b58decode(text[:128])
    except ValueError:
        return False
    return len(raw) == _PEER_ID_BYTES and raw.startswith(PEER_ID_PREFIX)


def short(name: str) -> str:
    """Abbreviates a digest to its start, and a peer id to its end: all peer ids start alike."""
    if name.startswith(_PEER_ID_TEXT_PREFIX):
        return name[-SHORT_CHARS:]
    return name[:SHORT_CHARS]


def module_of_fragment(fragment: FragmentId) -> ModuleId:
    """Returns the module that a fragment belongs to."""
    return ModuleId(fragment.rsplit("/", 1)[0])


def expert_module(first: int, last: int | None = None) -> ModuleId:
    """Returns the module of one expert, or of the experts `first` to `last` inclusive."""
    if last is None or last == first:
        return ModuleId(f"{_EXPERT_PREFIX}{first}")
    return ModuleId(f"{_EXPERT_PREFIX}{first}.{last}")


@lru_cache(maxsize=1 << 14)
def experts_of(module: ModuleId) -> tuple[int, ...]:
    """Returns the experts in a module. The dense module and the router have none."""
    if not module.startswith(_EXPERT_PREFIX):
        return ()
    first, _, last = module.removeprefix(_EXPERT_PREFIX).partition(".")
    experts = range(int(first), int(last or first) + 1)
    return tuple(experts[:MAX_EXPERTS])  # the name may come from a dishonest host


def is_trained(module: ModuleId, experts: Collection[int]) -> bool:
    """Returns whether a peer with these experts trains a module."""
    return all(expert in experts for expert in experts_of(module))


def consecutive_runs(experts: Collection[int]) -> list[tuple[int, ...]]:
    """Returns the distinct experts in order, split wherever a number is missing."""
    runs: list[list[int]] = []
    for expert in sorted(set(experts)):
        if runs and runs[-1][-1] == expert - 1:
            runs[-1].append(expert)
        else:
            runs.append([expert])
    return [tuple(run) for run in runs]


def format_experts(experts: Collection[int]) -> str:
    """Formats experts as ranges, such as "0-7,12"."""
    ranges = []
    for run in consecutive_runs(experts):
        if len(run) == 1:
            ranges.append(str(run[0]))
        else:
            ranges.append(f"{run[0]}-{run[-1]}")
    return ",".join(ranges)


def name_experts(experts: Collection[int]) -> str:
    """Formats experts for a sentence, such as "expert 3" or "experts 0-7"."""
    noun = "expert" if len(experts) == 1 else "experts"
    return f"{noun} {format_experts(experts)}"


def peer_seed(run_seed: int, name: str) -> int:
    """Returns the seed for the order of a peer's rows."""
    return zlib.crc32(f"{run_seed} {name}".encode())
