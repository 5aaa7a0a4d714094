"""The way of a peer over real gRPC, and every forgery at the service's door: each is refused with
its own reason, and the service goes on.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest
from averaging_world import (
    ALICE,
    BOB,
    FRAGMENT,
    HASH,
    MALLORY,
    RUN_KEY,
    SERVICE_KEY,
    World,
    heard,
    hello,
    meet,
    refused,
    run,
    until,
    world,
)

from decentra.auth import credentials as trust
from decentra.auth.credentials import Admission, seal
from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.averaging.error_mapping import calling
from decentra.averaging.frames import frames
from decentra.averaging.server import MAX_MALFORMED, AveragingServer
from decentra.averaging.tls import create_tls
from decentra.errors import (
    AlreadyHere,
    ConfigError,
    DecentraError,
    IntegrityError,
    ManifestMismatch,
    PortTaken,
    Refused,
    RejectedPayload,
    RunOver,
    Unreachable,
    VersionMismatch,
)
from decentra.ids import Digest, RunId, digest_of
from decentra.pb import averaging_pb2 as pb
from decentra.peer.session import ServiceSession
from decentra.protocol import log, serialization
from decentra.protocol.messages import (
    Assignment,
    Counters,
    Goodbye,
    Heartbeat,
    Hello,
    IncludedDelta,
    Plan,
    Rejected,
    Role,
    Stamp,
    SwarmView,
    UpdateRejected,
    UpdateReport,
)
from decentra.transport import limits
from decentra.transport.protobuf import dump
from tests.recorder import Recorder

OTHER_RUN = RunId("f" * 64)


def hello_frame(key: Keypair, run_id: RunId, one: Hello, expires_at_s: float) -> bytes:
    return dump(pb.Frame(hello=trust.sign_statement(key, run_id, one, expires_at_s)))


def report(number: int, serial: int, *senders: Keypair) -> UpdateReport:
    """Moves the fragment from the weights after ``number`` merges to the next ones."""
    included = tuple(
        IncludedDelta(key.peer_id, Stamp("p", serial, service="s"), 64) for key in senders
    )
    return UpdateReport(
        FRAGMENT,
        weights_after(number),
        Digest("b" * 64),
        10,
        weights_after(number + 1),
        included,
        (64,),
    )


def weights_after(number: int) -> Digest:
    return Digest(f"{number:064}") if number else HASH


def test_the_way_of_a_peer() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            assert (await client.describe())[0] == w.manifest
            session = await client.attend(hello())
            head = await heard(session, log.Head)
            await session.send(
                Heartbeat(head.number, Counters())
            )  # it has the weights, so it can merge
            while not (plan := await heard(session, Plan)).tasks:
                pass
            assert plan.tasks == (Assignment(FRAGMENT, ALICE.peer_id),)
            await session.send(report(0, 3, ALICE))
            entry = log.parse(log.line_of((await heard(session, log.SignedEntries)).lines[-1]))[2]
            assert isinstance(entry, log.Commit)
            assert entry.moves[0].weights == weights_after(1)
            await session.send(report(1, 4, ALICE, BOB))
            assert [one.peer for one in (await heard(session, UpdateRejected)).stale] == [
                BOB.peer_id
            ], "it is no peer"
            swarm, counts = await client.status()
            assert (
                [m.name for m in swarm.peers],
                counts.num_commits,
                counts.fragment_states[0].weights,
            ) == (["somebody"], 1, weights_after(1))
            assert await client.log() == w.lines
            chain = log.HashChain()
            assert [chain.accept(log.line_of(line)).number for line in await client.log()] == list(
                range(1, counts.position + 1)
            )
            await session.close()

    run(story())


def test_no_stream_outlasts_its_server() -> None:
    """gRPC printed a traceback for each one when Ctrl-C ended the host."""

    async def story() -> None:
        async with world() as w:
            session = await meet(await w.peer(), hello())
            assert w.server is not None
            await w.server.close()
            assert not w.service._mailboxes
            await session.close()

    run(story())


def test_a_restart_of_the_service_is_a_pause() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            session = await client.attend(hello())
            await w.stop()
            with pytest.raises(Unreachable):
                await heard(session, Rejected)
            await session.close()
            with pytest.raises(Unreachable):
                await client.attend(hello())
            await w.start(w.address)
            session = await client.attend(hello())
            assert (await heard(session, SwarmView)).peers[0].name == "somebody", (
                "its log says who was in"
            )
            await session.close()

    run(story())


def test_a_second_process_with_the_same_identity_is_refused() -> None:
    async def story() -> None:
        async with world() as w:
            first, second = await w.peer(), w.client()
            session = await first.attend(hello())
            with pytest.raises(AlreadyHere, match="in use by a running process"):
                await second.join(Role.TRAINER, "another", "somebody")
            second.credentials = first.credentials
            with pytest.raises(AlreadyHere):
                await meet(second, hello(process="another"))
            await session.send(Heartbeat(1, Counters()))
            await session.close()

    run(story())


def test_a_peer_gets_the_entries_that_it_lacks_or_where_the_log_is() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            chain = log.HashChain()
            first, second = [chain.accept(log.line_of(line)).digest for line in w.lines]
            for position, line, kind in (
                (1, first, log.SignedEntries),
                (1, second, log.Head),
                (0, "", log.Head),
                (9, first, log.Head),
            ):
                session = await client.attend(hello(position=position, line=line))
                message = await heard(session, log.Head | log.SignedEntries)  # type: ignore[arg-type]
                if kind is log.SignedEntries:
                    assert message == log.SignedEntries(tuple(w.lines[1:]))
                else:
                    assert (message.number, message.digest) == (
                        len(w.lines),
                        digest_of(log.line_of(w.lines[-1])),
                    ), (position, line)
                await session.close()

    run(story())


# ---------------------------------------------------------------- join


def signed_join(
    w: World,
    key: Keypair = ALICE,
    kind: str = "join",
    run_id: RunId | None = None,
    in_s: float = 60,
    **changes: Any,
) -> bytes:
    join = replace(trust.Join(Role.TRAINER, "p", "alice", w.token()), **changes)
    return seal(
        key,
        kind,
        run_id or w.manifest.run_id(),
        serialization.to_bytes(join),
        not_after_s=time.time() + in_s,
    )


def anothers_join(w: World) -> bytes:
    statement = pb.SignedStatement.FromString(signed_join(w, MALLORY))
    statement.signer = ALICE.public
    return dump(statement)


JOINS: list[tuple[str, Callable[[World], bytes], type[DecentraError], str]] = [
    ("another's name", anothers_join, Refused, "signature"),
    ("other run", lambda w: signed_join(w, run_id=OTHER_RUN), Refused, "run"),
    ("other purpose", lambda w: signed_join(w, kind="hello"), Refused, "purpose"),
    ("expired", lambda w: signed_join(w, in_s=-5), Refused, "expired"),
    ("valid for a year", lambda w: signed_join(w, in_s=3e7), Refused, "has to expire"),
    ("rubbish", lambda w: b"\xff\xff\xff", Refused, "expected a SignedStatement"),
    ("endless name", lambda w: signed_join(w, name="x" * 65), Refused, "64"),
    ("no token", lambda w: signed_join(w, token=b""), Refused, "invit"),
    ("own token", lambda w: signed_join(w, token=w.token(key=MALLORY)), Refused, "forged"),
    ("expired token", lambda w: signed_join(w, token=w.token(expires_in_s=-5)), Refused, "expired"),
    (
        "token for another role",
        lambda w: signed_join(w, token=w.token(role=Role.STORAGE)),
        Refused,
        "storage",
    ),
]


def test_forged_joins() -> None:
    async def story() -> None:
        async with world() as w:
            async with w.client()._using() as link:
                for name, make, error, says in JOINS:
                    with pytest.raises(error, match=says):
                        await link.call("Join", make(w))
                    assert w.peers == [], name
            await w.peer()
            assert w.peers == [ALICE.peer_id]
            used = w.token(uses=1)
            await w.peer(BOB, token=used)
            with pytest.raises(Refused, match="used up"):
                await w.peer(MALLORY, token=used)

    run(story())


# ---------------------------------------------------------------- streams


async def attend_with(w: World, frame: bytes, credentials: bytes) -> None:
    """Open a stream with a first frame of our own making and wait for the service's answer."""
    async with w.client()._using() as link:
        call = rpc.multicallable(link.channel, "Attend")(metadata=rpc.metadata_of(credentials))
        session = GrpcSession(link, call)
        await session._write(frame)
        await session._read()


