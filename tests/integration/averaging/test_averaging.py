"""The averaging service over real gRPC: it serves honest peers, and refuses every forgery."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from decentra.averaging import rpc
from decentra.averaging.client import AveragingClient, GrpcSession
from decentra.averaging.frames import pack_frames
from decentra.averaging.rollbacks import RollbackCommand
from decentra.averaging.server import MAX_MALFORMED_FRAMES, AveragingServer
from decentra.averaging.tls import create_tls
from decentra.config.resolve import resolve
from decentra.errors import (
    ConfigError,
    DecentraError,
    DuplicateProcess,
    IntegrityError,
    LogBehind,
    ManifestMismatch,
    PortTaken,
    Refused,
    RejectedPayload,
    Revoked,
    RunOver,
    Unreachable,
)
from decentra.ids import Digest, RunId, compute_digest
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log, serialization
from decentra.protocol.auth.credentials import (
    Admission,
    Certificate,
    Join,
    pack_credentials,
    sign_bytes,
    sign_statement,
)
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.auth.signed_log import SignedLog, sign_entries
from decentra.protocol.log_encoding import SignedEntries
from decentra.protocol.messages import (
    Counters,
    DeltaId,
    Goodbye,
    Heartbeat,
    Hello,
    IncludedDelta,
    LogPosition,
    Rejected,
    Role,
    SwarmView,
    Term,
    UpdateReport,
)
from decentra.protocol.requests import DeltaHeader, GetBlob, PutDeltas, PutLog
from decentra.runtime.transport import limits
from decentra.runtime.transport.protobuf import dump
from tests.support.local_service import (
    ALICE,
    BLOB,
    BOB,
    FRAGMENT,
    HOST,
    MALLORY,
    RUN_KEY,
    SERVICE_KEY,
    LocalService,
    NoEvaluations,
    chunks_of,
    connect_and_await_plan,
    hello,
    local_service,
    receive,
    receive_until_error,
    run,
    until,
)

OTHER_RUN = RunId("f" * 64)


GET_BLOB = GetBlob(compute_digest(BLOB))
NEW_WEIGHTS = Digest("c" * 64)


def log_of(host: LocalService, entries: Sequence[bytes]) -> SignedLog:
    signed_log = SignedLog(resolve(host.manifest), host.trust)
    signed_log.extend(entries)
    return signed_log


async def commit_update(host: LocalService, sender: Keypair = ALICE) -> None:
    """Has the host's peer report an update with the delta of a trainer that is connected."""
    state = host.service.signed_log.state
    included = IncludedDelta(sender.peer_id, DeltaId("p", 1, term_id=state.term.id), 64)
    start = state.fragment_states[FRAGMENT].entry
    report = UpdateReport(
        FRAGMENT, start, HOST.peer_id, Digest("b" * 64), 10, (included,), (64,), weights=NEW_WEIGHTS
    )
    session = await host.connect_host()
    await session.send(report)
    await until(lambda: state.num_commits)


async def download(client: AveragingClient, request: GetBlob = GET_BLOB) -> bytes:
    blob = bytearray()
    await client.get_blob(request, blob.extend)
    return bytes(blob)


def put_deltas(*sizes: int) -> PutDeltas:
    return PutDeltas(
        tuple(DeltaHeader(FRAGMENT, DeltaId("p", 1), num_bytes=size) for size in sizes)
    )


async def assert_can_connect(client: AveragingClient) -> None:
    session = await client.connect(hello())
    await session.close()


# ---------------------------------------------------------------- honest peers


def test_a_peer_joins_commits_an_update_and_reads_the_run() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            manifest, _ = await client.describe()
            assert manifest == host.manifest

            session = await client.connect(hello())
            await commit_update(host)
            signed_log = log_of(host, ())
            while not signed_log.state.num_commits:
                batch = await receive(session, SignedEntries)
                signed_log.extend(batch.entries)
            assert signed_log.state.fragment_states[FRAGMENT].weights == NEW_WEIGHTS

            status = await client.status(manifest)
            assert "somebody" in [peer.name for peer in status.swarm.peers]
            assert status.state.snapshot() == signed_log.state.snapshot()
            assert await client.log() == host.entries
            await session.close()

    run(scenario())


