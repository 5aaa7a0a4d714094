"""No message of another peer or of the host ends a peer, or changes a file outside its folder."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, get_args

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.averaging import frames, rpc
from decentra.averaging.client import AveragingClient, RunStatus
from decentra.averaging.error_mapping import client_errors
from decentra.deltas.compression.packet import encode_packet
from decentra.errors import DecentraError, Refused
from decentra.gossip import messages as stream_messages
from decentra.gossip.exchange import Exchange
from decentra.gossip.framing import LENGTH_BYTES
from decentra.gossip.messages import Introduction
from decentra.gossip.network import GossipNetwork
from decentra.gossip.p2p.daemon import Stream
from decentra.gossip.service_pipe import ServicePipes
from decentra.host.rollback_plan import plan_rollback
from decentra.ids import FragmentId, PeerId, compute_digest
from decentra.monitoring.status import build_status
from decentra.pb import averaging_pb2 as pb
from decentra.protocol import log, messages, requests, serialization
from decentra.protocol.auth.signed_log import SignedLog, sign_entries
from decentra.protocol.log_encoding import parse_entry
from decentra.protocol.messages import (
    Counters,
    DeltaId,
    Diagnostics,
    Heartbeat,
    Hello,
    IncludedDelta,
    Plan,
    Rejected,
    Role,
    SwarmView,
    UpdateReport,
)
from decentra.protocol.requests import (
    DeltaHeader,
    GetLog,
    GetSwarm,
    PutDeltas,
    PutUpdates,
    SwarmReport,
)
from decentra.protocol.run_state import RunState
from decentra.protocol.shards import ShardGrant
from decentra.protocol.validation import MAX_DELTA_TOKENS
from decentra.runs.exporting.export import pull
from decentra.runs.reading import peer_survey
from decentra.runtime.transport.protobuf import dump
from tests.adversarial.readers import check_readers, check_status
from tests.support import coordinating
from tests.support.extremes import (
    ADDRESSES,
    EXPENSIVE,
    MESSAGES,
    corrupted,
    extreme,
    extreme_instance,
    pack,
)
from tests.support.hosting import DEADLINE_S, Guest, Hosted, hosted, new_run, run_scenario
from tests.support.local_nodes import RUN, eventually, local_nodes
from tests.support.local_service import chunks_of
from tests.support.processes import Command, LocalCluster

pytestmark = pytest.mark.hypothesis

DENSE = FragmentId("dense/0")
JUNK = bytes(4096)  # follows each request, as the packets that it may announce
REQUESTS = list(dict.fromkeys([*get_args(requests.PeerRequest), *frames.UPLOADS_BY_TAG.values()]))
STATE_MESSAGES = (Plan, SwarmView, Rejected, ShardGrant)
ENTRIES = get_args(log.Entry)
# What may change below the test's folder.
STATE_PATHS = ("run/host", "run/losses.csv", "victim", "mallory", "logs", "state")


def test_the_tests_of_extreme_messages_leave_out_none() -> None:
    to_service = [Hello, *frames.PEER_MESSAGES_BY_TAG.values()]
    to_peers = [*REQUESTS, *STATE_MESSAGES, *ENTRIES]
    to_readers = [Diagnostics, SwarmReport, messages.RestorePoints]
    covered = {"Share"}  # it follows from the log, and is never sent
    for cls in (*to_service, *to_peers, *to_readers):
        covered |= serialization.json_schema(cls)["$defs"].keys()
    modules = (messages.__name__, requests.__name__)
    assert {cls.__name__ for cls in MESSAGES if cls.__module__ in modules} <= covered


@given(extreme_instance(messages.RestorePoints))
def test_no_list_of_restore_points_makes_a_rollback_take_another_round(
    stored: messages.RestorePoints,
) -> None:
    coordinator, _ = coordinating.started(coordinating.manifest(), coordinating.ANNA)
    coordinating.merge(coordinator, 1, coordinating.ANNA)
    if any(point.round == 0 for point in stored.points):
        assert (
            plan_rollback(
                coordinator.manifest, coordinator.state, stored.points, to_round=0
            ).command.round
            == 0
        )
        return
    with pytest.raises(Refused, match="does not have round 0"):
        plan_rollback(coordinator.manifest, coordinator.state, stored.points, to_round=0)


@dataclass
class Scene:
    """A host, a trusted peer that is the victim, and a trusted trainer that is hostile.

    Attributes:
        process: The victim's, if it does not run in the test's own.
    """

    host: Hosted
    victim: PeerId
    process: Command | None
    mallory: Guest
    network: GossipNetwork
    addresses: dict[PeerId, tuple[str, ...]]

    @property
    def known_texts(self) -> list[str]:
        peers = [self.victim, self.host.state.host, self.mallory.key.peer_id]
        return [*self.host.state.fragment_states, *peers, "p", self.host.state.term.id]

    @property
    def exchange(self) -> Exchange:
        credentials = self.mallory.client.credentials
        return Exchange(self.network, lambda: credentials, self.addresses.__getitem__)

    def check_alive(self) -> None:
        self.host.check_alive()
        if self.process is not None:
            assert self.process.is_running, self.process.tail()
            assert "Traceback" not in self.process.err, self.process.err[-4000:]

    async def check_answers(self) -> None:
        """Asserts that the victim and the host's peer still serve others."""
        for peer in self.addresses:
            assert await self.exchange.ask(peer, GetSwarm())
        self.check_alive()


