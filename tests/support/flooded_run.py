"""A real host with two honest trainers in an async run, and what an attack does to them."""

import asyncio
import json
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decentra import Swarm
from decentra.averaging.client import AveragingClient, RunStatus
from decentra.host.admin_client import AdminClient
from decentra.monitoring.status import build_status
from decentra.protocol import delta_status, log
from decentra.protocol.auth.credentials import Token, TrustChain, get_token
from decentra.protocol.auth.invite import Invite, parse_invite
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.log_encoding import HashChain, parse_link, without_signature
from decentra.protocol.names import Subject, SubjectKind
from decentra.runs.reading.sources import HostOrPeers
from decentra.runs.run_dir import RunDir
from decentra.runtime.transport import limits
from decentra.storage.contacts import CONTACTS_FILE
from decentra.storage.replica_state import STATE_FILE
from tests.support import steady_peer
from tests.support.floods import Attack
from tests.support.process_usage import anonymous_bytes, cpu_s_by_pid, process_tree
from tests.support.processes import DEADLINE_S, Command, LocalCluster

HONEST = ("anna", "ben")
DENSE = "dense/0"
PACKET_BYTES = 4 * 1024 * 512
SPARE_USES = 16  # of an attacker's invite, beside its keys
RISING_FRACTION = 1 / 3  # of an attack, in which it uses up what is free. The rest is steady.
POLL_S = 0.05
STATUS_POLL_S = 0.2
FLOODER = "tests.support.flooder"
# Commits enlarge the first two. The contacts are replaced, so their growth is no rate.
UNCOUNTED_FILES = ("log.db", STATE_FILE, CONTACTS_FILE)


@dataclass(frozen=True)
class Reading:
    """The host at one moment.

    Attributes:
        time_s: When `status` answered.
        status_s: How long that took.
        status: Its answer.
        file_bytes: The host's files, without folders and `UNCOUNTED_FILES`.
        num_output_chars: What it has printed so far.
        cpu_s: Its CPU time so far.
    """

    time_s: float
    status_s: float
    status: RunStatus
    file_bytes: int
    num_output_chars: int
    cpu_s: float


@dataclass(frozen=True)
class Period:
    """What happened between two readings.

    Attributes:
        duration_s: The time between them.
        cpu_s: The host's CPU time.
        num_rounds: The merged deltas of the honest peer that has fewer.
        log_bytes: The signed entries, without commits and snapshots.
        file_bytes: The growth of `Reading.file_bytes`.
        events: The lines that the host has printed, each with the name of its event.
    """

    duration_s: float
    cpu_s: float
    num_rounds: int
    log_bytes: int
    file_bytes: int
    events: Sequence[tuple[str, str]]


@dataclass(frozen=True)
class Outcome:
    """What one attack did.

    Attributes:
        whole: The time from before the attacker joined until the order.
        steady: The last part of that.
        absent: The honest peers that counted as absent at some time.
        status_s: The slowest `status`.
        order_s: How long `revoke` or `stop` took.
        memory_before_bytes: The host's memory before the attack, with its p2p daemon.
        peak_memory_bytes: The most during the attack.
        attacker: The last line of `flooder.py`; empty after a `stop`.
    """

    whole: Period
    steady: Period
    absent: set[str]
    status_s: float
    order_s: float
    memory_before_bytes: int
    peak_memory_bytes: int
    attacker: dict[str, Any]


