"""Size and lifetime limits for network messages.

The service is the coordinator (a gRPC server) on the host. A peer opens its stream to the service
with a hello message, and then sends frames, each containing a batch of messages.
"""

from __future__ import annotations

MAX_MESSAGE_BYTES = 4 << 20
# Messages from the service are larger, because they may contain a snapshot of the run's state.
MAX_SERVICE_MESSAGE_BYTES = 16 << 20
MAX_METADATA_BYTES = 8 << 10
# Limit for the frames that a peer sends after its hello message. The largest such frame reports
# an update with many deltas.
MAX_FRAME_BYTES = 256 << 10
MAX_MESSAGES_PER_FRAME = 64  # Applies to frames sent by a peer.
MAX_ARGUMENT_CHARS = 16 << 10  # Applies to the argument of an organiser's command.
MAX_ENTRIES_PER_CALL = 100_000  # Run log entries that a client may request in one call.

# Lifetime of a signed request (a hello, a join request or an organiser's command). It is long
# enough for a slow link and short enough to limit replay attacks.
FRESH_S = 120.0
MAX_FRESH_S = 900.0  # The longest remaining lifetime that a receiver accepts.
