"""No message, however extreme, breaks `status`, `pull` or the next start of the service.

`test_extreme_peers.py` has the messages that go to peers.
"""

import asyncio
import json
import time
import urllib.request
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.averaging import frames, rpc
from decentra.averaging.client import GrpcSession
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.errors import DecentraError, Refused
from decentra.monitoring import page
from decentra.monitoring.page_joining import Offer
from decentra.monitoring.status import build_status
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import serialization
from decentra.protocol.auth import credentials
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.bounds import MAX_COUNT, MAX_LOSS
from decentra.protocol.messages import (
    Counters,
    DeltaId,
    Goodbye,
    Heartbeat,
    Hello,
    IncludedDelta,
    LogPosition,
    Role,
    UpdateReport,
)
from decentra.protocol.validation import MAX_DELTA_TOKENS, MAX_UPDATE_BYTES
from decentra.runtime.transport.protobuf import dump
from decentra.storage.files import Folder
from tests.adversarial.readers import check_readers, check_strict_json
from tests.support.extremes import (
    EXPENSIVE,
    INTEGERS,
    MESSAGES,
    TEXTS,
    corrupted,
    extreme,
    extreme_instance,
    pack,
    parts_of,
)
from tests.support.hosting import Guest, Hosted, hosted, new_run, run_scenario, until

DENSE = "dense/0"
KEYS = [Keypair.from_seed(bytes([number]) * 32) for number in (1, 2)]
KNOWN_TEXTS = [DENSE, "expert.0/0", "p", *(key.peer_id for key in KEYS)]
# For each type of JSON Schema, a field needs one keyword of each set.
REQUIRED_BOUNDS = {
    "integer": [{"minimum"}, {"maximum", "exclusiveMaximum"}],
    "number": [{"minimum"}, {"maximum"}],
    "string": [{"maxLength", "enum"}],
    "array": [{"maxItems"}],
    "object": [{"properties"}],
}
MAX_STREAM_BYTES = 1 << 15  # the service throttles a peer that sends longer messages


# ---------------------------------------------------------------- the schemas


def is_bounded(schema: dict[str, Any]) -> bool:
    if not schema.keys() & {"type", "$ref", "anyOf"}:
        return False
    required = REQUIRED_BOUNDS.get(schema.get("type"), ())
    return all(schema.keys() & keywords for keywords in required)


def unbounded_parts(cls: type) -> list[dict[str, Any]]:
    return [part for part in parts_of(serialization.json_schema(cls)) if not is_bounded(part)]


@pytest.mark.parametrize("cls", MESSAGES, ids=lambda cls: cls.__name__)
def test_every_field_of_every_message_has_bounds(cls: type) -> None:
    assert unbounded_parts(cls) == [], "use the types of decentra.protocol.bounds"


@dataclass(frozen=True)
class Careless:
    number: int
    loss: float | None
    texts: tuple[str, ...]
    table: dict[str, bool]
    anything: Any


def test_a_field_without_bounds_is_noticed() -> None:
    assert len(unbounded_parts(Careless)) == 6


@pytest.mark.slow
@given(st.data())
@settings(max_examples=3, **EXPENSIVE)
def test_a_message_that_was_accepted_can_be_passed_on(data: st.DataObject) -> None:
    for cls in MESSAGES:
        sent = json.dumps(data.draw(extreme(cls))).encode()
        accepted = serialization.from_bytes(cls, sent, max_bytes=len(sent))
        passed_on = serialization.to_bytes(accepted)
        assert serialization.from_bytes(cls, passed_on, max_bytes=len(passed_on)) == accepted


def test_a_huge_signer_is_refused_at_once() -> None:
    statement = dump(pb.SignedStatement(signer=b"\xff" * (1 << 20), signature=bytes(64)))
    with pytest.raises(Refused, match="32-byte"):
        credentials.verify_bytes(statement, "join", "run", None)


# ---------------------------------------------------------------- to the service


