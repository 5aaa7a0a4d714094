"""The table of attacks by the holder of an invite, and what they send. No I/O.

The table follows from the protocol: every role makes every kind of request in every manner. A new
method is called with an empty request, and a new message is filled from its schema. `Contents` has
what costs the host more than that. `flooder.py` carries an attack out.
"""

import itertools
import json
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from fnmatch import fnmatch
from functools import cache, cached_property
from typing import Any

import torch

from decentra.averaging import rpc
from decentra.averaging.frames import PEER_MESSAGES_BY_TAG, UPLOADS_BY_TAG
from decentra.deltas.compression.packet import encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.gossip.messages import REQUESTS
from decentra.ids import RunId
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import serialization
from decentra.protocol.auth.credentials import Command, Join, sign_statement
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.bounds import MAX_ADDRESS_CHARS, MAX_ADDRESSES
from decentra.protocol.messages import (
    DataSize,
    DeltaId,
    Heartbeat,
    Hello,
    LogPosition,
    Role,
    UpdateReport,
)
from decentra.protocol.requests import (
    CHUNK_BYTES,
    DeltaHeader,
    GetBlob,
    GetLog,
    PutDeltas,
    PutLog,
    PutUpdates,
)
from decentra.protocol.run_state import RunState
from decentra.runtime.transport import limits
from decentra.runtime.transport.protobuf import dump

READER = "reader"  # shows only the token of its invite
ROLES = (*map(str, Role), READER)
MEMBER_ROLES = (Role.TRAINER, Role.STORAGE)
PROCESS = "hostile"
NOT_ASCII = "\xe9"  # the service cleans a message that has it, character by character
NUM_ITEMS = 16  # of each list in a message that is filled from its schema


class Manner(StrEnum):
    FLOOD = "flood"  # many requests at once, and the next one after each answer
    TRICKLE = "trickle"  # all of a request but its end, and then single bytes
    UNREAD = "unread"  # whole requests, whose answers it does not read
    CANCEL = "cancel"  # each request is cancelled as soon as it is sent
    RECONNECT = "reconnect"  # each request has a connection of its own


# These concern a transport and not a request, so one attack makes all requests of a port in turn.
TRANSPORT_MANNERS = (Manner.CANCEL, Manner.RECONNECT)


@dataclass(frozen=True)
class Kind:
    """A kind of request.

    Attributes:
        method: A method of the service; empty for a request at the p2p port.
        message: The class of the upload, of the message on a peer's stream, or of the p2p request.
    """

    method: str
    message: type[Any] | None = None

    @property
    def name(self) -> str:
        port = self.method or "p2p"
        return port if self.message is None else f"{port}.{self.message.__name__}"

    @property
    def is_p2p(self) -> bool:
        return not self.method

    @property
    def is_stream_message(self) -> bool:
        return self.method == "Connect" and self.message is not None

    def exists_for(self, role: str) -> bool:
        """A request that the host refuses exists. A message without a stream does not."""
        if self.is_stream_message:
            return role in MEMBER_ROLES
        if role == READER:  # it has no credentials, so nothing that follows them is parsed
            return self.message is None
        return self != Kind("Upload")  # its tags stand for it


KINDS = (
    *map(Kind, rpc.METHOD_KINDS),
    *(Kind("Upload", cls) for cls in UPLOADS_BY_TAG.values()),
    *(Kind("Connect", cls) for cls in PEER_MESSAGES_BY_TAG.values()),
    *(Kind("", cls) for cls in REQUESTS.values()),
)


@dataclass(frozen=True)
class Attack:
    """A role makes requests of these kinds in one manner. `subject` names the kinds."""

    role: str
    subject: str
    manner: Manner
    kinds: tuple[Kind, ...]

    @property
    def name(self) -> str:
        """Such as "trainer/Connect.Goodbye/flood"."""
        return f"{self.role}/{self.subject}/{self.manner}"


def _attacks_by(role: str) -> Iterator[Attack]:
    kinds = [kind for kind in KINDS if kind.exists_for(role)]
    for kind, manner in itertools.product(kinds, Manner):
        if manner not in TRANSPORT_MANNERS:
            yield Attack(role, kind.name, manner, (kind,))
    calls = tuple(kind for kind in kinds if not kind.is_p2p and not kind.is_stream_message)
    p2p_requests = tuple(kind for kind in kinds if kind.is_p2p)
    for manner in TRANSPORT_MANNERS:
        yield Attack(role, "service", manner, calls)
        if p2p_requests:
            yield Attack(role, "p2p", manner, p2p_requests)


ATTACKS = {attack.name: attack for role in ROLES for attack in _attacks_by(role)}


def select(patterns: Sequence[str]) -> list[Attack]:
    """Returns the attacks whose names contain one of these shell patterns, in the table's order."""
    return [
        attack
        for name, attack in ATTACKS.items()
        if any(fnmatch(name, f"*{pattern}*") for pattern in patterns)
    ]


# ---------------------------------------------------------------- what is sent


