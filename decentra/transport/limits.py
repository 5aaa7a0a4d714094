"""How large anything on the wire may be, and which protocol version this code speaks."""

from __future__ import annotations

PROTOCOL_VERSION = 30

MAX_MESSAGE_BYTES = 4 << 20
MAX_METADATA_BYTES = 8 << 10
# a peer's message after the hello; a report of a fragment with many senders
MAX_FRAME_BYTES = 256 << 10
MAX_WHY_CHARS = 1000
MAX_ARGUMENT_CHARS = 16 << 10  # an order; the one to go on in another run is the longest
MAX_LINES = 100_000  # in one call

# Statements that prove presence (hello, join, command) live this long: enough for a slow link,
# short enough to remember.
FRESH_S = 120.0
MAX_FRESH_S = 900.0


def other_version(theirs: int, owner: str) -> str:
    """For people: how the other side's protocol differs, and the command that helps."""
    if theirs > PROTOCOL_VERSION:
        return f"a newer decentra (protocol {theirs}, this one speaks {PROTOCOL_VERSION}): run 'pip install' with the organiser's decentra-*.whl"
    return f"an older decentra (protocol {theirs}, this one speaks {PROTOCOL_VERSION}): {owner} has to run 'pip install' with a newer decentra-*.whl"