def test_this_file_packs_messages_as_the_service_expects_them() -> None:
    """Otherwise the tests below would only show that unknown tags are refused."""
    packed = pack(Goodbye, {"reason": "bye"})
    assert serialization.unpack(packed, frames.PEER_MESSAGES_BY_TAG) == Goodbye("bye")


@dataclass
class Script:
    """What one hostile peer sends.

    Attributes:
        name: The name that it asks for.
        hello: Its hello, which the service accepts.
        other_hellos: The JSON of further ones, which it may refuse.
        report: The host reports this update of its delta.
        messages: Packed messages for its stream. They end with a goodbye.
        requests: The names and the requests of gRPC methods.
        statements: The names of gRPC methods, and the class and the JSON of a statement to sign.
    """

    name: str
    hello: Hello
    other_hellos: list[Any]
    report: UpdateReport
    messages: list[bytes]
    requests: list[tuple[str, bytes]]
    statements: list[tuple[str, Any, Any]]


@st.composite
def hellos(draw: st.DrawFn, key: Keypair) -> Hello:
    """Draws an extreme hello, except for the fields that would keep the peer out or idle."""
    return replace(
        draw(extreme_instance(Hello, KNOWN_TEXTS)),
        peer=key.peer_id,
        role=Role.TRAINER,
        process="p",
        experts=None,
        position=LogPosition(),
        revoked=(),
        has_weights=True,
    )


@st.composite
def scripts(draw: st.DrawFn, key: Keypair) -> Script:
    hello = draw(hellos(key))
    messages = []
    for cls in frames.PEER_MESSAGES_BY_TAG.values():
        fields = draw(extreme(cls, KNOWN_TEXTS))
        messages.append(pack(cls, draw(corrupted(fields))))
        messages.append(pack(cls, fields))

    numbers = st.sampled_from([(1 << 63) - 1, 100_000, 1, 0, -(1 << 63)])
    requests = [
        ("ReadLog", dump(pb.LogRequest(after=draw(numbers), limit=draw(numbers)))),
        ("GetBlob", draw(st.binary())),
        (draw(st.sampled_from(["Describe", "ReadStatus", "ReadProgress"])), draw(st.binary())),
    ]
    order = {
        "kind": draw(st.sampled_from(["revoke", "rollback", "close", "resume", "stop", ""])),
        "argument": draw(st.sampled_from([*TEXTS, *map(str, INTEGERS)])),
    }
    statements = [
        ("Join", credentials.Join, draw(extreme(credentials.Join).flatmap(corrupted))),
        ("Command", credentials.Command, order),
    ]
    name = draw(st.sampled_from(TEXTS))[:64]
    other = draw(extreme(Hello, KNOWN_TEXTS)) | {"peer": key.peer_id, "role": "trainer"}
    other_hellos = [other, draw(corrupted(other))]
    report = draw(extreme_instance(UpdateReport))
    return Script(name, hello, other_hellos, report, messages, requests, statements)


async def send_packed(guest: Guest, message: bytes) -> None:
    await guest.session._write(dump(pb.Frame(messages=[message])))


async def commit_extreme_update(host: Hosted, sender: Guest, drawn: UpdateReport) -> None:
    """Reports, as the host's peer does, the largest figures that the log accepts."""
    state = host.state
    service = host.running.service
    mailbox = await service.connect(Hello(state.host, "p", Role.STORAGE, "host"))
    delta_id = DeltaId("p", MAX_COUNT, term_id=state.term.id, round=MAX_COUNT)
    report = replace(
        drawn,
        fragment=DENSE,
        start=state.fragment_states[DENSE].entry,
        reducer=state.host,
        num_bytes=MAX_UPDATE_BYTES,
        included=(IncludedDelta(sender.key.peer_id, delta_id, MAX_DELTA_TOKENS),),
        tokens=(MAX_DELTA_TOKENS,),
        magnitude=Magnitude(rms=5e-324, peak=0.0),
    )
    await service.deliver(mailbox, [report])
    await host.until(lambda: state.num_commits)


