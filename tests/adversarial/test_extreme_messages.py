"""No message, however extreme, breaks `status`, `pull` or the next start of the service."""

from __future__ import annotations

import asyncio
import io
import json
import time
import urllib.request
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from rich.console import Console

from decentra.auth import credentials
from decentra.auth.keys import Keypair
from decentra.averaging import frames, rpc
from decentra.errors import DecentraError, Refused
from decentra.gossip import messages as peer_messages
from decentra.monitoring import page
from decentra.monitoring import reader as reading
from decentra.monitoring.metrics import metrics
from decentra.monitoring.terminal import render
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log, serialization
from decentra.protocol.bounds import MAX_LOSS
from decentra.protocol.messages import Counters, Heartbeat, Hello, Role, UpdateReport, WitnessReport
from decentra.runs.access import HOST
from decentra.runs.export import pull
from decentra.storage.files import Folder
from decentra.transport.protobuf import dump
from tests.adversarial.extremes import INTEGERS, MESSAGES, TEXTS, extreme, parts_of, spoilt
from tests.adversarial.hosting import Guest, Hosted, hosted, new_run, run_story, until

DENSE = "dense/0"
KEYS = [Keypair.from_seed(bytes([number]) * 32) for number in (1, 2)]
KNOWN = [DENSE, "expert.0/0", "p", *(key.peer_id for key in KEYS)]
BOUNDS = {
    "integer": [{"minimum"}, {"maximum", "exclusiveMaximum"}],
    "number": [{"minimum"}, {"maximum"}],
    "string": [{"maxLength", "enum"}],
    "array": [{"maxItems"}],
    "object": [{"properties"}],
}
# an example starts a service twice, so a failing one is not shrunk
SLOW = {"suppress_health_check": list(HealthCheck), "derandomize": True, "phases": [Phase.generate]}


def unbounded_parts(cls: type) -> list[dict[str, Any]]:
    def is_bounded(part: dict[str, Any]) -> bool:
        if not part.keys() & {"type", "$ref", "anyOf"}:
            return False
        return all(part.keys() & keys for keys in BOUNDS.get(part.get("type"), ()))

    return [part for part in parts_of(serialization.schema_of(cls)) if not is_bounded(part)]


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


@given(st.data())
@settings(max_examples=3, **SLOW)
def test_what_was_accepted_can_be_passed_on(data: st.DataObject) -> None:
    for cls in MESSAGES:
        sent = json.dumps(data.draw(extreme(cls))).encode()
        accepted = serialization.from_bytes(cls, sent, max_bytes=len(sent))
        again = serialization.to_bytes(accepted)
        assert serialization.from_bytes(cls, again, max_bytes=len(again)) == accepted


def test_a_huge_signer_is_refused_at_once() -> None:
    statement = dump(pb.SignedStatement(signer=b"\xff" * (1 << 20), signature=bytes(64)))
    with pytest.raises(Refused, match="32 bytes"):
        credentials.verify_signed(statement, "join", "run", None)


# ---------------------------------------------------------------- to the service


def packed(cls: type, value: Any) -> bytes:
    return f"{cls.__name__} {json.dumps(value)}".encode()


def parsed(cls: type, value: Any) -> Any:
    return serialization.from_bytes(cls, json.dumps(value).encode(), max_bytes=1 << 24)


@dataclass
class Script:
    """What one hostile peer sends. Messages are JSON values."""

    name: str
    hello: Hello
    report: dict[str, Any]
    messages: list[tuple[type, Any]]
    requests: list[tuple[str, bytes]]
    statements: list[tuple[str, type, Any]]