def test_a_peer_downloads_blobs_and_uploads_deltas() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            assert await download(client) == BLOB
            assert await download(client, replace(GET_BLOB, offset=100_000)) == BLOB[100_000:]

            await client.upload(put_deltas(len(BLOB), 0, 5), chunks_of(BLOB, b"small"))
            assert host.host_peer.packets == [BLOB, b"", b"small"]
            assert set(host.host_peer.callers) == {ALICE.peer_id}

            with pytest.raises(RejectedPayload, match="a packet of 4 bytes"):
                await client.upload(put_deltas(4), chunks_of(b"small"))
            with pytest.raises(Unreachable, match="ended"):
                await client.upload(put_deltas(6), chunks_of(b"small"))

    run(scenario())


@pytest.mark.slow
def test_the_reason_for_a_refusal_reaches_a_peer_that_is_still_uploading() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            await client.command(RUN_KEY, "revoke", ALICE.peer_id)
            packets = [BLOB] * 40
            for _ in range(10):
                with pytest.raises(Revoked):
                    await client.upload(put_deltas(*map(len, packets)), chunks_of(*packets))

    run(scenario())


def test_a_caller_that_is_revoked_or_not_admitted_gets_no_blob() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            alice = await host.trainer()
            bob = await host.trainer(BOB)
            assert await download(bob) == BLOB
            await alice.command(RUN_KEY, "revoke", BOB.peer_id)
            host.host_peer.callers.clear()

            admission = Admission(MALLORY.peer_id, Role.TRAINER)
            self_signed = sign_statement(MALLORY, host.manifest.run_id(), admission)
            forged = pack_credentials(host.certificate(), self_signed)
            callers = [
                (bob, "revoked"),  # on the connection that it had before
                (host.client(BOB, credentials=alice.credentials), "signed by"),
                (host.client(MALLORY, token=b""), "join the run first"),
                (host.client(MALLORY), "join the run first"),  # an invite alone is not enough
                (host.client(MALLORY, credentials=forged), "signed by"),
            ]
            for client, reason in callers:
                with pytest.raises(Refused, match=reason):
                    await download(client)
                with pytest.raises(Refused, match=reason):
                    await client.upload(put_deltas(1), chunks_of(b"x"))
            assert not host.host_peer.callers

    run(scenario())


def test_no_stream_outlives_its_server() -> None:
    """Otherwise gRPC prints a traceback for each stream when Ctrl-C ends the host."""

    async def scenario() -> None:
        async with local_service() as host:
            session = await connect_and_await_plan(await host.trainer(), hello())
            assert host.server is not None
            await host.server.close()
            assert not host.service._mailboxes
            await session.close()

    run(scenario())


def test_a_peer_connects_again_after_a_restart_of_the_service() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            session = await client.connect(hello())
            await host.stop()
            with pytest.raises(Unreachable):
                await receive(session, Rejected)
            await session.close()
            with pytest.raises(Unreachable):
                await client.connect(hello())

            await host.start(host.address)
            host.skip_wait()
            session = await client.connect(hello(name="another"))
            swarm = await receive(session, SwarmView)
            names = [peer.name for peer in swarm.peers]
            assert "somebody" in names, "the service knows the peer from its log"
            await session.close()

    run(scenario())


def test_a_second_process_with_the_same_identity_is_refused() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            first = await host.trainer()
            second = host.client()
            session = await first.connect(hello())
            with pytest.raises(DuplicateProcess, match="in use by a running process"):
                await second.join(Role.TRAINER, "another", "somebody")
            second.credentials = first.credentials
            with pytest.raises(DuplicateProcess):
                await connect_and_await_plan(second, hello(process="another"))
            await session.send(Heartbeat(1, Counters()))
            await session.close()

    run(scenario())


