"""Signed statements, frames and credentials: a table of forgeries, each refused with its own reason."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.auth import credentials as trust
from decentra.auth.credentials import Admission, Certificate, Token, TrustChain, seal, verify_signed
from decentra.auth.keys import Keypair
from decentra.averaging.frames import (
    frames,
    parse_peer_frame,
    parse_service_frame,
    sign_entry,
    verify_entry,
)
from decentra.config import Manifest
from decentra.errors import IntegrityError, Refused
from decentra.ids import Digest, FragmentId, RunId, digest_of
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log
from decentra.protocol.messages import (
    Counters,
    Goodbye,
    Heartbeat,
    Hello,
    Plan,
    ReducerComplaint,
    Role,
    SwarmView,
    UpdateReport,
    WitnessReport,
)
from decentra.transport.protobuf import dump

MANIFEST = Manifest(name="test")
RUN = MANIFEST.run_id()
OTHER_RUN = RunId("f" * 64)
RUN_KEY, SERVICE_KEY, ALICE, MALLORY = (Keypair.from_seed(bytes([i]) * 32) for i in range(1, 5))
NOW_S = 1_800_000_000.0
FRAGMENT = FragmentId("dense/0")

# ---------------------------------------------------------------- statements


@given(st.binary(max_size=200), st.sampled_from(["offer", "hello"]), st.integers(0, 1 << 40))
def test_what_is_signed_opens(body: bytes, kind: str, expiry_s: int) -> None:
    one = verify_signed(
        seal(ALICE, kind, RUN, body, not_after_s=expiry_s), kind, RUN, ALICE.peer_id
    )
    assert (one.body, one.signer, one.not_after_s) == (body, ALICE.public, expiry_s)


def statement(**changes: Any) -> bytes:
    real = pb.SignedStatement.FromString(seal(ALICE, "offer", RUN, b"body", not_after_s=NOW_S + 60))
    for name, value in changes.items():
        setattr(real, name, value)
    return dump(real)


FORGERIES: list[tuple[str, bytes, str]] = [
    ("no signature", statement(signature=b""), "the signature"),
    ("no signer", statement(signer=b""), "signed by"),
    ("zero signature", statement(signature=bytes(64)), "the signature"),
    ("zero key", statement(signer=bytes(32)), "signed by"),
    ("another body", statement(body=b"other"), "the signature"),
    ("a longer life", statement(not_after_s=int(NOW_S) + 6000), "the signature"),
    ("life without end", statement(not_after_s=0), "the signature"),
    ("negative expiry", statement(not_after_s=-1), "the signature"),
    ("wrong key", seal(MALLORY, "offer", RUN, b"body"), "signed by"),
    ("own key, other's name", statement(signer=MALLORY.public), "signed by"),
    ("other run", seal(ALICE, "offer", OTHER_RUN, b"body"), "another purpose"),
    ("other run, relabelled", statement(purpose=f"offer/{OTHER_RUN}"), "another purpose"),
    ("other purpose", seal(ALICE, "verdict", RUN, b"body"), "another purpose"),
    ("truncated", statement()[:-10], "none"),
    ("empty", b"", "another purpose"),
    ("too large", seal(ALICE, "offer", RUN, bytes(5 << 20)), "at most"),
]


@pytest.mark.parametrize(
    ("data", "says"), [row[1:] for row in FORGERIES], ids=[row[0] for row in FORGERIES]
)
def test_forgeries(data: bytes, says: str) -> None:
    with pytest.raises(Refused, match=says):
        verify_signed(data, "offer", RUN, ALICE.peer_id)


def test_a_relabelled_statement_with_intact_protobuf_is_a_forgery() -> None:
    real = pb.SignedStatement.FromString(seal(ALICE, "verdict", RUN, b"body"))
    real.purpose = f"offer/{RUN}"
    with pytest.raises(Refused, match="the signature"):
        verify_signed(dump(real), "offer", RUN, None)


@given(st.data())
@settings(max_examples=300)
def test_one_changed_byte_never_opens_as_something_else(data: st.DataObject) -> None:
    real = seal(ALICE, "offer", RUN, b"body", not_after_s=NOW_S)
    index = data.draw(st.integers(0, len(real) - 1))
    damaged = bytearray(real)
    damaged[index] ^= data.draw(st.integers(1, 255))
    try:
        one = verify_signed(bytes(damaged), "offer", RUN, ALICE.public)
    except Refused:
        return
    # a changed tag may turn a field into an unknown one, no more
    assert (one.body, one.not_after_s) == (b"body", int(NOW_S))


# ---------------------------------------------------------------- frames

HELLO = Hello(ALICE.peer_id, "p", Role.TRAINER, "alice", position=3, line="ab")


def log_lines(num: int) -> tuple[bytes, ...]:
    chain = log.HashChain()
    return tuple(chain.append(log.Stopping(f"because {n}")) for n in range(num))


def test_a_hello_is_signed_for_these_minutes() -> None:
    signed = trust.sign_statement(ALICE, RUN, HELLO, NOW_S + 60)
    assert CHAIN.open(Hello, signed, ALICE.peer_id, NOW_S) == (HELLO, ALICE.peer_id)
    for peer, now_s in (
        (MALLORY.peer_id, NOW_S),
        (ALICE.peer_id, NOW_S + 120),
        (ALICE.peer_id, NOW_S - 3e7),
    ):
        with pytest.raises(Refused):
            CHAIN.open(Hello, signed, peer, now_s)


def test_peer_frames() -> None:
    check, stuck = (
        WitnessReport(FRAGMENT, Digest("s"), Digest("u"), Digest("w")),
        ReducerComplaint(MALLORY.peer_id, "too slow"),
    )
    messages = [
        UpdateReport(FRAGMENT, reason="no room"),
        check,
        stuck,
        Heartbeat(7, Counters(loss=2.5)),
        Goodbye("Ctrl-C"),
    ]
    assert parse_peer_frame(next(frames(messages)), ALICE.peer_id) == messages


def test_the_last_signature_counts_for_all_lines_of_a_frame() -> None:
    """Each line names the hash of the one before it, see ``log.HashChain``."""
    *others, last = log_lines(3)
    lines = log.SignedEntries(
        (
            *(bytes(log.SIGNATURE_BYTES) + line for line in others),
            sign_entry(SERVICE_KEY, RUN, last),
        )
    )
    head = log.Head(7, Digest("d"), ())
    (frame,) = frames([head, lines, SwarmView(), Plan("7")])
    assert parse_service_frame(frame, RUN, SERVICE_KEY.public) == [
        head,
        lines,
        SwarmView(),
        Plan("7"),
    ]
    for run, public in ((RUN, MALLORY.public), (OTHER_RUN, SERVICE_KEY.public)):
        with pytest.raises(IntegrityError, match="not signed by the run's averaging service"):
            parse_service_frame(frame, run, public)
    assert verify_entry(SERVICE_KEY.public, RUN, lines.lines[-1]) == last
    for forged in (lines.lines[0], lines.lines[-1] + b" ", b""):
        with pytest.raises(IntegrityError, match=r"signed by|no signature"):
            verify_entry(SERVICE_KEY.public, RUN, forged)


@given(st.binary(max_size=300))
@settings(max_examples=200)
def test_foreign_frames_are_rejected(data: bytes) -> None:
    for parsed in (
        lambda: parse_peer_frame(data, ALICE.peer_id),
        lambda: parse_service_frame(data, RUN, SERVICE_KEY.public),
    ):
        try:
            parsed()
        except IntegrityError:
            continue


# ---------------------------------------------------------------- credentials

CHAIN = TrustChain(RUN, RUN_KEY.public)
EXPIRY_S = int(NOW_S) + 3600
CERTIFICATE = Certificate(SERVICE_KEY.public, bytes(32))
ADMISSION = Admission(ALICE.peer_id, Role.TRAINER)


def credentials(
    *,
    run_key: Keypair = RUN_KEY,
    service_key: Keypair = SERVICE_KEY,
    run: RunId = RUN,
    certificate: Certificate = CERTIFICATE,
    admission: Admission = ADMISSION,
    admitted_to: RunId = RUN,
) -> bytes:
    return trust.pack_credentials(
        trust.sign_statement(run_key, run, certificate),
        trust.sign_statement(service_key, admitted_to, admission),
    )


def test_the_chain_accepts_what_it_should() -> None:
    assert CHAIN.check_certificate(trust.sign_statement(RUN_KEY, RUN, CERTIFICATE)) == CERTIFICATE
    assert CHAIN.check_credentials(credentials(), ALICE.peer_id) == ADMISSION
    assert CHAIN.check_credentials(credentials()) == ADMISSION
    # of a version whose credentials expired: it holds on
    old = replace(CERTIFICATE, expires_at_s=9)
    assert CHAIN.check_credentials(credentials(certificate=old)) == ADMISSION
    assert CHAIN.check_manifest(trust.sign_manifest(RUN_KEY, MANIFEST)) == MANIFEST
    assert opened(order(RUN_KEY, 60)).argument == "enough"


@pytest.mark.parametrize("role", [None, *Role])
def test_tokens(role: Role | None) -> None:
    token = Token(5, EXPIRY_S, role)
    signed = trust.sign_token(RUN_KEY, RUN, token)
    assert len(signed) < 110
    assert CHAIN.check_token(signed, NOW_S) == token
    for_ever = Token(5, 0, role)
    assert CHAIN.check_token(trust.sign_token(RUN_KEY, RUN, for_ever), NOW_S) == for_ever


def test_credentials_fit_into_metadata() -> None:
    assert len(credentials()) < 1000


def order(key: Keypair, in_s: float) -> bytes:
    return trust.sign_statement(key, RUN, trust.Command("stop", "enough"), NOW_S + in_s)


def opened(signed: bytes) -> trust.Command:
    return CHAIN.open(trust.Command, signed, RUN_KEY.public, NOW_S)[0]


def revoked(name: str) -> TrustChain:
    chain = TrustChain(RUN, RUN_KEY.public)
    chain.revoked.add(name)
    return chain


BAD_CREDENTIALS: list[tuple[str, Callable[[], object], str]] = [
    ("none", lambda: CHAIN.check_credentials(b"", ALICE.peer_id), "join the run first"),
    (
        "rubbish",
        lambda: CHAIN.check_credentials(b"\xff" * 9, ALICE.peer_id),
        "expected a Credentials",
    ),
    ("huge", lambda: CHAIN.check_credentials(bytes(9000), ALICE.peer_id), "at most 4096"),
    (
        "another peer shows them",
        lambda: CHAIN.check_credentials(credentials(), MALLORY.peer_id),
        "belong to",
    ),
    (
        "not the run key",
        lambda: CHAIN.check_credentials(credentials(run_key=MALLORY), ALICE.peer_id),
        "signed by",
    ),
    (
        "not the service key",
        lambda: CHAIN.check_credentials(credentials(service_key=MALLORY), ALICE.peer_id),
        "signed by",
    ),
    (
        "certificate of another run",
        lambda: CHAIN.check_credentials(credentials(run=OTHER_RUN), ALICE.peer_id),
        "certificate/ffff",
    ),
    (
        "admission to another run",
        lambda: CHAIN.check_credentials(credentials(admitted_to=OTHER_RUN), ALICE.peer_id),
        "admission/ffff",
    ),
    (
        "revoked peer",
        lambda: revoked(ALICE.peer_id).check_credentials(credentials(), ALICE.peer_id),
        "revoked",
    ),
    (
        "manifest of another run",
        lambda: CHAIN.check_manifest(seal(RUN_KEY, "manifest", RUN, b"{}")),
        "with digest",
    ),
    (
        "manifest by somebody",
        lambda: CHAIN.check_manifest(trust.sign_manifest(MALLORY, MANIFEST)),
        "signed by",
    ),
    ("command by somebody", lambda: opened(order(MALLORY, 9)), "signed by"),
    ("command expired", lambda: opened(order(RUN_KEY, -9)), "expired"),
    ("command for ever", lambda: opened(order(RUN_KEY, -NOW_S)), "has to expire"),
    ("command for a year", lambda: opened(order(RUN_KEY, 3e7)), "has to expire"),
    (
        "a token used as a command",
        lambda: opened(trust.sign_token(RUN_KEY, RUN, Token(1, EXPIRY_S))),
        "command",
    ),
]


@pytest.mark.parametrize(
    ("check", "says"), [row[1:] for row in BAD_CREDENTIALS], ids=[row[0] for row in BAD_CREDENTIALS]
)
def test_bad_credentials_are_refused_with_the_reason(
    check: Callable[[], object], says: str
) -> None:
    with pytest.raises(Refused, match=says):
        check()


def test_bad_tokens_are_refused_with_the_reason() -> None:
    token = Token(3, EXPIRY_S)
    signed = trust.sign_token(RUN_KEY, RUN, token)
    table = [
        (CHAIN, b"", "forged"),
        (CHAIN, signed[:-1], "forged"),
        (CHAIN, trust.sign_token(MALLORY, RUN, token), "forged"),
        (CHAIN, trust.sign_token(RUN_KEY, OTHER_RUN, token), "forged"),
        (CHAIN, signed[:64] + msgpack.packb((token.id, 999, token.expires_at_s, None)), "forged"),
        (
            CHAIN,
            trust.sign_token(RUN_KEY, RUN, replace(token, expires_at_s=int(NOW_S) - 1)),
            "expired",
        ),
        (revoked(token.id), signed, "revoked this invite"),
    ]
    for chain, data, says in table:
        with pytest.raises(Refused, match=says):
            chain.check_token(data, NOW_S)


def test_the_run_is_its_manifest() -> None:
    assert digest_of(MANIFEST.canonical_bytes()) == RUN


def test_long_messages_travel_in_several_frames() -> None:
    lines = tuple(sign_entry(SERVICE_KEY, RUN, line) for line in log_lines(40))
    sent = list(frames([log.SignedEntries(lines), Plan("7")], most_bytes=3 * len(lines[-1])))
    assert len(sent) > 10
    found = [
        message for frame in sent for message in parse_service_frame(frame, RUN, SERVICE_KEY.public)
    ]
    assert (
        tuple(line for one in found if isinstance(one, log.SignedEntries) for line in one.lines)
        == lines
    )
    assert found[-1] == Plan("7")
