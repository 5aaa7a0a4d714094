"""The side effects that the coordinator returns and the averaging service executes."""

from __future__ import annotations

from dataclasses import dataclass

from decentra.ids import PeerId
from decentra.protocol import log
from decentra.protocol.messages import Rejected
from decentra.protocol.shards import ShardGrant


@dataclass(frozen=True, slots=True)
class Write:
    """Instructs the service to append an entry to the log before sending it to any peer."""

    entry: log.Entry


@dataclass(frozen=True, slots=True)
class Send:
    """Instructs the service to send a message to one peer."""

    peer: PeerId
    message: Rejected | ShardGrant


Effect = Write | Send
