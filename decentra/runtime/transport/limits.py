"""The size limits of messages on the wire."""

from __future__ import annotations

MAX_MESSAGE_BYTES = 4 << 20
MAX_SERVICE_MESSAGE_BYTES = 16 << 20  # from the service; it may hold a snapshot
MAX_METADATA_BYTES = 8 << 10
# A peer's frame after its hello. The largest is the report of an update with many deltas.
MAX_FRAME_BYTES = 256 << 10
MAX_MESSAGES_PER_FRAME = 64  # in a frame that a peer sends
MAX_ARGUMENT_CHARS = 16 << 10  # of an organiser's command
MAX_ENTRIES_PER_CALL = 100_000

# The lifetime of statements that prove their signer's presence (hello, join, command). It allows
# for a slow link, and limits how long a copy can be replayed.
FRESH_S = 120.0
MAX_FRESH_S = 900.0