def files_outside_of_state(root: Path) -> dict[Path, bytes]:
    folders = [root / "a/b/c" / name for name in STATE_PATHS]
    files = [path for path in root.rglob("*") if not any(map(path.is_relative_to, folders))]
    return {path: path.read_bytes() for path in files if path.is_file()}


@asynccontextmanager
async def open_scene(root: Path, *, is_trainer: bool) -> AsyncIterator[Scene]:
    folder = root / "a/b/c"  # so that paths with ".." stay below the root
    async with hosted(new_run(folder), with_storage_peer=True) as host:
        invite = host.invite(is_trusted=True)
        process = None
        if is_trainer:
            cluster = host.stack.enter_context(LocalCluster(folder))
            process = cluster.peer("join", invite.encode(), "victim").start()
            await host.until(lambda: host.state.num_commits or not process.is_running)
        else:
            await host.start(await host.open_peer(invite, folder / "victim"))
        victim = host.state.find_member("victim").peer
        peers = host.running.service.coordinator.peers
        addresses = {peer: peers[peer].addresses for peer in (victim, host.state.host)}

        mallory, network = await host.admit_with_node(invite, folder / "mallory", Role.TRAINER)
        await host.greet(mallory, Hello(mallory.key.peer_id, "p", Role.TRAINER, "", ADDRESSES))
        files_before = files_outside_of_state(root)
        scene = Scene(host, victim, process, mallory, network, addresses)
        yield scene
        await scene.check_answers()
        assert files_outside_of_state(root) == files_before


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    """Hypothesis calls a test many times, so the event loop has to outlive each call."""
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(params=["storage", pytest.param("trainer", marks=pytest.mark.trial)])
def scene(
    request: pytest.FixtureRequest, runner: asyncio.Runner, tmp_path: Path
) -> Iterator[Scene]:
    stack = AsyncExitStack()
    opening = open_scene(tmp_path, is_trainer=request.param == "trainer")
    yield runner.run(stack.enter_async_context(opening))
    runner.run(stack.aclose())


# ---------------------------------------------------------------- from a peer


def framed(packed: bytes) -> bytes:
    return len(packed).to_bytes(LENGTH_BYTES, "big") + packed


async def send_over_grpc(guest: Guest, request: bytes) -> None:
    first = dump(pb.Frame(messages=[request]))
    async with guest.client._shared_channel() as pinned:
        metadata = guest.client._metadata
        with suppress(DecentraError), client_errors(pinned.address):
            upload = rpc.multicallable(pinned.channel, "Upload")
            await upload(iter([first, dump(pb.Frame(data=JUNK))]), metadata=metadata)
        # The host holds a request for a blob that it expects.
        with suppress(DecentraError), client_errors(pinned.address):
            get_blob = rpc.multicallable(pinned.channel, "GetBlob")
            await get_blob(first, metadata=metadata, timeout=0.2).read()


async def send_over_p2p(scene: Scene, *packed: bytes) -> None:
    """Sends frames to the victim, and waits a moment for the first byte of its answer."""
    scene.network.close()
    stream, _ = await scene.network.open(scene.victim, scene.addresses[scene.victim])
    stream.writer.write(b"".join(map(framed, packed)) + JUNK)
    with suppress(OSError):
        await asyncio.wait_for(stream.reader.read(1), 0.2)
    stream.abort()


