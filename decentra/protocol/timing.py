"""The protocol's time constants, in seconds. All follow from the first three.

None of them depends on how fast a training step is. Those that depend on the size of a run's
deltas are in its manifest, see `config.sections.RoundSpec`.
"""

RETRY_S = 1.0  # the pause after something failed, and the resolution of all deadlines
CALL_S = 10 * RETRY_S  # a small request and its answer, on a saturated home link
EXPIRY_S = 60 * CALL_S  # what was learnt about a peer is forgotten after this

# ---------------------------------------------------------------- streams

IDLE_S = 2 * CALL_S  # the longest silence inside a transfer
DIAL_S = CALL_S / 2
FLUSH_S = 2 * RETRY_S  # for the last messages on a stream
RECONNECT_S = 3 * RETRY_S  # what is left of a peer's lease when its stream ends
MAX_RECONNECT_PAUSE_S = 8 * RETRY_S

# ---------------------------------------------------------------- the service

TICK_S = RETRY_S / 4
# A host waits this long for its peers before it begins a term, so each has tried once to connect.
TERM_WAIT_S = MAX_RECONNECT_PAUSE_S + DIAL_S + 2 * RETRY_S
# For a call that writes the log. It is longer than that wait.
WRITE_S = TERM_WAIT_S + CALL_S

# ---------------------------------------------------------------- between peers

GOSSIP_S = CALL_S  # between two comparisons of the log with a neighbour
NEIGHBOUR_S = 12 * GOSSIP_S  # between two changes of neighbours
VISIT_S = EXPIRY_S / 2  # for one comparison, which may bring a large snapshot
FIRST_BACKOFF_S = 3 * CALL_S  # a peer that has failed is avoided this long, and then twice as long
SAVE_S = CALL_S / 2  # between two writes of a peer's state
LINGER_S = RETRY_S / 20  # fragments wait for each other while small deltas arrive this closely

# A source may take as long as if it shared an uplink of 10 Mbit/s among fifty downloads.
MIN_BYTES_PER_S = 25e3


def transfer_s(num_bytes: int) -> float:
    """Returns how long a source may take to send these bytes, or to begin a blob of this size."""
    return IDLE_S + num_bytes / MIN_BYTES_PER_S