@st.composite
def scripts(draw: st.DrawFn, key: Keypair) -> Script:
    hello = parsed(Hello, draw(extreme(Hello, KNOWN)))
    # these would keep it out, and its other messages unheard
    hello = replace(hello, peer=key.peer_id, role=Role.TRAINER, process="p", experts=None)
    hello = replace(hello, position=0, has_weights=True, may_reduce=True, lacks=())
    messages = []
    for cls in frames._FROM_PEERS.values():
        value = draw(extreme(cls, KNOWN))
        messages += [(cls, draw(spoilt(value))), (cls, value)]
    numbers = st.sampled_from([(1 << 63) - 1, 100_000, 1, 0, -(1 << 63)])
    requests = [
        ("ReadLog", dump(pb.LogRequest(after=draw(numbers), limit=draw(numbers)))),
        ("Restore", dump(pb.Frame(lines=draw(st.lists(st.binary(), max_size=2))))),
        (draw(st.sampled_from(["Describe", "ReadStatus", "ReadProgress"])), draw(st.binary())),
    ]
    order = {
        "kind": draw(st.sampled_from(["revoke", "return", "next", "stop", ""])),
        "argument": draw(st.sampled_from([*TEXTS, *map(str, INTEGERS)])),
    }
    statements = [
        ("Join", credentials.Join, draw(extreme(credentials.Join).flatmap(spoilt))),
        ("Command", credentials.Command, order),
    ]
    name = draw(st.sampled_from(TEXTS))[:64]
    return Script(name, hello, draw(extreme(UpdateReport)), messages, requests, statements)


async def commit_extreme_update(host: Hosted, guests: list[Guest], drawn: dict[str, Any]) -> None:
    """Reducer and witness agree on the largest figures that the service takes into its log."""
    coordinator = host.running.service.coordinator
    task = next(task for task in coordinator.plan.tasks if task.fragment == DENSE)
    stamp = {"process": "p", "serial": 1, "service": coordinator.plan.service}
    check = {
        "fragment": DENSE,
        "start": coordinator.fragment_states[DENSE].weights,
        "update": drawn["update"],
        "weights": drawn["weights"] or "not refused",
        "num_bytes": 1 << 40,
        "magnitude": {"rms": 5e-324, "peak": 0.0},
    }
    included = [{"peer": task.reducer, "stamp": stamp, "num_tokens": 1 << 40}]
    report = drawn | check | {"included": included, "tokens": [1 << 40], "reason": ""}
    messages = {
        task.reducer: packed(UpdateReport, report),
        task.witness: packed(WitnessReport, check),
    }
    for guest in guests:
        await guest.session._write(dump(pb.Frame(messages=[messages[guest.key.peer_id]])))
    await until(lambda: coordinator.num_commits)


async def send_on_stream(host: Hosted, guest: Guest, script: Script) -> None:
    coordinator = host.running.service.coordinator
    for cls, value in script.messages:
        message = packed(cls, value)
        if len(message) < 1 << 15:  # the service reads slowly from a peer that sends more
            await guest.session._write(dump(pb.Frame(messages=[message])))
    await until(lambda: not coordinator.peers[guest.key.peer_id].process)


async def send_calls(host: Hosted, guest: Guest, script: Script) -> None:
    _, link = await guest.client.describe()
    requests = list(script.requests)
    for method, cls, value in script.statements:
        key = host.run.run_key() if cls is credentials.Command else guest.key
        body = json.dumps(value).encode()
        signed = credentials.seal(
            key, cls.__name__.lower(), link.run, body, not_after_s=time.time() + 60
        )
        requests.append((method, signed))
    for method, request in requests:
        call = link.read if rpc.KINDS[method] == "unary_stream" else link.call
        with suppress(DecentraError):
            await call(method, request, guest.client._credentials)


def download(address: str) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(address, timeout=30) as reply:
        return (reply.readline() if address.endswith("events") else reply.read()).decode()


def strict_json(text: str) -> Any:
    return json.loads(text, parse_constant=pytest.fail)


async def check_readers(host: Hosted) -> None:
    """Does what `status`, `history` and `pull` do with the service."""
    host.running.progress.note()
    invite = host.invite()
    reader = (await host.admit(invite, "pull", Role.OBSERVER)).client
    _, status = await reading.fetch_status(reader)
    strict_json(json.dumps(status))
    strict_json(json.dumps(page.shown(status)))
    terminal = io.StringIO()
    Console(file=terminal, markup=False).print(render(status, with_modules=True))
    assert all(line.isprintable() for line in terminal.getvalue().split("\n"))
    for line in metrics(status).splitlines():
        assert line.startswith("#") or abs(float(line.rpartition(" ")[2])) < float("inf")

    history = await reading.read(invite)
    reading.describe_history(history, reading.summary(history, host.run.root / "losses.csv"))
    swarm, counts = await reader.status(with_figures=False)
    assert counts.held_out is None
    assert all(peer.counters == Counters() for peer in swarm.peers)
    log.num_tokens(counts.fragment_states)


