"""The protocol's timeouts and intervals, in seconds. All of them derive from the first three.

None of them depends on the duration of a training step. Timeouts that depend on the size of a run's
deltas are configured per run (see `config.rules`).

Each peer keeps a gRPC stream open to the service, the coordinator on the host. The service writes
the run log, a record of updates and membership changes. Peers also exchange this log by gossip with
a few other peers, their *neighbours*.
"""

RETRY_S = 1.0  # the delay before a retry, and the resolution of all deadlines
CALL_S = 10 * RETRY_S  # timeout for a small request and its response on a saturated home link
EXPIRY_S = 60 * CALL_S  # information about a peer expires after this time

# ---------------------------------------------------------------- Streams

IDLE_S = 2 * CALL_S  # inactivity timeout during a transfer
DIAL_S = CALL_S / 2  # timeout for establishing a connection
FLUSH_S = 2 * RETRY_S  # timeout for sending the last messages on a stream
RECONNECT_S = 3 * RETRY_S  # a disconnected peer is marked absent after this time
MAX_RECONNECT_PAUSE_S = 8 * RETRY_S  # maximum backoff between reconnection attempts

# ---------------------------------------------------------------- Service

TICK_S = RETRY_S / 4  # interval between the service's checks for expired timeouts
# A restarted host waits this long before it writes to the log. Every peer then has time to
# reconnect and supply any log entries that the host has lost.
TERM_WAIT_S = MAX_RECONNECT_PAUSE_S + DIAL_S + 2 * RETRY_S
# Timeout for a call that writes to the log. Such a call may have to wait out `TERM_WAIT_S`.
WRITE_S = TERM_WAIT_S + CALL_S

# ---------------------------------------------------------------- Peer-to-peer communication

GOSSIP_S = CALL_S  # interval between log comparisons with a neighbour
NEIGHBOUR_S = 12 * GOSSIP_S  # interval between changes of neighbours
GOSSIP_POLL_S = EXPIRY_S / 2  # timeout for one log comparison, which may transfer a large snapshot
FIRST_BACKOFF_S = 3 * CALL_S  # initial backoff for a failed peer; doubles with each failure
SAVE_S = CALL_S / 2  # interval between writes of a peer's state
LINGER_S = RETRY_S / 20  # a small update waits this long to share a log entry

# The minimum speed of a download source: a 10 Mbit/s uplink shared among fifty downloads.
MIN_BYTES_PER_S = 25e3


def transfer_s(num_bytes: int) -> float:
    """Returns the timeout for a peer to send this many bytes, or to prepare a file of this size."""
    return IDLE_S + num_bytes / MIN_BYTES_PER_S