async def send_valid_packets(scene: Scene, header: DeltaHeader, report: UpdateReport) -> None:
    """Sends a delta and an update that count, so that their other fields reach the log."""
    host = scene.host
    state = host.state
    mallory = scene.mallory
    await mallory.session.send(Heartbeat(state.number, Counters()))
    layout = host.storage_peer.replica.weights.layout[DENSE]
    values_N = torch.full((layout.num_elements,), 1e-6)
    packet = encode_packet(layout, values_N, state.rules.codecs.deltas)

    def next_delta_id() -> DeltaId:
        newest = state.newest_delta(mallory.key.peer_id, DENSE)
        sequence_number = 1 if newest is None else newest.sequence_number + 1
        return DeltaId("p", sequence_number, 0, state.term.id, header.delta_id.round)

    header = replace(header, fragment=DENSE, delta_id=next_delta_id(), num_bytes=len(packet))
    for deltas in (header, replace(header, tokens=(MAX_DELTA_TOKENS,))):
        request = PutDeltas((deltas,))
        with suppress(DecentraError):
            await mallory.client.upload(request, chunks_of(packet))
        with suppress(DecentraError):
            await scene.exchange.request(scene.victim, request, pytest.fail, chunks_of(packet))

    report = replace(report, fragment=DENSE, update=compute_digest(packet), num_bytes=len(packet))
    delta = IncludedDelta(mallory.key.peer_id, next_delta_id(), MAX_DELTA_TOKENS)
    for update in (report, replace(report, included=(delta,), tokens=(MAX_DELTA_TOKENS,))):
        request = PutUpdates((replace(update, start=state.fragment_states[DENSE].entry),))
        with suppress(DecentraError):
            await mallory.client.upload(request, chunks_of(packet))


@pytest.mark.slow
def test_all_are_alive_and_pull_works_after_extreme_requests(
    runner: asyncio.Runner, scene: Scene, tmp_path_factory: pytest.TempPathFactory
) -> None:
    introduction = serialization.pack(Introduction(scene.mallory.client.credentials))
    known = scene.known_texts

    @given(st.data())
    @settings(max_examples=5, **EXPENSIVE)
    def send_all_kinds(data: st.DataObject) -> None:
        for cls in (*REQUESTS, Introduction):
            valid = data.draw(extreme(cls, known))
            for fields in (valid, data.draw(corrupted(valid))):
                packed = pack(cls, fields)
                runner.run(send_over_grpc(scene.mallory, packed))
                before = () if cls is Introduction else (introduction,)
                runner.run(send_over_p2p(scene, *before, packed))
        header = data.draw(extreme_instance(DeltaHeader, known))
        report = data.draw(extreme_instance(UpdateReport, known))
        runner.run(send_valid_packets(scene, header, report))

    send_all_kinds()
    scene.check_alive()
    host = scene.host
    runner.run(host.until(lambda: host.state.newest_delta(scene.mallory.key.peer_id, DENSE)))
    assert runner.run(pull(host.invite(), tmp_path_factory.mktemp("model")))["ok"]
    runner.run(check_readers(host))


@pytest.mark.parametrize("scene", ["storage"], indirect=True)
def test_the_host_does_not_wait_for_an_entry_that_a_reducer_has_made_up(
    runner: asyncio.Runner, scene: Scene
) -> None:
    report = UpdateReport(
        fragment=DENSE,
        start=1 << 40,
        reducer=scene.mallory.key.peer_id,
        update=compute_digest(b"x"),
        num_bytes=1,
        included=(),
        tokens=(1,),
    )
    with pytest.raises(DecentraError, match="does not have the entry"):
        runner.run(scene.mallory.client.upload(PutUpdates((report,)), chunks_of(b"x")))


def test_an_extreme_answer_only_fails_its_request(runner: asyncio.Runner, tmp_path: Path) -> None:
    answers: list[bytes] = []

    async def answer(_caller: PeerId, stream: Stream) -> None:
        stream.writer.write(framed(answers[-1]) + JUNK)
        await stream.writer.drain()

    stack = AsyncExitStack()
    nodes = runner.run(stack.enter_async_context(local_nodes(tmp_path)))
    mallory = runner.run(nodes.start("mallory"))
    runner.run(GossipNetwork(mallory, RUN).serve(answer))
    network = GossipNetwork(runner.run(nodes.start("anna")), RUN)
    exchange = Exchange(network, bytes, lambda _: mallory.addresses)

    @given(st.data())
    @settings(max_examples=10, **EXPENSIVE)
    def ask(data: st.DataObject) -> None:
        for cls in stream_messages.ANSWERS.values():
            valid = data.draw(extreme(cls))
            for fields in (valid, data.draw(corrupted(valid))):
                answers.append(pack(cls, fields))
                with suppress(DecentraError):
                    runner.run(exchange.ask(mallory.peer_id, GetSwarm()))
                network.close()

    try:
        ask()
    finally:
        runner.run(stack.aclose())


# ---------------------------------------------------------------- from the host