async def send_on_stream(host: Hosted, guest: Guest, script: Script) -> None:
    """Sends a script's messages, and waits until the service has handled the goodbye."""
    for message in script.messages:
        if len(message) < MAX_STREAM_BYTES:
            await send_packed(guest, message)
    membership = host.running.service.coordinator.membership
    await host.until(lambda: not membership.has_stream(guest.key.peer_id))


async def send_calls(host: Hosted, guest: Guest, script: Script) -> None:
    _, channel = await guest.client.describe()
    expires_at_s = time.time() + 60
    for fields in script.other_hellos:
        body = json.dumps(fields).encode()
        signed = credentials.sign_bytes(
            guest.key, Hello.TAG, channel.run, body, not_after_s=expires_at_s
        )
        call = rpc.multicallable(channel.channel, "Connect")(metadata=guest.client._metadata)
        with suppress(DecentraError):
            await GrpcSession(channel, call).send_hello(signed)
        call.cancel()

    requests = list(script.requests)
    for method, cls, fields in script.statements:
        key = host.run.run_key() if cls is credentials.Command else guest.key
        body = json.dumps(fields).encode()
        signed = credentials.sign_bytes(key, cls.TAG, channel.run, body, not_after_s=expires_at_s)
        requests.append((method, signed))
    for method, request in requests:
        call = channel.read if rpc.METHOD_KINDS[method] == "unary_stream" else channel.call
        with suppress(DecentraError):
            await call(method, request, guest.client._metadata)


def download(address: str) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(address, timeout=30) as reply:
        return reply.read().decode()


async def check_page(host: Hosted) -> None:
    running = host.running
    folder = Folder(host.run.host)
    pages = page.serve_host_page(
        running.manifest,
        running.service,
        running.evaluations,
        folder,
        get_offer=Offer,
        get_host_invite=str,
        listen_host="127.0.0.1",
        public_host="127.0.0.1",
    )
    async with pages as (_, address):
        for path in ("run", "leaderboard", "details", "curves"):
            check_strict_json(await asyncio.to_thread(download, f"{address}{path}"))
        assert "decentra_rounds_total" in await asyncio.to_thread(download, f"{address}metrics")


@pytest.mark.slow
@given(st.tuples(*map(scripts, KEYS)))
@settings(max_examples=6, **EXPENSIVE)
def test_status_pull_and_a_restart_work_after_extreme_messages(both: tuple[Script, ...]) -> None:
    async def scenario(folder: Path) -> None:
        run = new_run(folder)
        async with hosted(run) as host:
            guests = []
            for key, script in zip(KEYS, both, strict=True):
                guest = await host.admit(host.invite(), script.name, key=key)
                await host.greet(guest, script.hello)
                guests.append(guest)
            await commit_extreme_update(host, guests[0], both[0].report)
            for guest, script in zip(guests, both, strict=True):
                await send_on_stream(host, guest, script)
            await check_readers(host)
            await check_page(host)
            for guest, script in zip(guests, both, strict=True):
                await send_calls(host, guest, script)
        async with hosted(run) as host:
            await check_readers(host)

    with TemporaryDirectory() as folder:
        run_scenario(scenario(Path(folder)))


def test_headline_losses_are_medians_of_trainers_that_are_not_revoked(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path)) as host:
            claims = {"anna": 2.0, "ben": 3.0, "mallory": MAX_LOSS, "storage": MAX_LOSS}
            for name, loss in claims.items():
                role = Role.STORAGE if name == "storage" else Role.TRAINER
                guest = await host.enter(host.invite(), name, role)
                counters = Counters(loss=loss, held_out_loss=loss, initial_held_out_loss=loss)
                await guest.session.send(Heartbeat(1, counters))
            peers = host.running.service.coordinator.peers
            await until(lambda: sum(bool(peer.counters.loss) for peer in peers.values()) == 4)

            client = host.client(token=host.invite().token)
            status = build_status(await client.status(host.running.manifest))
            assert (status["loss"], status["held_out_loss"]) == (3.0, 3.0)
            await host.order("revoke", "mallory")
            status = build_status(await client.status(host.running.manifest))
            assert (status["loss"], status["held_out_loss"]) == (2.5, 2.5)

    run_scenario(scenario())
