"""Names of things as distinct types, so that a peer is never passed where a digest is meant."""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from typing import Annotated, NewType

import base58
from annotated_types import MaxLen
from blake3 import blake3

Buffer = bytes | bytearray | memoryview
_Id = Annotated[str, MaxLen(64)]  # checked wherever a message is parsed
RunId = NewType("RunId", _Id)  # digest of the genesis manifest
PeerId = NewType("PeerId", _Id)  # libp2p peer id in base58; it encodes the Ed25519 public key
# hex blake3 of a blob: three to five times as fast as sha256, and all weights are hashed in every
# round
Digest = NewType("Digest", _Id)
# "dense" | "router" | "expert.3" | "expert.8.15", which is experts 8 to 15
ModuleId = NewType("ModuleId", _Id)
FragmentId = NewType("FragmentId", _Id)  # "<module>/<index>", for example "expert.3/0"

DENSE = ModuleId("dense")
ROUTER = ModuleId("router")
EXPERTS = ModuleId("experts")  # of a tensor whose rows are the experts
# running means and variances, which are measured and not trained
STATISTICS = ModuleId("statistics")
# A libp2p peer id is the identity multihash of the protobuf PublicKey{type: Ed25519, data}.
PEER_ID_PREFIX = bytes([0x00, 0x24, 0x08, 0x01, 0x12, 0x20])
_MAX_EXPERTS = 4096  # as in the manifest


def digest_of(data: Buffer) -> Digest:
    return Digest(blake3(data).hexdigest())


def is_digest(text: str) -> bool:
    """True for 64 lower-case hex characters."""
    return len(text) == 64 and all(c in "0123456789abcdef" for c in text)


def is_peer_id(text: str) -> bool:
    """Whether this is the id of an Ed25519 key."""
    try:
        raw = base58.b58decode(text[:128])
    except ValueError:
        return False
    return len(raw) == 38 and raw.startswith(PEER_ID_PREFIX)


def expert_module(first: int, last: int | None = None) -> ModuleId:
    """One expert, or all from ``first`` to ``last``."""
    return ModuleId(f"expert.{first}" if last in (None, first) else f"expert.{first}.{last}")


@lru_cache(maxsize=1 << 14)
def experts_of(module: ModuleId) -> tuple[int, ...]:
    """The experts of a module; none for the dense module and the router."""
    if not module.startswith("expert."):
        return ()
    first, _, last = module[7:].partition(".")
    experts = range(int(first), int(last or first) + 1)
    return tuple(experts[:_MAX_EXPERTS])  # the name may be from a dishonest host


def is_trained(module: ModuleId, experts: Collection[int]) -> bool:
    """Whether a peer with these experts trains the module."""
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
    """Returns the experts for people, such as "0-7,12"."""
    return ",".join(
        str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in consecutive_runs(experts)
    )


def name_experts(experts: Collection[int]) -> str:
    """Returns the experts for a sentence, such as "expert 3" or "experts 0-7"."""
    noun = "expert" if len(experts) == 1 else "experts"
    return f"{noun} {format_experts(experts)}"


def module_of_fragment(fragment: FragmentId) -> ModuleId:
    return ModuleId(fragment.rsplit("/", 1)[0])


def short(name: str, num_chars: int = 8) -> str:
    """The part of a peer id or digest that people read: libp2p ids share their first 8 characters,
    so the tail is used.
    """
    return name[-num_chars:] if name.startswith("12D3Koo") else name[:num_chars]