def test_forged_hellos_and_credentials() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            papers, run_id, soon_s = client.credentials, w.manifest.run_id(), time.time() + 60
            own = Admission(MALLORY.peer_id, Role.TRAINER)
            mallorys = hello_frame(MALLORY, run_id, hello(MALLORY), soon_s)
            table: list[tuple[bytes, bytes, str]] = [
                (hello_frame(MALLORY, run_id, hello(), soon_s), papers, "signed by"),
                (hello_frame(ALICE, run_id, hello(BOB), soon_s), papers, "names"),
                (hello_frame(ALICE, OTHER_RUN, hello(), soon_s), papers, "run"),
                (hello_frame(ALICE, run_id, hello(), soon_s - 90), papers, "expired"),
                (next(frames([Goodbye("")])), papers, "."),
                (b"\xff" * 50, papers, "."),
                (
                    hello_frame(ALICE, run_id, hello(role=Role.STORAGE), soon_s),
                    papers,
                    "admitted as a trainer",
                ),
                (
                    mallorys,
                    trust.pack_credentials(
                        w.certificate(), trust.sign_statement(MALLORY, run_id, own)
                    ),
                    "signed by",
                ),
                (
                    mallorys,
                    trust.pack_credentials(
                        w.certificate(), trust.sign_statement(SERVICE_KEY, run_id, own)
                    ),
                    "not a peer",
                ),
            ]
            for frame, credentials, says in table:
                with pytest.raises((Refused, RejectedPayload), match=says):
                    await attend_with(w, frame, credentials)
            await (await client.attend(hello())).close()

    run(story())