def test_a_peer_gets_its_missing_entries_or_else_the_snapshot() -> None:
    async def entries_for(client: AveragingClient, position: LogPosition) -> list[bytes]:
        session = await client.connect(hello(position=position))
        message = await receive(session, SignedEntries)
        await session.close()
        return list(message.entries)

    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            first = log_of(host, host.entries[:1]).position
            assert await entries_for(client, first) == host.entries[1:]

            # The peer has a different log, or none.
            for position in (replace(first, digest=NEW_WEIGHTS), LogPosition()):
                assert await entries_for(client, position) == host.entries
            with pytest.raises(LogBehind):
                await entries_for(client, replace(first, number=99))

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
        (signed_join(host, expires_in_s=3e7), "has expired, or is valid for more"),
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


async def assert_connect_refused(
    host: LocalService, first_frame: bytes, credentials: bytes, reason: str
) -> None:
    async with host.client()._shared_channel() as pinned:
        call = rpc.multicallable(pinned.channel, "Connect")(metadata=rpc.make_metadata(credentials))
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
                (hello_frame(ALICE, run_id, hello(BOB)), "handshake identifies"),
                (hello_frame(ALICE, OTHER_RUN, hello()), "run"),
                (hello_frame(ALICE, run_id, hello(), expires_in_s=-30), "expired"),
                (next(pack_frames([Goodbye("")])), "."),
                (b"\xff" * 50, "."),
                (hello_frame(ALICE, run_id, hello(role=Role.STORAGE)), "admitted as a trainer"),
            ]
            for frame, reason in forged_hellos:
                await assert_connect_refused(host, frame, client.credentials, reason)

            # Mallory signs her own admission, or has one that is not in the service's log.
            frame = hello_frame(MALLORY, run_id, hello(MALLORY))
            for signer, reason in ((MALLORY, "signed by"), (SERVICE_KEY, "not a peer")):
                admission = sign_statement(signer, run_id, Admission(MALLORY.peer_id, Role.TRAINER))
                credentials = pack_credentials(host.certificate(), admission)
                await assert_connect_refused(host, frame, credentials, reason)

            await assert_can_connect(client)

    run(scenario())


def test_malformed_frames_are_rejected_and_finally_end_the_stream() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            session = await client.connect(hello())
            await session._write(b"\xff")
            rejection = await receive(session, Rejected)
            assert rejection.reason == "malformed"

            await session.send(Heartbeat(1, Counters()))
            for _ in range(MAX_MALFORMED_FRAMES - 1):
                await session._write(b"\xff")
            with pytest.raises(Refused, match="messages on this stream were rejected"):
                await receive_until_error(session)
            await assert_can_connect(client)

    run(scenario())


def test_an_oversized_request_fails_cleanly_and_a_burst_of_messages_arrives_whole() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            async with client._shared_channel() as pinned:
                with pytest.raises(DecentraError):
                    await pinned.call("Join", bytes(limits.MAX_MESSAGE_BYTES + 100))

            session = await client.connect(hello())
            for step in range(400):
                await session.send(Heartbeat(step, Counters(num_steps=step)))
            await until(lambda: host.record_of(ALICE).counters.num_steps == 399)
            await session.close()

    run(scenario())


# ---------------------------------------------------------------- the organiser's commands