@dataclass
class FloodedRun:
    """Lets one attacker after the other into a run. Every wait fails after `DEADLINE_S`.

    Attributes:
        invite: That of the honest peers.
        is_invite_shared: Attackers come with that invite too, and only their keys are revoked.
        num_keys: How many peers an attacker has.
    """

    cluster: LocalCluster
    run: RunDir
    host: Command
    invite: Invite
    is_invite_shared: bool
    num_keys: int

    async def attack(
        self, attack: Attack, duration_s: float, *, min_rounds: int = 0, stops: bool = False
    ) -> Outcome:
        """Runs an attack, and revokes the attacker while it goes on.

        Args:
            attack: What the attacker does.
            duration_s: The time until the order.
            min_rounds: The attack also lasts until each honest peer has made so many rounds.
            stops: The order is `stop`, which ends the run.
        """
        first = await self.read()
        invite = self.invite if self.is_invite_shared else self._new_invite()
        async with self.sampling_memory() as memory_bytes:
            flooder, keys = await self._start_flooder(attack, invite, duration_s)
            await asyncio.sleep(RISING_FRACTION * duration_s)
            risen = await self.read()
            await asyncio.sleep((1 - RISING_FRACTION) * duration_s)
            if min_rounds:
                await self.wait_for_rounds(risen, min_rounds)
            last = await self.read()
            if stops:
                order_s = await _timed(AdminClient(self.run).stop("the measurement is over"))
            else:
                # The revocation ends the attacker's calls, so it counts the open ones before that.
                flooder.signal(signal.SIGUSR2)
                await _line_with("outcomes", flooder)
                order_s = await self._revoke_party(invite, keys)
                flooder.signal(signal.SIGUSR1)
        result = {} if stops else await _line_with("is_final", flooder)
        flooder.kill()  # an interpreter takes long to end at a low priority

        absent = {event["name"] for event in self._events_since(first, "peer-left")}
        for reading in (risen, last):
            absent |= {peer.name for peer in reading.status.swarm.peers if not peer.is_live}
        assert not self._events_since(first, "service-fault"), self.host.tail()
        assert not self._events_since(first, "stream-failed"), self.host.tail()
        return Outcome(
            whole=await self.period(first, last),
            steady=await self.period(risen, last),
            absent=absent & set(HONEST),
            status_s=max(risen.status_s, last.status_s),
            order_s=order_s,
            memory_before_bytes=memory_bytes[0],
            peak_memory_bytes=max(memory_bytes),
            attacker=result,
        )

    async def read(self) -> Reading:
        """Makes the calls of `decentra status RUN_DIR`."""
        began_s = time.monotonic()
        async with asyncio.timeout(DEADLINE_S), HostOrPeers(self.run.invite()) as source:
            status = await source.live_status()
            now_s = time.monotonic()
        build_status(status, run_dir=self.run.root)
        return Reading(
            time_s=now_s,
            status_s=now_s - began_s,
            status=status,
            file_bytes=self._file_bytes(),
            num_output_chars=len(self.host.err),
            cpu_s=sum(cpu_s_by_pid(self.host.process.pid).values()),
        )

    async def period(self, first: Reading, last: Reading) -> Period:
        signed_entries = await self._entries(first.status.state.number, last.status.state.number)
        members = last.status.state.members
        num_deltas = dict.fromkeys(HONEST, 0)
        log_bytes = 0
        for signed, entry in signed_entries:
            if not isinstance(entry, log.Commit | log.Snapshot):
                log_bytes += len(signed)
            for peer, fragment, _ in delta_status.iter_merged_deltas(entry):
                if fragment == DENSE and members[peer].name in HONEST:
                    num_deltas[members[peer].name] += 1
        lines = self.host.err[first.num_output_chars : last.num_output_chars].splitlines()
        return Period(
            duration_s=last.time_s - first.time_s,
            cpu_s=last.cpu_s - first.cpu_s,
            num_rounds=min(num_deltas.values()),
            log_bytes=log_bytes,
            file_bytes=last.file_bytes - first.file_bytes,
            events=[(_event_in(line).get("event", ""), line) for line in lines],
        )

    async def wait_for_rounds(self, since: Reading, num_rounds: int) -> None:
        """Waits until each honest peer has had so many deltas merged."""
        deadline_s = time.monotonic() + DEADLINE_S
        while (await self.period(since, await self.read())).num_rounds < num_rounds:
            tails = "\n".join(command.tail() for command in self.cluster.commands[:3])
            assert time.monotonic() < deadline_s, f"the honest peers make no rounds\n{tails}"
            await asyncio.sleep(STATUS_POLL_S)

    async def time_harmless_revocation(self) -> float:
        """Returns how long it takes to revoke a key that nobody has."""
        return await self._revoke(Subject(SubjectKind.ID, Keypair.generate().peer_id))

    @asynccontextmanager
    async def sampling_memory(self) -> AsyncIterator[list[int]]:
        """Yields a list of the host's memory in bytes, which grows during the block."""
        pids = [process.pid for process in process_tree(self.host.process.pid)]
        samples = [sum(map(anonymous_bytes, pids))]

        async def sample() -> None:
            while self.host.is_running:
                await asyncio.sleep(POLL_S)
                samples.append(sum(map(anonymous_bytes, pids)))

        sampling = asyncio.create_task(sample())
        try:
            yield samples
        finally:
            sampling.cancel()

    def _new_invite(self) -> Invite:
        addresses = {"bootstrap": self.invite.bootstrap, "services": self.invite.services}
        return self.run.make_invite(Token(self.num_keys + SPARE_USES, expires_at_s=0), **addresses)

    async def _start_flooder(
        self, attack: Attack, invite: Invite, duration_s: float
    ) -> tuple[Command, list[str]]:
        """Returns the attacker and the ids of its keys, once its attack has begun."""
        name = f"flooder{len(self.cluster.commands)}"
        args = [attack.name, invite.encode(), str(self.run.root), str(self.cluster.root / name)]
        args += [str(duration_s + 2 * DEADLINE_S), str(self.num_keys)]
        if self.is_invite_shared:
            args.append("--same-invite")
        flooder = self.cluster.command(name, *args)
        flooder.module = ("-m", FLOODER)
        flooder.env["GRPC_ENABLE_FORK_SUPPORT"] = "0"
        flooder.start()
        return flooder, (await _line_with("keys", flooder))["keys"]

    async def _revoke_party(self, invite: Invite, keys: Sequence[str]) -> float:
        subjects = [Subject(SubjectKind.INVITE, get_token(invite).id)]
        if self.is_invite_shared:
            subjects = [Subject(SubjectKind.ID, key) for key in keys]
        return max([await self._revoke(subject) for subject in subjects])

    async def _revoke(self, subject: Subject) -> float:
        return await _timed(AdminClient(self.run).revoke(subject))

    async def _entries(self, after: int, last: int) -> list[tuple[bytes, log.Entry]]:
        """Returns the entries up to the number `last`, each signed and parsed."""
        if last == after:
            return []
        invite = self.run.invite()
        trust = TrustChain(invite.run_id, invite.run_public)
        client = AveragingClient(invite.services, trust, token=invite.token)
        try:
            signed_entries = await client.log(after, min(last - after, limits.MAX_ENTRIES_PER_CALL))
        finally:
            await client.close()
        _, previous_hash = parse_link(without_signature(signed_entries[0]))
        chain = HashChain(after, previous_hash)
        return [(each, chain.accept(without_signature(each)).entry) for each in signed_entries]

    def _events_since(self, reading: Reading, name: str) -> list[dict[str, Any]]:
        lines = self.host.err[reading.num_output_chars :].splitlines()
        return [event for event in map(_event_in, lines) if event.get("event") == name]

    def _file_bytes(self) -> int:
        num_bytes = 0
        for path in self.run.host.iterdir():
            with suppress(FileNotFoundError):
                if path.is_file() and not path.name.startswith(UNCOUNTED_FILES):
                    num_bytes += path.stat().st_size
        return num_bytes


