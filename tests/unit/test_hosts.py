"""Names and addresses of machines: what people write arrives at resolvers, gRPC and libp2p as each
of them takes it.
"""

from __future__ import annotations

import pytest

from decentra.auth.invite import Invite, parse_invite
from decentra.auth.keys import Keypair
from decentra.errors import ConfigError
from decentra.gossip.address import parse_multiaddr
from decentra.ids import RunId
from decentra.transport.hostnames import host_name, join_address, multiaddress, split_address


@pytest.mark.parametrize(
    ("written", "host", "kind"),
    [
        ("my_host", "my_host", "dns"),
        ("home.example.org.", "home.example.org", "dns"),
        ("203.0.113.7", "203.0.113.7", "ip4"),
        ("::1", "::1", "ip6"),
        ("[2001:DB8:0::1]", "2001:db8::1", "ip6"),
    ],
)
def test_a_host_is_reached_by_what_its_organiser_writes(written: str, host: str, kind: str) -> None:
    assert host_name(written) == host
    invite = Invite(
        RunId("5" * 64),
        Keypair.generate().public,
        (multiaddress(host, 7410),),
        (join_address(host, 7411),),
    )
    read = parse_invite(invite.encode())
    assert read == invite
    assert split_address(read.services[0]) == (host, 7411)
    assert (parse_multiaddr(read.bootstrap[0]).kind, parse_multiaddr(read.bootstrap[0]).host) == (
        kind,
        host,
    )


def test_addresses_that_were_typed_are_brought_into_their_form() -> None:
    assert split_address("home.example.org.:7411")[1] == 7411
    assert parse_multiaddr("/dns4/home.example.org./tcp/1").host == "home.example.org"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a b",
        "host:7411",
        "https://example.org",
        "10.0.0.300",
        "fe80::1::2",
        "-x",
        "a..b",
        "x" * 300,
        "\u2028",
    ],
)
def test_what_is_no_host_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="is no"):
        host_name(text)
