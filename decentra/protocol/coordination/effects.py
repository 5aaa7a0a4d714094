"""The effects that the coordinator returns and the averaging service carries out."""

from __future__ import annotations

from dataclasses import dataclass

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.messages import Rejected
from decentra.protocol.shards import ShardGrant


@dataclass(frozen=True, slots=True)
class Write:
    """Append an entry to the log, before any peer learns of it."""

    entry: log.Entry


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message to one peer."""

    peer: PeerId
    message: Rejected | ShardGrant


Effect = Write | Send