def test_only_the_run_key_can_revoke_peers_and_stop_the_run() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            alice = await host.trainer()
            bob = await host.trainer(BOB)
            session = await bob.connect(hello(BOB))
            with pytest.raises(Refused, match="signed by"):
                await alice.command(MALLORY, "stop", "mine")
            with pytest.raises(Refused, match="does not support the command"):
                await alice.command(RUN_KEY, "dance")

            assert BOB.peer_id in await alice.command(RUN_KEY, "revoke", BOB.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await receive_until_error(session)
            with pytest.raises(Refused, match="revoked"):
                await bob.join(Role.TRAINER, "p", "bob")

            assert "enough" in await alice.command(RUN_KEY, "stop", "enough")
            host_session = await host.connect_host()
            await host_session.send(Heartbeat(1, Counters()))  # it has the last weights
            await until(lambda: b" ended " in host.entries[-1])
            with pytest.raises(RunOver, match="enough"):
                await host.trainer(MALLORY)
            assert "already ended" in await alice.command(RUN_KEY, "stop", "again")
            with pytest.raises(Refused, match="already ended"):
                await alice.command(RUN_KEY, "rollback", str(RollbackCommand(1)))

    run(scenario())


def test_revoking_an_invite_excludes_its_peers_at_once_and_after_a_restart() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            alice = await host.trainer()
            bob = await host.trainer(BOB)
            session = await connect_and_await_plan(bob, hello(BOB))
            bobs_invite_id = host.service.signed_log.state.members[BOB.peer_id].rights.invite
            assert "somebody-2" in await alice.command(RUN_KEY, "revoke", bobs_invite_id)
            with pytest.raises(Refused, match="revoked"):
                await receive_until_error(session)

            await host.stop()
            await host.start()
            with pytest.raises(Refused, match="revoked"):
                await host.client(BOB, credentials=bob.credentials).status(host.manifest)
            await host.client(ALICE, credentials=alice.credentials).status(host.manifest)

    run(scenario())


# ---------------------------------------------------------------- false services


def test_a_service_without_the_certificate_of_the_run_is_refused() -> None:
    async def scenario() -> None:
        async with local_service(is_started=False) as host:
            invalid_identities = [
                (host.identity(signer=MALLORY), "signed by"),
                (replace(host.identity(), tls=create_tls()), "does not match its keys"),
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
            signed_log = host.service.signed_log
            run_id = host.manifest.run_id()
            forged = sign_entries(MALLORY, run_id, signed_log.position, [log.Stopping("")])
            signed_log._tail += forged
            with pytest.raises(IntegrityError, match="not signed by the run's service"):
                await client.status(host.manifest)

    run(scenario())


def test_a_taken_port_and_missing_credentials_are_reported() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            second = AveragingServer(host.identity(), host.service, NoEvaluations())
            with pytest.raises(PortTaken):
                await second.start(host.address)
            with pytest.raises(Refused, match="join the run first"):
                await host.client(token=b"").connect(hello())

    run(scenario())


# ---------------------------------------------------------------- a service restored from a backup


@pytest.mark.parametrize("has_token", [True, False])
def test_a_peer_that_the_service_does_not_know_joins_again(has_token: bool) -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            await host.stop(num_kept_entries=1)
            await host.start(host.address)
            if not has_token:
                client = host.client(token=b"", credentials=client.credentials)
            host.skip_wait()
            await assert_can_connect(client)
            assert host.peer_ids == [ALICE.peer_id]

    run(scenario())


def test_an_admission_of_a_replaced_host_gives_no_rights() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            run_id = host.manifest.run_id()
            old_key = Keypair.generate()
            certificate = sign_statement(RUN_KEY, run_id, Certificate(old_key.public, bytes(32)))
            admission = Admission(MALLORY.peer_id, Role.TRAINER, log.Rights("x", is_trusted=True))
            credentials = pack_credentials(certificate, sign_statement(old_key, run_id, admission))

            uninvited = host.client(MALLORY, token=b"", credentials=credentials)
            with pytest.raises(Refused, match="invited peers only"):
                await uninvited.join(Role.TRAINER, "p", "mallory")
            await host.client(MALLORY, credentials=credentials).join(Role.TRAINER, "p", "mallory")
            assert not host.service.coordinator.state.is_trusted(MALLORY.peer_id)

    run(scenario())


def test_a_client_does_not_call_a_host_that_was_replaced() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            await client.update_term(Term(generation=1), [host.address])
            for call in (client.connect(hello()), client.describe()):
                with pytest.raises(Unreachable, match="was replaced"):
                    await call

    run(scenario())


def test_a_service_gets_its_missing_entries_from_a_peer() -> None:
    async def scenario() -> None:
        async with local_service() as host:
            client = await host.trainer()
            session = await client.connect(hello())
            await commit_update(host)
            await session.close()
            entries = host.entries
            message = hello(position=log_of(host, entries).position)

            await host.stop(num_kept_entries=2)
            await host.start(host.address)
            with pytest.raises(LogBehind):
                await client.connect(message)
            await client.upload(PutLog(tuple(map(len, entries))), chunks_of(*entries))
            session, _ = await asyncio.gather(client.connect(message), host.connect_host())
            await session.close()
            assert host.entries[: len(entries)] == entries
            assert host.service.signed_log.state.fragment_states[FRAGMENT].weights == NEW_WEIGHTS

    run(scenario())
