"""The protocol's time constants, in seconds. All of them are derived from the first three.

None of them depends on the duration of a training step. Timeouts that depend on the size of a run's
deltas are set in its manifest. See `config.sections.RoundSpec`.
"""

RETRY_S = 1.0  # the delay before a retry, and the resolution of all deadlines
CALL_S = 10 * RETRY_S  # timeout for a small request and its response on a saturated home link
EXPIRY_S = 60 * CALL_S  # information about a peer expires after this time

# ---------------------------------------------------------------- streams

IDLE_S = 2 * CALL_S  # inactivity timeout during a transfer
DIAL_S = CALL_S / 2
FLUSH_S = 2 * RETRY_S  # timeout for sending the last messages on a stream
RECONNECT_S = 3 * RETRY_S  # a peer's lease is cut to this duration when its stream ends
MAX_RECONNECT_PAUSE_S = 8 * RETRY_S

# ---------------------------------------------------------------- the service

TICK_S = RETRY_S / 4
# A host waits this long before it begins a term, so that every peer has tried to connect once.
TERM_WAIT_S = MAX_RECONNECT_PAUSE_S + DIAL_S + 2 * RETRY_S
# Timeout for a call that writes to the log. It must be longer than `TERM_WAIT_S`.
WRITE_S = TERM_WAIT_S + CALL_S

# ---------------------------------------------------------------- between peers

GOSSIP_S = CALL_S  # interval between log comparisons with a neighbour
NEIGHBOUR_S = 12 * GOSSIP_S  # interval between changes of neighbours
VISIT_S = EXPIRY_S / 2  # timeout for one log comparison, which may transfer a large snapshot
FIRST_BACKOFF_S = 3 * CALL_S  # initial backoff for a failed peer; doubles with each failure
SAVE_S = CALL_S / 2  # interval between writes of a peer's state
LINGER_S = RETRY_S / 20  # small deltas that arrive within this interval are batched

# The minimum speed of a download source: a 10 Mbit/s uplink shared among fifty downloads.
MIN_BYTES_PER_S = 25e3


def transfer_s(num_bytes: int) -> float:
    """Returns the timeout for a source to send this many bytes, or to start a blob of this size."""
    return IDLE_S + num_bytes / MIN_BYTES_PER_S