@dataclass
class Contents:
    """Writes the requests of one hostile key. They are valid, and each differs from the last.

    Attributes:
        key: Signs them.
        role: One of `ROLES`.
        token: That of its invite.
        run_id: The run's id.
        state: The run when the attack began.
        fragment: The run's largest fragment.
        signed_entries: The beginning of the run's log.
        claims_weights: It says that it trains, so rounds wait for it.
        makes_keys: It joins with a new key each time.
    """

    key: Keypair
    role: str
    token: bytes
    run_id: RunId
    state: RunState
    fragment: Fragment
    signed_entries: Sequence[bytes] = ()
    claims_weights: bool = False
    makes_keys: bool = True
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def call(self, kind: Kind) -> list[bytes]:
        """Returns the serialised messages of one call of the service."""
        match kind.method:
            case "Join":
                return [self._join()]
            case "Command":
                return [
                    self._sign(self.key, Command("stop", NOT_ASCII * limits.MAX_ARGUMENT_CHARS))
                ]
            case "Connect":
                return [self.hello(), frame_of(self.message(Heartbeat))]
            case "GetBlob":
                return [frame_of(self.message(GetBlob))]
            case "Upload":
                request = self.message(kind.message or PutDeltas)
                return [frame_of(request), *_data_frames(tuple(self.packets_of(request)))]
            case "ReadLog":
                return [dump(pb.LogRequest(limit=limits.MAX_ENTRIES_PER_CALL))]
        return [b""]

    def hello(self) -> bytes:
        """Returns the first frame of a stream. It asks for other experts than the last one."""
        num_experts = self.state.rules.experts.num_experts
        first = next(self._numbers)
        hello = Hello(
            self.key.peer_id,
            PROCESS,
            self._admitted_role,
            "mallory",
            addresses=("~" * MAX_ADDRESS_CHARS,) * MAX_ADDRESSES,
            experts=tuple(sorted({first % num_experts, first // num_experts % num_experts})),
            has_weights=self.claims_weights,
        )
        return dump(pb.Frame(hello=self._sign(self.key, hello)))

    def full_frame(self, cls: type[Any]) -> bytes:
        """Returns a frame with as many messages of one class as the service accepts."""
        num_fitting = limits.MAX_FRAME_BYTES // (len(frame_of(self.message(cls))) + NUM_ITEMS)
        num_messages = min(num_fitting, limits.MAX_MESSAGES_PER_FRAME)
        return frame_of(*(self.message(cls) for _ in range(num_messages)))

    def message(self, cls: type[Any]) -> Any:
        """Returns a message or a request of this class."""
        number = next(self._numbers)
        fragment = self.fragment.id
        if cls is Heartbeat:
            heartbeat = filled(Heartbeat)
            return replace(
                heartbeat,
                position=self.state.number if self.claims_weights else 0,
                counters=replace(heartbeat.counters, held_out_loss=float(number)),
                is_done=number % 2 == 0,
                data_size=DataSize(num_rows=number, num_steps=1000),
            )
        if cls is GetBlob:
            return GetBlob(self.state.rules.weights.initial[fragment], fragment)
        if cls is GetLog:
            return GetLog(LogPosition())
        if cls is PutDeltas:
            delta_id = DeltaId(PROCESS, number, term_id=self.state.term.id)
            return PutDeltas((DeltaHeader(fragment, delta_id, (1,), len(self._packet)),))
        if cls is PutUpdates:
            report = replace(filled(UpdateReport), fragment=fragment, num_bytes=len(self._packet))
            return PutUpdates((report,))
        if cls is PutLog:
            return PutLog(tuple(map(len, self.signed_entries)))
        return filled(cls)

    def packets_of(self, request: Any) -> Sequence[bytes]:
        """Returns the packets that follow a request."""
        if isinstance(request, PutLog):
            return self.signed_entries
        return [self._packet] if isinstance(request, PutDeltas | PutUpdates) else []

    @cached_property
    def _packet(self) -> bytes:
        codec = self.state.rules.codecs.for_module(self.fragment.module)
        return encode_packet(self.fragment, 1e-3 * torch.randn(self.fragment.num_elements), codec)

    @property
    def _admitted_role(self) -> Role:
        return Role.OBSERVER if self.role == READER else Role(self.role)

    def _join(self) -> bytes:
        key = Keypair.generate() if self.makes_keys else self.key
        is_dry_run = self.role == READER
        return self._sign(
            key, Join(self._admitted_role, PROCESS, "mallory", self.token, is_dry_run)
        )

    def _sign(self, key: Keypair, statement: Any) -> bytes:
        return sign_statement(key, self.run_id, statement, time.time() + limits.STATEMENT_TTL_S)


def frame_of(*messages: Any) -> bytes:
    return dump(pb.Frame(messages=[serialization.pack(message) for message in messages]))


@cache
def _data_frames(packets: tuple[bytes, ...]) -> list[bytes]:
    return [
        dump(pb.Frame(data=packet[start : start + CHUNK_BYTES]))
        for packet in packets
        for start in range(0, len(packet), CHUNK_BYTES)
    ]


@cache
def filled[T](cls: type[T]) -> T:
    """Returns a valid message that has long texts and lists, and no field left out."""
    schema = serialization.json_schema(cls)
    fields = _fill(schema["prefixItems"][0], schema["$defs"])
    return serialization.from_bytes(cls, json.dumps(fields).encode())


def _fill(schema: dict[str, Any], definitions: dict[str, Any]) -> Any:
    if "$ref" in schema:
        return _fill(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    if "anyOf" in schema:
        return _fill(schema["anyOf"][0], definitions)
    if "enum" in schema:
        return schema["enum"][0]
    if "prefixItems" in schema:
        return [_fill(part, definitions) for part in schema["prefixItems"]]
    match schema["type"]:
        case "object":
            fields = schema.get("properties", {})
            return {name: _fill(part, definitions) for name, part in fields.items()}
        case "array":
            return [_fill(schema["items"], definitions)] * min(schema["maxItems"], NUM_ITEMS)
        case "string":
            texts = (
                NOT_ASCII * schema["maxLength"],
                "f" * min(schema["maxLength"], 64),
                "dense/0",
                "",
            )
            patterns = (schema.get("pattern", ".*"), "f*" if "format" in schema else ".*")
            return next(text for text in texts if all(re.fullmatch(p, text) for p in patterns))
        case "integer" | "number":
            return max(schema["minimum"], 1)
    return False