def test_rubbish_in_a_stream_is_rejected_one_by_one_and_then_ends_it() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            session = await client.attend(hello())
            await session._write(b"\xff")
            assert (await heard(session, Rejected)).reason == "malformed"
            await session.send(Heartbeat(1, Counters()))
            for _ in range(MAX_MALFORMED - 1):
                await session._write(b"\xff")
            with pytest.raises(Refused, match="messages of this stream were refused"):
                await refused(session)
            await (await client.attend(hello())).close()

    run(story())


def test_too_much_is_a_clean_error_and_a_flood_loses_nothing() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            async with client._using() as link:
                with pytest.raises(DecentraError):
                    await link.call("Join", bytes(limits.MAX_MESSAGE_BYTES + 100))
            session = await client.attend(hello())
            began = time.monotonic()
            for number in range(400):
                await session.send(Heartbeat(number, Counters(num_steps=number)))
            peers = w.service.coordinator.peers
            await until(lambda: peers[ALICE.peer_id].counters.num_steps == 399)
            assert time.monotonic() > began + 0.5, "it was slowed down"
            await session.close()

    run(story())


# ---------------------------------------------------------------- orders


def test_orders_are_the_run_keys() -> None:
    async def story() -> None:
        async with world() as w:
            client, bob = await w.peer(), await w.peer(BOB)
            session = await bob.attend(hello(BOB))
            with pytest.raises(Refused, match="signed by"):
                await client.command(MALLORY, "stop", "mine")
            with pytest.raises(Refused, match="no order"):
                await client.command(RUN_KEY, "dance")
            assert BOB.peer_id in await client.command(RUN_KEY, "revoke", BOB.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await refused(session)
            with pytest.raises(Refused, match="revoked"):
                await bob.join(Role.TRAINER, "p", "bob")
            assert "enough" in await client.command(RUN_KEY, "stop", "enough")
            await until(lambda: b" ended " in w.lines[-1])
            with pytest.raises(RunOver, match="enough"):
                await w.peer(MALLORY)
            assert "over already" in await client.command(RUN_KEY, "stop", "again")
            with pytest.raises(Refused, match="over already"):
                await client.command(RUN_KEY, "return", "1")

    run(story())


def test_a_revoked_invite_ends_the_admission_of_its_peers_at_once() -> None:
    async def story() -> None:
        async with world() as w:
            alice, bob = await w.peer(), await w.peer(BOB)
            session = await meet(bob, hello(BOB))
            assert "somebody-2" in await alice.command(
                RUN_KEY, "revoke", w.service.coordinator.peers[BOB.peer_id].token
            )
            with pytest.raises(Refused, match="revoked"):
                await refused(session)
            await w.stop()
            await w.start()
            with pytest.raises(Refused, match="revoked"):
                await w.client(BOB, credentials=bob.credentials).status()
            await w.client(ALICE, credentials=alice.credentials).status()

    run(story())


# ---------------------------------------------------------------- whose service


def test_services_that_are_not_the_runs_own() -> None:
    async def story() -> None:
        async with world(is_started=False) as w:
            for identity, says in (
                (w.identity(key=MALLORY), "signed by"),
                (replace(w.identity(), tls=create_tls()), "for other keys"),
            ):
                with pytest.raises(ConfigError, match=says):
                    await w.start(identity=identity)
                await w.stop()
            await w.start()
            assert w.server is not None
            ours = w.server.identity
            w.server.identity = replace(ours, signed_certificate=w.certificate(key=MALLORY))
            with pytest.raises(IntegrityError, match="no valid certificate"):
                await w.client().describe()
            w.server.identity = ours
            w.manifest = w.manifest.model_copy(update={"name": "another"})
            with pytest.raises(ManifestMismatch, match="the run served at"):
                await w.client().describe()

    run(story())


def test_an_entry_that_the_service_does_not_sign_is_not_believed() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            session = await client.attend(hello())
            w.service.signed_log.key = MALLORY
            await w.peer(BOB)
            with pytest.raises(IntegrityError, match="not signed by the run's averaging service"):
                await client.log()
            with pytest.raises(IntegrityError, match="not signed by the run's averaging service"):
                await heard(session, log.SignedEntries)
            await session.close()

    run(story())


def test_versions_ports_and_no_credentials() -> None:
    async def story() -> None:
        async with world() as w:
            with pytest.raises(PortTaken):
                await AveragingServer(w.identity(), w.service).start(w.address)
            with pytest.raises(Refused, match="join the run first"):
                await w.client(token=b"").attend(hello())
            client = await w.peer()
            assert client.is_attached is False
            async with client._using() as link:
                call = rpc.multicallable(link.channel, "Join")(
                    b"", metadata=((rpc.PROTOCOL_KEY, "1"),)
                )
                with pytest.raises(VersionMismatch, match="the caller 1"), calling(w.address, call):
                    await call

    run(story())


# ---------------------------------------------------------------- a service that was restored from
# an older copy


async def come_back(client: AveragingClient, one: Hello, lines: Sequence[bytes] = ()) -> None:
    """As a peer whose stream broke, and that has these lines of the log. Raises what keeps it
    out.
    """

    async def lines_after(number: int) -> Sequence[bytes]:
        return lines[number:]

    connection = ServiceSession(
        one.peer, client, Recorder(), lambda: one, lambda _: None, lines_after, was_welcome=True
    )
    running = asyncio.create_task(connection.run())
    await until(lambda: connection.peers or running.done())
    if running.done():
        await running
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("has_token", [True, False])
def test_a_peer_that_the_service_does_not_know_joins_again(has_token: bool) -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            await w.stop(num_kept=1)
            await w.start(w.address)
            await come_back(
                client if has_token else w.client(token=b"", credentials=client.credentials),
                hello(),
            )
            assert w.peers == [ALICE.peer_id]

    run(story())


def test_a_service_gets_the_entries_that_it_lacks_from_a_peer() -> None:
    async def story() -> None:
        async with world() as w:
            client = await w.peer()
            session = await client.attend(hello(position=1, has_weights=True))
            for number in range(3):
                await session.send(report(number, number + 1, ALICE))
                while b" commit " not in b"".join((await heard(session, log.SignedEntries)).lines):
                    pass
            await session.close()
            lines = w.lines
            await w.stop(num_kept=len(lines) - 2)
            await w.start(w.address)
            await come_back(
                client,
                hello(
                    position=len(lines), line=digest_of(log.line_of(lines[-1])), has_weights=True
                ),
                lines,
            )
            assert w.lines == lines
            assert w.service.coordinator.fragment_states[FRAGMENT].weights == weights_after(3)

    run(story())
