"""The invite line: round trips, every slip is noticed, every error says what is wrong."""

from __future__ import annotations

import base64
import contextlib
import hashlib

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.auth.invite import PREFIX, Invite, parse_invite, split_address
from decentra.auth.keys import Keypair
from decentra.errors import ConfigError, InviteError
from decentra.ids import RunId

RUN = RunId(hashlib.sha256(b"run").hexdigest())
KEY = Keypair.from_seed(bytes(range(32)))
BOOTSTRAP = f"/ip4/203.0.113.145/tcp/7410/p2p/{KEY.peer_id}"

addresses = st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1, max_size=255)
services = st.builds(
    lambda host, port: f"{host}:{port}",
    st.one_of(
        st.from_regex(r"[a-z0-9]([a-z0-9.-]{0,60}[a-z0-9])?", fullmatch=True),
        st.just("[2001:db8::1]"),
    ),
    st.integers(0, 65535),
)
invites = st.builds(
    Invite,
    run_id=st.binary(min_size=32, max_size=32).map(lambda raw: RunId(raw.hex())),
    run_public=st.binary(min_size=32, max_size=32),
    bootstrap=st.lists(addresses, max_size=8).map(tuple),
    services=st.lists(services, max_size=4).map(tuple),
    token=st.binary(max_size=255),
)


def example() -> Invite:
    return Invite(RUN, KEY.public, (BOOTSTRAP,), ("averager.example.org:7411",), bytes(range(86)))


@given(invites)
def test_round_trip(invite: Invite) -> None:
    assert parse_invite(invite.encode()) == invite


def test_every_single_character_slip_is_detected() -> None:
    line = example().encode()
    alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_ =+"
    for index in range(len(line)):
        for char in alphabet:
            if char != line[index]:
                with pytest.raises(InviteError):
                    parse_invite(line[:index] + char + line[index + 1 :])


@given(invites, st.data())
@settings(max_examples=50)
def test_a_slip_is_detected_in_every_length_of_invite(invite: Invite, data: st.DataObject) -> None:
    line = invite.encode()
    index = data.draw(st.integers(0, len(line) - 1))
    char = data.draw(st.characters(codec="ascii").filter(lambda c: c != line[index]))
    with pytest.raises(InviteError):
        parse_invite(line[:index] + char + line[index + 1 :])
    with pytest.raises(InviteError):
        parse_invite(line[:index] + line[index + 1 :])


def test_a_usual_invite_is_short() -> None:
    line = example().encode()
    assert len(line) < 500
    assert line.startswith("decentra2_")


def test_white_space_of_a_wrapped_line_does_not_matter() -> None:
    line = example().encode()
    assert parse_invite(f"  {line[:70]}\n   {line[70:140]}\r\n{line[140:]} \n") == example()


def signed(payload: bytes) -> str:
    checksum = hashlib.sha256(PREFIX.encode() + payload).digest()[:6]
    return PREFIX + base64.urlsafe_b64encode(payload + checksum).rstrip(b"=").decode()


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "starts with 'decentra2_'"),
        ("https://example.org/join", "starts with 'decentra2_'"),
        (example().encode().replace("decentra2_", "decentra1_"), "format 1"),
        (example().encode()[:-7], "truncated or mistyped"),
        (example().encode()[:40], "truncated or mistyped"),
        (PREFIX, "truncated or mistyped"),
        (PREFIX + "AAAAA", "truncated or mistyped"),
        (
            example()
            .encode()
            .replace("-", "+")
            .replace("_", "/")
            .replace("decentra2/", "decentra2_"),
            "truncated or mistyped",
        ),
        (PREFIX + "A" * 5000, "at most 4096"),
        (signed(b"too short"), "truncated or mistyped"),
        (signed(msgpack.packb((bytes(32), bytes(32), ["x"] * 9, [], b""))), "at most 8"),
        (
            signed(msgpack.packb((bytes(32), bytes(32), ["x"], [], b"")) + b"x"),
            "truncated or mistyped",
        ),
        (signed(msgpack.packb((bytes(32), bytes(32), [1], [], b""))), "written wrongly"),
        (signed(msgpack.packb((bytes(32), bytes(32), [], ["a:b"], b""))), "service address"),
    ],
)
def test_errors_say_what_is_wrong(text: str, says: str) -> None:
    with pytest.raises(InviteError, match=says):
        parse_invite(text)


@given(st.binary(max_size=200))
def test_well_signed_rubbish_is_an_invite_error_or_an_invite(payload: bytes) -> None:
    with contextlib.suppress(InviteError):
        assert isinstance(parse_invite(signed(payload)), Invite)


def test_the_token_is_not_printed() -> None:
    assert repr(bytes(range(86)))[2:20] not in repr(example())


def test_what_cannot_be_written_is_refused() -> None:
    for broken in (
        Invite(RunId("x"), KEY.public),
        Invite(RUN, b"short"),
        Invite(RUN, KEY.public, ("a",) * 9),
        Invite(RUN, KEY.public, ("",)),
        Invite(RUN, KEY.public, ("x" * 256,)),
        Invite(RUN, KEY.public, ("/dns/k\u00f6ln/tcp/1",)),
        Invite(RUN, KEY.public, (), ("nowhere",)),
    ):
        with pytest.raises(InviteError):
            broken.encode()


def test_split_address() -> None:
    assert split_address("averager.example.org:7411") == ("averager.example.org", 7411)
    assert split_address("127.0.0.1:0") == ("127.0.0.1", 0)
    assert split_address("[2001:db8::1]:7411") == ("2001:db8::1", 7411)
    for wrong in (
        "",
        "host",
        "host:",
        ":7411",
        "host:70000",
        "2001:db8::1:7411",
        "ho st:1",
        "host:7411/x",
    ):
        with pytest.raises(ConfigError, match="expected an address"):
            split_address(wrong)


@pytest.mark.parametrize(
    "letter",
    [
        "decentra join {}\n",
        "Hi Zo\u00eb,\n\njoin us with {}!\n\nCheers - Alice",
        "\u201c{}\u201d",
        "with decentra.Swarm('{}', model, optimizer):",
        "\ufeff{}",
        "the old one was decentra2_AAAA, now it is `{}`. See you",
        "[join]({})",
    ],
)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_an_invite_is_found_in_the_text_around_it(letter: str, is_wrapped: bool) -> None:
    line = example().encode()
    if is_wrapped:  # by a mail program that quotes, and one that marks its line breaks
        line = f"{line[:6]}\n> {line[6:70]}=\n{line[70:140]}\u200b\r\n> {line[140:]}"
        line = line.replace("\n> ", "\n", 1)
    assert parse_invite(letter.format(line)) == example()