async def check_page(host: Hosted) -> None:
    running = host.running
    folder = Folder(host.run.host)
    pages = page.pages_of_host(
        running.service, running.progress, folder, str, "127.0.0.1", "127.0.0.1"
    )
    async with pages as (address, _):
        events = await asyncio.to_thread(download, f"{address}events")
        strict_json(events.removeprefix("data: "))
        strict_json(await asyncio.to_thread(download, f"{address}losses"))
        assert "decentra_merges_total" in await asyncio.to_thread(download, f"{address}metrics")


@given(st.tuples(*map(scripts, KEYS)))
@settings(max_examples=6, **SLOW)
def test_status_pull_and_a_restart_work_after_extreme_messages(both: tuple[Script, ...]) -> None:
    async def story(folder: Path) -> None:
        run = new_run(folder)
        async with hosted(run) as host:
            guests = []
            for key, script in zip(KEYS, both, strict=True):
                guest = await host.admit(host.invite(), script.name, key=key)
                await host.greet(guest, script.hello)
                guests.append(guest)
            await commit_extreme_update(host, guests, both[0].report)
            for guest, script in zip(guests, both, strict=True):
                await send_on_stream(host, guest, script)
            await check_readers(host)
            await check_page(host)
            for guest, script in zip(guests, both, strict=True):
                await send_calls(host, guest, script)
        async with hosted(run) as host:
            await check_readers(host)

    with TemporaryDirectory() as folder:
        run_story(story(Path(folder)))


def test_headline_losses_are_medians_of_trainers_that_are_not_revoked(tmp_path: Path) -> None:
    async def story() -> None:
        async with hosted(new_run(tmp_path)) as host:
            peers = host.running.service.coordinator.peers
            claims = {"anna": 2.0, "ben": 3.0, "mallory": MAX_LOSS, "storage": MAX_LOSS}
            for name, loss in claims.items():
                role = Role.STORAGE if name == "storage" else Role.TRAINER
                guest = await host.enter(host.invite(), name, role)
                counters = Counters(loss=loss, shared_loss=loss, first_loss=loss)
                await guest.session.send(Heartbeat(1, counters))
            await until(lambda: all(peer.counters.loss for peer in peers.values()))
            reader = host.client(token=host.invite().token)
            _, status = await reading.fetch_status(reader)
            assert (status["loss"], status["held_out_loss"]) == (3.0, 3.0)
            await host.order("revoke", "mallory")
            _, status = await reading.fetch_status(reader)
            assert (status["loss"], status["held_out_loss"]) == (2.5, 2.5)

    run_story(story())


# ---------------------------------------------------------------- to another peer


@pytest.fixture
def serving(tmp_path: Path) -> Iterator[tuple[asyncio.Runner, Hosted]]:
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        host = runner.run(
            stack.enter_async_context(hosted(new_run(tmp_path), with_storage_peer=True))
        )
        yield runner, host
        runner.run(stack.aclose())


def test_pull_works_after_extreme_requests_to_the_hosts_storage_peer(
    serving: tuple[asyncio.Runner, Hosted], tmp_path: Path
) -> None:
    runner, host = serving
    guest = runner.run(host.admit(host.invite(), "mallory", key=KEYS[0]))
    runner.run(host.greet(guest, Hello(guest.key.peer_id, "p", Role.TRAINER, "mallory")))

    async def send(header: bytes, has_answer: bool) -> None:
        to_host = guest.to_host
        stream = await to_host._open(HOST)
        with suppress(DecentraError, OSError, asyncio.IncompleteReadError):
            stream.writer.write(len(header).to_bytes(4, "big") + header + bytes(4096))
            await stream.writer.drain()
            if has_answer:
                await to_host._reply(stream, 30.0)
        stream.abort()

    @given(st.data())
    @settings(max_examples=6, **SLOW)
    def send_all_kinds(data: st.DataObject) -> None:
        for cls in peer_messages.MESSAGES_BY_TAG.values():
            value = data.draw(extreme(cls, KNOWN))
            for sent in (value, data.draw(spoilt(value))):
                runner.run(send(packed(cls, sent), has_answer=cls is not peer_messages.Subscribe))

    send_all_kinds()
    assert runner.run(pull(host.invite(), tmp_path / "model"))["ok"]
    runner.run(check_readers(host))
