"""Frames between peers and the service round-trip, and carry only entries that it has signed."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.auth.keys import Keypair
from decentra.averaging.frames import (
    pack_frames,
    parse_peer_frame,
    parse_service_frame,
    sign_entry,
    verify_entry,
)
from decentra.errors import IntegrityError
from decentra.ids import FragmentId, RunId
from decentra.protocol import log
from decentra.protocol.messages import (
    Counters,
    Goodbye,
    Heartbeat,
    Plan,
    ReducerComplaint,
    SwarmView,
    UpdateReport,
    WitnessReport,
)
from tests.digests import fake_digest

RUN = RunId("e" * 64)
OTHER_RUN = RunId("f" * 64)
FRAGMENT = FragmentId("dense/0")
SERVICE_KEY = Keypair.from_seed(b"\x02" * 32)
ALICE = Keypair.from_seed(b"\x03" * 32)
MALLORY = Keypair.from_seed(b"\x04" * 32)
BLANK_SIGNATURE = bytes(log.SIGNATURE_BYTES)


def chained_entries(num_entries: int) -> list[bytes]:
    chain = log.HashChain()
    return [chain.append(log.Stopping(f"because {index}")) for index in range(num_entries)]


def test_the_messages_of_a_peer_round_trip() -> None:
    messages = [
        UpdateReport(FRAGMENT, error="no room"),
        WitnessReport(FRAGMENT, fake_digest("s"), fake_digest("u"), fake_digest("w")),
        ReducerComplaint(MALLORY.peer_id, "too slow"),
        Heartbeat(7, Counters(loss=2.5)),
        Goodbye("Ctrl-C"),
    ]
    (frame,) = pack_frames(messages)
    assert parse_peer_frame(frame, ALICE.peer_id) == messages


def test_the_last_signature_covers_all_entries_of_a_frame() -> None:
    """Each entry has the hash of the one before it; see `log.HashChain`."""
    first, second, last = chained_entries(3)
    signed = (BLANK_SIGNATURE + first, BLANK_SIGNATURE + second, sign_entry(SERVICE_KEY, RUN, last))
    messages = [
        log.Head(7, fake_digest("d"), ()),
        log.SignedEntries(signed),
        SwarmView(),
        Plan("7"),
    ]
    (frame,) = pack_frames(messages)
    assert parse_service_frame(frame, RUN, SERVICE_KEY.public) == messages
    for run, public_key in ((RUN, MALLORY.public), (OTHER_RUN, SERVICE_KEY.public)):
        with pytest.raises(IntegrityError, match="not signed by the run's averaging service"):
            parse_service_frame(frame, run, public_key)


def test_only_an_unchanged_signed_entry_verifies() -> None:
    (entry,) = chained_entries(1)
    signed = sign_entry(SERVICE_KEY, RUN, entry)
    assert verify_entry(SERVICE_KEY.public, RUN, signed) == entry
    for forgery in (BLANK_SIGNATURE + entry, signed + b" ", b""):
        with pytest.raises(IntegrityError, match=r"signed by|no signature"):
            verify_entry(SERVICE_KEY.public, RUN, forgery)


@given(st.binary(max_size=300))
@settings(max_examples=200)
def test_arbitrary_bytes_raise_only_integrity_errors(data: bytes) -> None:
    with suppress(IntegrityError):
        parse_peer_frame(data, ALICE.peer_id)
    with suppress(IntegrityError):
        parse_service_frame(data, RUN, SERVICE_KEY.public)


def test_many_entries_are_split_over_several_frames() -> None:
    signed = tuple(sign_entry(SERVICE_KEY, RUN, entry) for entry in chained_entries(40))
    sent = list(pack_frames([log.SignedEntries(signed), Plan("7")], max_bytes=3 * len(signed[-1])))
    assert len(sent) > 10

    messages = []
    for frame in sent:
        messages += parse_service_frame(frame, RUN, SERVICE_KEY.public)
    assert messages.pop() == Plan("7")
    received: list[bytes] = []
    for message in messages:
        received += message.entries
    assert tuple(received) == signed