def as_acceptable(entry: log.Entry, state: RunState, kept: set[str]) -> log.Entry:
    """Changes what would make a peer refuse an entry, or the ids in `kept`, with good reason."""
    fragments = sorted(state.fragment_states)
    match entry:
        case log.Snapshot():
            drawn = entry.fragment_states or tuple(state.fragment_states.values())
            return replace(
                entry,
                term=state.term,
                certificate=state.certificate,
                fragment_states=tuple(replace(drawn[0], fragment=name) for name in fragments),
                merged_deltas=tuple((peer, delta, (0,)) for peer, delta, _ in entry.merged_deltas),
                revoked=tuple((state.revoked | set(entry.revoked)) - kept),
                stages=(),
            )
        case log.Commit():
            updates = [update for update in entry.updates if update.fragment in fragments]
            return replace(entry, updates=tuple(replace(item, senders=(0,)) for item in updates))
        case log.Revocation() if entry.subject in kept:
            return replace(entry, subject="..")
    return entry


async def send_entry(scene: Scene, signed_log: SignedLog, entry: log.Entry) -> bool:
    """Sends an entry and waits until the victim has it. Returns False if no log can take it."""
    service = scene.host.running.service
    signed = sign_entries(service.key, service.trust.run_id, signed_log.position, [entry])
    try:
        signed_log.extend(signed)
    except DecentraError:
        return False
    for mailbox in service._mailboxes.values():
        mailbox.put_entries(*signed)

    async def has_entry() -> bool:
        scene.check_alive()
        try:
            await scene.exchange.ask(scene.victim, GetLog(signed_log.position))
        except Refused:
            return False
        return True

    await eventually(has_entry, DEADLINE_S, f"the victim has the entry ({entry.TAG})")
    return True


@pytest.mark.slow
def test_peers_and_readers_survive_extreme_messages_of_the_host(
    runner: asyncio.Runner, scene: Scene
) -> None:
    host = scene.host
    service = host.running.service
    known = scene.known_texts
    mallory = scene.mallory.key.peer_id
    kept = {mallory, host.state.members[mallory].rights.invite}

    # From here on the test speaks for the service, with its key and on its streams.
    host.tasks.remove(host.running.service_task)
    host.running.service_task.cancel()
    runner.run(asyncio.wait([host.running.service_task]))
    signed_log = service.signed_log
    taken = set()

    @given(st.data())
    @settings(max_examples=6, **EXPENSIVE)
    def send_all_kinds(data: st.DataObject) -> None:
        drawn: dict[type, Any] = {}
        for cls in (*STATE_MESSAGES, Diagnostics, SwarmReport):
            drawn[cls] = data.draw(extreme_instance(cls, known))
        # A peer serves nobody until it is listed, and leaves a run that ends.
        record = replace(drawn[SwarmReport].me, is_live=True)
        listed = [replace(record, peer=peer) for peer in (mallory, *scene.addresses)]
        swarm = drawn[SwarmView]
        peers = (*swarm.peers, *listed)
        drawn[SwarmView] = replace(swarm, peers=peers, gone=(), is_stopping=False, is_over=False)
        for mailbox in service._mailboxes.values():
            for cls in STATE_MESSAGES:
                mailbox.put(drawn[cls])
        for cls in ENTRIES:
            entry = as_acceptable(data.draw(extreme_instance(cls, known)), signed_log.state, kept)
            if runner.run(send_entry(scene, signed_log, entry)):
                taken.add(cls)

        state = signed_log.state
        check_status(
            build_status(
                RunStatus(scene.host.running.manifest, state, drawn[SwarmView], drawn[Diagnostics])
            )
        )
        survey = peer_survey._combine(
            scene.host.running.manifest,
            {mallory: peer_survey._Answer(signed_log, drawn[SwarmReport])},
        )
        check_status(build_status(survey.status))

    send_all_kinds()
    assert taken == set(ENTRIES) - {log.Staged}, "only the run key can sign a stage"


@given(st.data())
@settings(max_examples=5, **EXPENSIVE)
def test_a_corrupted_message_of_the_host_is_refused_or_valid(data: st.DataObject) -> None:
    for cls in (*frames.SERVICE_MESSAGES_BY_TAG.values(), *ENTRIES):
        packed = pack(cls, data.draw(extreme(cls).flatmap(corrupted)))
        with suppress(DecentraError):
            frames.parse_service_frame(dump(pb.Frame(messages=[packed])))
        with suppress(DecentraError):
            parse_entry(b"1 0 " + packed)


def test_odd_addresses_of_the_service_are_passed_over(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with hosted(new_run(tmp_path)) as host:
            trust = host.running.service.trust
            token = host.invite().token
            direct = [address for address in ADDRESSES if "circuit" not in address]
            for odd in (direct, ADDRESSES):
                pipes = ServicePipes()
                client = AveragingClient([*odd, host.address], trust, token=token, pipes=pipes)
                host.stack.push_async_callback(client.close)
                _, channel = await client.describe()
                assert channel.address == host.address

    run_scenario(scenario())
