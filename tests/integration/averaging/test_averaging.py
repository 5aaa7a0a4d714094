"""The averaging service over real gRPC: it serves honest peers, and refuses every forgery."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from decentra.auth.credentials import Admission, Join, pack_credentials, sign_bytes, sign_statement
from decentra.auth.keys import Keypair
from decentra.averaging import rpc
from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.averaging.error_mapping import client_errors
from decentra.averaging.frames import pack_frames
from decentra.averaging.server import MAX_MALFORMED_FRAMES, AveragingServer
from decentra.averaging.tls import create_tls
from decentra.errors import (
    ConfigError,
    DecentraError,
    DuplicateProcess,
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
from tests.integration.averaging.local_service import (
    ALICE,
    BOB,
    FRAGMENT,
    INITIAL_WEIGHTS,
    MALLORY,
    RUN_KEY,
    SERVICE_KEY,
    LocalService,
    attend_and_await_plan,
    hello,
    local_service,
    receive,
    receive_until_error,
    run,
    until,
)
from tests.recorder import Recorder

OTHER_RUN = RunId("f" * 64)


def weights_after(num_rounds: int) -> Digest:
    return Digest(f"{num_rounds:064}") if num_rounds else INITIAL_WEIGHTS


def report(num_rounds: int, serial: int, *senders: Keypair) -> UpdateReport:
    """Returns the report of an update that applies to the weights after `num_rounds`."""
    stamp = Stamp("p", serial, service_process="s")
    included = tuple(IncludedDelta(key.peer_id, stamp, 64) for key in senders)
    start = weights_after(num_rounds)
    result = weights_after(num_rounds + 1)
    return UpdateReport(FRAGMENT, start, Digest("b" * 64), 10, result, included, (64,))


def digest_of_entry(signed: bytes) -> Digest:
    return digest_of(log.without_signature(signed))


async def receive_assignments(session: GrpcSession) -> Sequence[Assignment]:
    while True:
        plan = await receive(session, Plan)
        if plan.assignments:
            return plan.assignments


async def receive_commit(session: GrpcSession) -> None:
    while True:
        entries = await receive(session, log.SignedEntries)
        if b" commit " in b"".join(entries.entries):
            return


async def assert_can_attend(client: AveragingClient) -> None:
    session = await client.attend(hello())
    await session.close()


# ---------------------------------------------------------------- honest peers


def test_a_peer_joins_commits_an_update_and_reads_the_run() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            manifest, _ = await client.describe()
            assert manifest == host.manifest

            session = await client.attend(hello())
            head = await receive(session, log.Head)
            await session.send(Heartbeat(head.number, Counters()))  # it has the weights
            assert await receive_assignments(session) == (Assignment(FRAGMENT, ALICE.peer_id),)

            await session.send(report(0, 3, ALICE))
            entries = await receive(session, log.SignedEntries)
            _, _, commit = log.parse_entry(log.without_signature(entries.entries[-1]))
            assert isinstance(commit, log.Commit)
            assert commit.updates[0].weights == weights_after(1)

            await session.send(report(1, 4, ALICE, BOB))
            rejection = await receive(session, UpdateRejected)
            assert [delta.peer for delta in rejection.stale] == [BOB.peer_id], "Bob never joined"

            swarm, summary = await client.status()
            assert [peer.name for peer in swarm.peers] == ["somebody"]
            assert summary.num_commits == 1
            assert summary.fragment_states[0].weights == weights_after(1)

            downloaded = await client.log()
            assert downloaded == host.entries
            chain = log.HashChain()
            numbers = [chain.accept(log.without_signature(signed)).number for signed in downloaded]
            assert numbers == list(range(1, summary.position + 1))
            await session.close()

    run(scenario())


def test_no_stream_outlives_its_server() -> None:
    """Otherwise gRPC prints a traceback for each stream when Ctrl-C ends the host."""

    async def scenario() -> None:
        async with local_service() as host:
            session = await attend_and_await_plan(await host.trainer(), hello())
            assert host.server is not None
            await host.server.close()
            assert not host.service._mailboxes
            await session.close()

    run(scenario())


def test_a_peer_attends_again_after_a_restart_of_the_service() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            session = await client.attend(hello())
            await host.stop()
            with pytest.raises(Unreachable):
                await receive(session, Rejected)
            await session.close()
            with pytest.raises(Unreachable):
                await client.attend(hello())

            await host.start(host.address)
            session = await client.attend(hello())
            swarm = await receive(session, SwarmView)
            assert swarm.peers[0].name == "somebody", "the service knows the peer from its log"
            await session.close()

    run(scenario())


def test_a_second_process_with_the_same_identity_is_refused() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            first = await host.trainer()
            second = host.client()
            session = await first.attend(hello())
            with pytest.raises(DuplicateProcess, match="in use by a running process"):
                await second.join(Role.TRAINER, "another", "somebody")
            second.credentials = first.credentials
            with pytest.raises(DuplicateProcess):
                await attend_and_await_plan(second, hello(process="another"))
            await session.send(Heartbeat(1, Counters()))
            await session.close()

    run(scenario())


def test_a_peer_gets_its_missing_entries_or_else_the_head_of_the_log() -> None:
    async def first_of_log(client: AveragingClient, position: int, digest: str) -> Any:
        session = await client.attend(hello(position=position, entry_hash=digest))
        message = await receive(session, log.Head | log.SignedEntries)  # type: ignore[arg-type]
        await session.close()
        return message

    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            chain = log.HashChain()
            first, second = [
                chain.accept(log.without_signature(signed)).digest for signed in host.entries
            ]

            missing = await first_of_log(client, 1, first)
            assert missing == log.SignedEntries(tuple(host.entries[1:]))

            # The peer has a different log, has none, or is ahead of the service.
            for position, digest in ((1, second), (0, ""), (9, first)):
                head = await first_of_log(client, position, digest)
                assert head.number == len(host.entries), position
                assert head.digest == digest_of_entry(host.entries[-1]), position

    run(scenario())


# ---------------------------------------------------------------- forged joins


def signed_join(
    host: LocalService,
    key: Keypair = ALICE,
    *,
    kind: str = "join",
    run_id: RunId | None = None,
    expires_in_s: float = 60,
    **changes: Any,
) -> bytes:
    join = replace(Join(Role.TRAINER, "p", "alice", host.token()), **changes)
    body = serialization.to_bytes(join)
    run_id = run_id or host.manifest.run_id()
    return sign_bytes(key, kind, run_id, body, not_after_s=time.time() + expires_in_s)


def forged_joins(host: LocalService) -> list[tuple[bytes, str]]:
    """Returns requests to join, each with words of the reason for which it is refused."""
    impersonation = pb.SignedStatement.FromString(signed_join(host, MALLORY))
    impersonation.signer = ALICE.public
    return [
        (dump(impersonation), "signature"),
        (signed_join(host, run_id=OTHER_RUN), "run"),
        (signed_join(host, kind="hello"), "purpose"),
        (signed_join(host, expires_in_s=-5), "expired"),
        (signed_join(host, expires_in_s=3e7), "has to expire"),
        (b"\xff\xff\xff", "expected a SignedStatement"),
        (signed_join(host, name="x" * 65), "64"),
        (signed_join(host, token=b""), "invit"),
        (signed_join(host, token=host.token(signer=MALLORY)), "forged"),
        (signed_join(host, token=host.token(expires_in_s=-5)), "expired"),
        (signed_join(host, token=host.token(role=Role.STORAGE)), "storage"),
    ]


def test_forged_joins_and_used_up_tokens_are_refused() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            async with host.client()._shared_channel() as pinned:
                for request, reason in forged_joins(host):
                    with pytest.raises(Refused, match=reason):
                        await pinned.call("Join", request)
                    assert host.peer_ids == [], reason
            await host.trainer()
            assert host.peer_ids == [ALICE.peer_id]

            single_use = host.token(uses=1)
            await host.trainer(BOB, token=single_use)
            with pytest.raises(Refused, match="used up"):
                await host.trainer(MALLORY, token=single_use)

    run(scenario())


# ---------------------------------------------------------------- hostile streams


def hello_frame(signer: Keypair, run_id: RunId, message: Hello, expires_in_s: float = 60) -> bytes:
    signed = sign_statement(signer, run_id, message, time.time() + expires_in_s)
    return dump(pb.Frame(hello=signed))


async def assert_attend_refused(
    host: LocalService, first_frame: bytes, credentials: bytes, reason: str
) -> None:
    async with host.client()._shared_channel() as pinned:
        call = rpc.multicallable(pinned.channel, "Attend")(metadata=rpc.metadata_of(credentials))
        session = GrpcSession(pinned, call)

        async def write_and_read() -> None:
            await session._write(first_frame)
            await session._read()

        with pytest.raises((Refused, RejectedPayload), match=reason):
            await write_and_read()


def test_forged_hellos_and_credentials_are_refused() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            run_id = host.manifest.run_id()
            forged_hellos = [
                (hello_frame(MALLORY, run_id, hello()), "signed by"),
                (hello_frame(ALICE, run_id, hello(BOB)), "names"),
                (hello_frame(ALICE, OTHER_RUN, hello()), "run"),
                (hello_frame(ALICE, run_id, hello(), expires_in_s=-30), "expired"),
                (next(pack_frames([Goodbye("")])), "."),
                (b"\xff" * 50, "."),
                (hello_frame(ALICE, run_id, hello(role=Role.STORAGE)), "admitted as a trainer"),
            ]
            for frame, reason in forged_hellos:
                await assert_attend_refused(host, frame, client.credentials, reason)

            # Mallory signs her own admission, or has one that is not in the service's log.
            frame = hello_frame(MALLORY, run_id, hello(MALLORY))
            for signer, reason in ((MALLORY, "signed by"), (SERVICE_KEY, "not a peer")):
                admission = sign_statement(signer, run_id, Admission(MALLORY.peer_id, Role.TRAINER))
                credentials = pack_credentials(host.certificate(), admission)
                await assert_attend_refused(host, frame, credentials, reason)

            await assert_can_attend(client)

    run(scenario())


def test_malformed_frames_are_rejected_and_finally_end_the_stream() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            session = await client.attend(hello())
            await session._write(b"\xff")
            rejection = await receive(session, Rejected)
            assert rejection.reason == "malformed"

            await session.send(Heartbeat(1, Counters()))
            for _ in range(MAX_MALFORMED_FRAMES - 1):
                await session._write(b"\xff")
            with pytest.raises(Refused, match="messages of this stream were refused"):
                await receive_until_error(session)
            await assert_can_attend(client)

    run(scenario())


def test_an_oversized_request_fails_cleanly_and_a_flood_is_slowed_down() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            async with client._shared_channel() as pinned:
                with pytest.raises(DecentraError):
                    await pinned.call("Join", bytes(limits.MAX_MESSAGE_BYTES + 100))

            session = await client.attend(hello())
            started_at_s = time.monotonic()
            for step in range(400):
                await session.send(Heartbeat(step, Counters(num_steps=step)))
            await until(lambda: host.record_of(ALICE).counters.num_steps == 399)
            assert time.monotonic() > started_at_s + 0.5
            await session.close()

    run(scenario())


# ---------------------------------------------------------------- the organiser's commands


def test_only_the_run_key_can_revoke_peers_and_stop_the_run() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            alice = await host.trainer()
            bob = await host.trainer(BOB)
            session = await bob.attend(hello(BOB))
            with pytest.raises(Refused, match="signed by"):
                await alice.command(MALLORY, "stop", "mine")
            with pytest.raises(Refused, match="no order"):
                await alice.command(RUN_KEY, "dance")

            assert BOB.peer_id in await alice.command(RUN_KEY, "revoke", BOB.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await receive_until_error(session)
            with pytest.raises(Refused, match="revoked"):
                await bob.join(Role.TRAINER, "p", "bob")

            assert "enough" in await alice.command(RUN_KEY, "stop", "enough")
            await until(lambda: b" ended " in host.entries[-1])
            with pytest.raises(RunOver, match="enough"):
                await host.trainer(MALLORY)
            assert "over already" in await alice.command(RUN_KEY, "stop", "again")
            with pytest.raises(Refused, match="over already"):
                await alice.command(RUN_KEY, "rollback", "1")

    run(scenario())


def test_revoking_an_invite_excludes_its_peers_at_once_and_after_a_restart() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            alice = await host.trainer()
            bob = await host.trainer(BOB)
            session = await attend_and_await_plan(bob, hello(BOB))
            bobs_invite_id = host.record_of(BOB).token
            assert "somebody-2" in await alice.command(RUN_KEY, "revoke", bobs_invite_id)
            with pytest.raises(Refused, match="revoked"):
                await receive_until_error(session)

            await host.stop()
            await host.start()
            with pytest.raises(Refused, match="revoked"):
                await host.client(BOB, credentials=bob.credentials).status()
            await host.client(ALICE, credentials=alice.credentials).status()

    run(scenario())


# ---------------------------------------------------------------- false services


def test_a_service_without_the_certificate_of_the_run_is_refused() -> None:
    async def scenario() -> None:
        async with local_service(is_started=False) as host:
            invalid_identities = [
                (host.identity(signer=MALLORY), "signed by"),
                (replace(host.identity(), tls=create_tls()), "for other keys"),
            ]
            for identity, reason in invalid_identities:
                with pytest.raises(ConfigError, match=reason):
                    await host.start(identity=identity)
                await host.stop()

            await host.start()
            assert host.server is not None
            genuine = host.server.identity
            forged_certificate = host.certificate(signer=MALLORY)
            host.server.identity = replace(genuine, signed_certificate=forged_certificate)
            with pytest.raises(IntegrityError, match="no valid certificate"):
                await host.client().describe()

            host.server.identity = genuine
            host.manifest = host.manifest.model_copy(update={"name": "another"})
            with pytest.raises(ManifestMismatch, match="the run served at"):
                await host.client().describe()

    run(scenario())


def test_a_client_refuses_entries_that_another_key_signed() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            session = await client.attend(hello())
            host.service.signed_log.key = MALLORY
            await host.trainer(BOB)
            with pytest.raises(IntegrityError, match="not signed by the run's averaging service"):
                await client.log()
            with pytest.raises(IntegrityError, match="not signed by the run's averaging service"):
                await receive(session, log.SignedEntries)
            await session.close()

    run(scenario())


def test_a_taken_port_missing_credentials_and_another_version_are_reported() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            with pytest.raises(PortTaken):
                await AveragingServer(host.identity(), host.service).start(host.address)
            with pytest.raises(Refused, match="join the run first"):
                await host.client(token=b"").attend(hello())

            client = await host.trainer()
            assert client.is_attached is False
            async with client._shared_channel() as pinned:
                old_version = ((rpc.PROTOCOL_KEY, "1"),)
                call = rpc.multicallable(pinned.channel, "Join")(b"", metadata=old_version)
                with pytest.raises(VersionMismatch, match="the caller 1"):
                    with client_errors(host.address, call):
                        await call

    run(scenario())


# ---------------------------------------------------------------- a service restored from a backup


async def reconnect(client: AveragingClient, message: Hello, entries: Sequence[bytes] = ()) -> None:
    """Reconnects like a peer whose stream broke, and that has these entries of the log."""

    async def entries_after(number: int) -> Sequence[bytes]:
        return entries[number:]

    session = ServiceSession(
        message.peer,
        client,
        Recorder(),
        lambda: message,
        lambda _: None,
        entries_after,
        was_admitted=True,
    )
    running = asyncio.create_task(session.run())
    await until(lambda: session.view.peers or running.done())
    if running.done():
        await running
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("has_token", [True, False])
def test_a_peer_that_the_service_does_not_know_joins_again(has_token: bool) -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            await host.stop(num_kept_entries=1)
            await host.start(host.address)
            if not has_token:
                client = host.client(token=b"", credentials=client.credentials)
            await reconnect(client, hello())
            assert host.peer_ids == [ALICE.peer_id]

    run(scenario())


def test_a_service_gets_its_missing_entries_from_a_peer() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            session = await client.attend(hello(position=1, has_weights=True))
            for num_rounds in range(3):
                await session.send(report(num_rounds, num_rounds + 1, ALICE))
                await receive_commit(session)
            await session.close()
            entries = host.entries

            await host.stop(num_kept_entries=len(entries) - 2)
            await host.start(host.address)
            newest = digest_of_entry(entries[-1])
            message = hello(position=len(entries), entry_hash=newest, has_weights=True)
            await reconnect(client, message, entries)
            assert host.entries == entries
            assert host.service.coordinator.fragment_states[FRAGMENT].weights == weights_after(3)

    run(scenario())