@contextmanager
def flooded_run(
    folder: Path, *, lease_s: float, is_invite_shared: bool = False, num_keys: int = 1
) -> Iterator[FloodedRun]:
    """Starts the host and the honest peers, and waits for their first rounds.

    Args:
        folder: Gets all files.
        lease_s: Only a lease that is shorter than an attack can run out during it.
        is_invite_shared: See `FloodedRun`.
        num_keys: The same.
    """
    run = RunDir(folder / "run")
    rounds = {"inner_steps": steady_peer.INNER_STEPS, "min_interval_s": 0}
    rounds |= {"heartbeat_s": lease_s / 4, "lease_s": lease_s}
    settings = {"codec": {"name": "fp32"}, "rounds": rounds}
    settings["admission"] = {"max_peers": max(64, len(HONEST) + num_keys)}
    model = steady_peer.make_model()
    Swarm.create(run.root, model, mode="async", experts="experts", settings=settings)
    with LocalCluster(folder) as cluster:
        host = cluster.host(run).start()
        addresses = parse_invite(cluster.invite_of(host))
        token = Token(uses=1000, expires_at_s=0)
        invite = run.make_invite(token, bootstrap=addresses.bootstrap, services=addresses.services)
        for name in HONEST:
            peer = cluster.command(name, invite.encode(), name, str(folder / name))
            peer.module = ("-m", steady_peer.__name__)
            peer.start()
        cluster.wait_for_rounds(host, 1)
        flooded = FloodedRun(cluster, run, host, invite, is_invite_shared, num_keys)
        asyncio.run(flooded.wait_for_rounds(asyncio.run(flooded.read()), num_rounds=3))
        yield flooded


async def _line_with(key: str, flooder: Command) -> dict[str, Any]:
    """Waits until an attacker has printed a line with this key."""
    async with asyncio.timeout(DEADLINE_S):
        while flooder.is_running and key not in flooder.last_json():  # noqa: ASYNC110 - a file
            await asyncio.sleep(POLL_S)
    assert key in flooder.last_json(), flooder.tail()
    return flooder.last_json()


async def _timed(order: Awaitable[object]) -> float:
    began_s = time.monotonic()
    await asyncio.wait_for(order, DEADLINE_S)
    return time.monotonic() - began_s


def _event_in(line: str) -> dict[str, Any]:
    """Returns the fields of a line of the host's output; none if it is no JSON object."""
    with suppress(ValueError):
        return json.loads(line) if line.startswith("{") else {}
    return {}
