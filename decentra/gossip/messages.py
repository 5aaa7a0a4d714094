"""The messages on a stream between two peers, beside those of `protocol.requests`. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from decentra.protocol import serialization
from decentra.protocol.bounds import Count, Signed, Text
from decentra.protocol.requests import GetBlob, GetLog, GetSwarm, PutDeltas


@dataclass(frozen=True, slots=True)
class Introduction:
    """Carries the caller's credentials. It is the first frame of every stream."""

    TAG: ClassVar[str] = "introduction"

    credentials: Signed


@dataclass(frozen=True, slots=True)
class Chunk:
    """A part of an answer. Its bytes follow."""

    TAG: ClassVar[str] = "chunk"

    num_bytes: Count


@dataclass(frozen=True, slots=True)
class Reply:
    """Ends an answer.

    Attributes:
        refusal: Why the request was refused, if it was.
        is_last: The callee closes the stream, so the caller may not reuse it.
    """

    TAG: ClassVar[str] = "reply"

    refusal: Text = ""
    is_last: bool = False


INTRODUCTIONS = serialization.classes_by_tag(Introduction)
REQUESTS = serialization.classes_by_tag(GetBlob, GetLog, GetSwarm, PutDeltas)
ANSWERS = serialization.classes_by_tag(Chunk, Reply)
