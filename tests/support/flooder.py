"""Carries out one attack of `floods.py` on a host on loopback, at a low priority.

    python -m tests.support.flooder ATTACK INVITE RUN_DIR FOLDER MAX_SECONDS KEYS [--same-invite]

Its first line is JSON with the ids of its keys; the attack has begun then. SIGUSR2 asks for a line
with the outcomes of its calls so far. SIGUSR1 then says that it has been revoked. It begins no more
calls, goes on with the open ones, and ends with a line that also says what it still had. It waits
at most MAX_SECONDS for each signal.

Of RUN_DIR it reads only the manifest and the layout, which every peer may download.
"""

import argparse
import asyncio
import itertools
import json
import logging
import os
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from decentra.averaging import rpc
from decentra.averaging.client import AveragingClient
from decentra.errors import DecentraError
from decentra.gossip.framing import LENGTH_BYTES, receive_bytes, receive_message
from decentra.gossip.messages import ANSWERS, Chunk, Introduction
from decentra.gossip.network import GossipNetwork
from decentra.gossip.p2p.address import parse_node_address
from decentra.gossip.p2p.daemon import Stream
from decentra.gossip.p2p.node import GossipNode
from decentra.protocol import serialization, timing
from decentra.protocol.auth.credentials import Ownership, TrustChain, sign_statement
from decentra.protocol.auth.invite import Invite, parse_invite
from decentra.protocol.auth.keys import load_or_create_key
from decentra.protocol.messages import Counters, Heartbeat, Role
from decentra.protocol.requests import PutLog
from decentra.runs.run_dir import RunDir
from decentra.runtime.transport import limits
from decentra.runtime.transport.hostnames import LOOPBACK, split_address
from tests.support.floods import (
    ATTACKS,
    MEMBER_ROLES,
    PROCESS,
    READER,
    TRANSPORT_MANNERS,
    Attack,
    Contents,
    Kind,
    Manner,
    frame_of,
)
from tests.support.raw_grpc import RawCall, RawConnection, Tally, framed
from tests.support.recorder import Recorder

# A real attacker has a machine of its own. At 19 it would hardly run beside other tests.
NICENESS = 7
MIN_CONNECTIONS = 8
CONNECTIONS_PER_KEY = 2
CALLS_PER_CONNECTION = 32
NUM_P2P_STREAMS = 16  # with more than the host allows, each would evict an earlier one
NUM_SHORT_P2P_STREAMS = 48
NUM_PIPELINED = 64  # requests on a p2p stream whose answers are not read
MAX_REPEATS = 1_000_000  # of any loop
NUM_TRICKLED_BYTES = 512
TRICKLE_S = 0.5
HEARTBEAT_S = 0.5
RETRY_S = 0.05
POLL_S = 0.02
CLOSED_WITHIN_S = 5.0  # after the revocation
# The end of a p2p stream lies behind its unread answers, so those are read after this time.
P2P_UNREAD_S = 1.5
LATE_READ_S = 1.0
BROKEN = (OSError, asyncio.IncompleteReadError, DecentraError)


@dataclass
class Caller:
    """One hostile key, with what it shows to the service and to peers."""

    contents: Contents
    key_file: Path
    credentials: bytes
    metadata: rpc.Metadata


@dataclass
class Flooder:
    """Has the tasks and the connections of one attack. All of them end with `stack`."""

    attack: Attack
    invite: Invite
    stack: AsyncExitStack
    tally: Tally = field(default_factory=Tally)
    revocation_is_next: asyncio.Event = field(default_factory=asyncio.Event)
    revoked: asyncio.Event = field(default_factory=asyncio.Event)
    _reads_answers: asyncio.Event = field(default_factory=asyncio.Event)
    _connections: set[RawConnection] = field(default_factory=set)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)

    async def begin(self, callers: Sequence[Caller]) -> None:
        """Starts the tasks that attack."""
        if self.attack.manner is not Manner.UNREAD:
            self._reads_answers.set()
        kind = self.attack.kinds[0]
        members = [caller for caller in callers if caller.contents.role in MEMBER_ROLES]
        if kind.is_p2p:
            await self._begin_p2p(callers)
        elif kind.is_stream_message:
            for caller in members:
                self._repeat(self._send_messages, caller)
        else:
            num_connections = max(MIN_CONNECTIONS, CONNECTIONS_PER_KEY * len(callers))
            for number in range(num_connections):
                caller = callers[number * len(callers) // num_connections]
                self._repeat(self._use_connection, caller, number % 2 == 1)
        if all(kind.method != "Connect" for kind in self.attack.kinds):
            for caller in members:
                self._repeat(self._stay_present, caller)
        self.stack.push_async_callback(self._end_tasks)
        async with asyncio.timeout(timing.CALL_S):
            while not self.tally.sent_bytes:  # noqa: ASYNC110 - a count has no event
                await asyncio.sleep(POLL_S)

    async def check_revocation(self, caller: Caller) -> dict[str, Any]:
        """Waits until all calls have ended, and then tries to get more bytes."""
        began_s = time.monotonic()
        if self.attack.kinds[0].is_p2p:
            asyncio.get_running_loop().call_later(P2P_UNREAD_S, self._reads_answers.set)
        await self._wait_until_closed(CLOSED_WITHIN_S)
        figures = {"closed_s": time.monotonic() - began_s, "num_open": len(self.tally.open_calls)}

        received_bytes = self.tally.received_bytes
        for connection in self._connections:
            connection.read_answers()
        late_tally = Tally()
        with suppress(*BROKEN):
            async with asyncio.timeout(CLOSED_WITHIN_S):
                connection = await RawConnection.open(self._port, late_tally)
                await self._call(connection, caller, Kind("GetBlob"))
        await self._wait_until_closed(LATE_READ_S)
        late_bytes = self.tally.received_bytes - received_bytes + late_tally.received_bytes
        return {**figures, "late_bytes": late_bytes}

    async def _wait_until_closed(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self.tally.open_calls:  # noqa: ASYNC110 - a set has no event
                    await asyncio.sleep(POLL_S)

    def _repeat(self, step: Callable[..., Awaitable[None]], *args: Any) -> None:
        async def repeat() -> None:
            for _ in self._until_revoked():
                try:
                    await step(*args)
                except BROKEN:
                    await asyncio.sleep(RETRY_S)

        self._tasks.append(asyncio.create_task(repeat()))

    def _until_revoked(self) -> Iterator[int]:
        return itertools.takewhile(lambda _: not self.revoked.is_set(), range(MAX_REPEATS))

    async def _end_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    # ---------------------------------------------------------------- the service's port

    @property
    def _port(self) -> int:
        return split_address(self.invite.services[0])[1]

    async def _connect(self) -> RawConnection:
        reads_answers = self._reads_answers.is_set()
        connection = await RawConnection.open(self._port, self.tally, reads_answers=reads_answers)
        self._connections = {connection, *(each for each in self._connections if each.is_open)}
        return connection

    async def _use_connection(self, caller: Caller, is_padded: bool) -> None:
        """Makes calls until the host closes the connection."""
        connection = await self._connect()
        kinds = itertools.cycle(self.attack.kinds)
        if self.attack.manner is Manner.RECONNECT:
            for _ in self._until_revoked():
                # After the revocation, the host treats a new connection as unauthenticated and
                # keeps it for `UNADMITTED_S`. Only the calls that began earlier must end at once.
                if not self.revocation_is_next.is_set():
                    await self._call(connection, caller, next(kinds))
                connection = await self._connect()  # the host has to close the old one
            return

        async def make_calls() -> None:
            for _ in self._until_revoked():
                if not connection.is_open:
                    return
                await self._call(connection, caller, next(kinds), is_padded=is_padded)
                await connection.drain()

        # The first call shows the credentials. Before that, the limits for strangers hold.
        first = connection.begin("Describe", caller.metadata)
        connection.finish(first)  # without a request, so that the answer needs no window
        await first.ended.wait()
        self.tally.outcomes.subtract([first.outcome])
        await _run_all([make_calls() for _ in range(CALLS_PER_CONNECTION)])

    async def _call(
        self, connection: RawConnection, caller: Caller, kind: Kind, *, is_padded: bool = False
    ) -> None:
        manner = Manner.FLOOD if self.revoked.is_set() else self.attack.manner
        *messages, last = caller.contents.call(kind)
        call = connection.begin(kind.method, caller.metadata)
        if manner is Manner.CANCEL:
            await connection.send(call, framed([*messages, last][0]))
            connection.cancel(call)
            return
        for message in messages:
            await connection.send(call, framed(message))
        if manner is Manner.TRICKLE:
            await _trickle(connection, call, _LARGEST_MESSAGE if is_padded else framed(last))
        else:
            await connection.send(call, framed(last))
        connection.finish(call)
        await call.ended.wait()

    async def _open_stream(self, caller: Caller) -> tuple[RawConnection, RawCall]:
        connection = await self._connect()
        call = connection.begin("Connect", caller.metadata)
        await connection.send(call, framed(caller.contents.hello()))
        return connection, call

    async def _send_messages(self, caller: Caller) -> None:
        connection, call = await self._open_stream(caller)
        cls = self.attack.kinds[0].message
        frames = [framed(caller.contents.full_frame(cls)) for _ in range(2)]
        for frame in itertools.islice(itertools.cycle(frames), MAX_REPEATS):
            if call.ended.is_set():
                break
            if self.attack.manner is Manner.TRICKLE:
                await _trickle(connection, call, frame)
            else:
                await connection.send(call, frame)
            await connection.drain()
        connection.close()

    async def _stay_present(self, caller: Caller) -> None:
        """Only a peer that is present may deliver deltas."""
        connection, call = await self._open_stream(caller)
        for _ in range(MAX_REPEATS):
            await connection.send(call, framed(frame_of(Heartbeat(0, Counters()))))
            if await _is_set_within(call.ended, HEARTBEAT_S):
                break
        connection.close()

    # ---------------------------------------------------------------- the p2p port

    async def _begin_p2p(self, callers: Sequence[Caller]) -> None:
        """Each key needs a daemon, so only one of each role takes part."""
        networks = []
        for caller in {caller.contents.role: caller for caller in reversed(callers)}.values():
            node = await GossipNode.start(caller.key_file, listen=(), events=Recorder())
            self.stack.push_async_callback(node.close)
            networks.append((caller, GossipNetwork(node, self.invite.run_id)))
        are_short = self.attack.manner in TRANSPORT_MANNERS
        num_streams = NUM_SHORT_P2P_STREAMS if are_short else NUM_P2P_STREAMS
        for (caller, network), _ in itertools.product(networks, range(num_streams)):
            self._repeat(self._use_stream, caller, network, itertools.cycle(self.attack.kinds))

    async def _use_stream(
        self, caller: Caller, network: GossipNetwork, kinds: Iterator[Kind]
    ) -> None:
        host = parse_node_address(self.invite.bootstrap[0]).peer
        stream, _ = await network.open(host, self.invite.bootstrap)
        self.tally.open_calls.add(stream)
        try:
            stream.writer.write(_p2p_frame(Introduction(caller.credentials)))
            await self._make_requests(stream, caller.contents, next(kinds))
        except BROKEN:
            self.tally.outcomes["closed"] += 1
        finally:
            self.tally.open_calls.remove(stream)
            stream.abort()

    async def _make_requests(self, stream: Stream, contents: Contents, kind: Kind) -> None:
        def next_request() -> bytes:
            request = contents.message(kind.message)
            return b"".join([_p2p_frame(request), *contents.packets_of(request)])

        async def write(data: bytes) -> None:
            stream.writer.write(data)
            await stream.writer.drain()
            self.tally.sent_bytes += len(data)

        async def write_slowly(data: bytes) -> None:
            for part in _trickled_parts(data):
                await write(part)
                await asyncio.sleep(TRICKLE_S)

        async def write_many() -> None:
            for _ in range(NUM_PIPELINED):
                await write(next_request())

        match self.attack.manner:
            case Manner.FLOOD:
                for _ in range(MAX_REPEATS):
                    await write(next_request())
                    await self._read_answer(stream)
            case Manner.TRICKLE:
                await _run_all([write_slowly(next_request()), self._read_to_end(stream)])
            case Manner.UNREAD:
                await _run_all([write_many(), self._read_to_end(stream)])
            case Manner.CANCEL:
                await write(next_request())
                self.tally.outcomes["cancelled"] += 1
            case Manner.RECONNECT:
                await write(next_request())
                await self._read_answer(stream)

    async def _read_to_end(self, stream: Stream) -> None:
        await self._reads_answers.wait()
        for _ in range(MAX_REPEATS):
            await self._read_answer(stream)

    async def _read_answer(self, stream: Stream) -> None:
        while isinstance(answer := await receive_message(stream, ANSWERS, None), Chunk):
            chunk = await receive_bytes(stream, answer.num_bytes)
            self.tally.received_bytes += len(chunk)
        self.tally.outcomes["Refused" if answer.refusal else "ok"] += 1


_LARGEST_MESSAGE = framed(bytes(limits.MAX_MESSAGE_BYTES))  # it is never completed


def _trickled_parts(data: bytes) -> list[memoryview]:
    """Returns most of a request at once, and then each of its last bytes."""
    view = memoryview(data)
    first = max(1, len(data) - NUM_TRICKLED_BYTES)
    return [view[:first], *(view[index : index + 1] for index in range(first, len(data)))]


async def _trickle(connection: RawConnection, call: RawCall, data: bytes) -> None:
    for part in _trickled_parts(data):
        await connection.send(call, part)
        if await _is_set_within(call.ended, TRICKLE_S):
            return


def _p2p_frame(message: Any) -> bytes:
    packed = serialization.pack(message)
    return len(packed).to_bytes(LENGTH_BYTES) + packed


async def _is_set_within(event: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        await asyncio.wait_for(event.wait(), timeout_s)
    return event.is_set()


async def _run_all(coroutines: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Runs coroutines together, and raises the first error as it is."""
    try:
        async with asyncio.TaskGroup() as group:
            for coroutine in coroutines:
                group.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


# ---------------------------------------------------------------- joining


async def join(attack: Attack, invite: Invite, args: argparse.Namespace) -> list[Caller]:
    """Returns the hostile keys. On the invite of honest peers they have an observer beside them."""
    roles = [attack.role] * args.num_keys
    if args.same_invite and attack.role in MEMBER_ROLES:
        roles.append(Role.OBSERVER)
    run = RunDir(args.run_dir)
    manifest = run.manifest()
    fragment = max(run.layout(manifest).fragments, key=lambda each: each.num_elements)
    trust = TrustChain(invite.run_id, invite.run_public)
    reader = AveragingClient(invite.services, trust, token=invite.token)
    state = (await reader.status(manifest, with_counters=False)).state
    entries = await reader.log() if Kind("Upload", PutLog) in attack.kinds else ()
    await reader.close()

    callers = []
    for number, role in enumerate(roles):
        key_file = args.folder / f"{number}.key"
        key = load_or_create_key(key_file)
        contents = Contents(key, role, invite.token, invite.run_id, state, fragment, entries)
        contents.makes_keys = not args.same_invite
        callers.append(Caller(contents, key_file, b"", rpc.make_metadata(token=invite.token)))
    # Rounds wait for half of the trainers, so more would stop them without any flood.
    callers[0].contents.claims_weights = all(kind.method == "Connect" for kind in attack.kinds)
    return await asyncio.gather(*(_admit(caller, invite, trust) for caller in callers))


async def _admit(caller: Caller, invite: Invite, trust: TrustChain) -> Caller:
    key = caller.contents.key
    if caller.contents.role == READER:
        return caller
    client = AveragingClient(invite.services, trust, key=key, token=invite.token)
    await client.join(Role(caller.contents.role), PROCESS, f"m{key.peer_id[-8:]}")
    await client.close()
    ownership = sign_statement(key, invite.run_id, Ownership())
    metadata = rpc.make_metadata(client.credentials, invite.token, ownership)
    return replace(caller, credentials=client.credentials, metadata=metadata)


async def carry_out(args: argparse.Namespace) -> None:
    attack = ATTACKS[args.attack]
    invite = parse_invite(args.invite)
    assert all(LOOPBACK in address for address in (*invite.services, *invite.bootstrap))
    callers = await join(attack, invite, args)
    async with AsyncExitStack() as stack:
        flooder = Flooder(attack, invite, stack)
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGUSR2, flooder.revocation_is_next.set)
        loop.add_signal_handler(signal.SIGUSR1, flooder.revoked.set)
        await flooder.begin(callers)
        _lower_priority()
        print(json.dumps({"keys": [caller.contents.key.peer_id for caller in callers]}), flush=True)
        await asyncio.wait_for(flooder.revocation_is_next.wait(), args.max_seconds)
        tally = flooder.tally
        figures: dict[str, Any] = {
            "outcomes": {**+tally.outcomes, "open": len(tally.open_calls)},
            "sent_bytes": tally.sent_bytes,
            "received_bytes": tally.received_bytes,
        }
        print(json.dumps(figures), flush=True)
        await asyncio.wait_for(flooder.revoked.wait(), args.max_seconds)
        figures["is_final"] = True
        if not (args.same_invite and attack.role == READER):  # it has no key to revoke
            figures |= await flooder.check_revocation(callers[0])
    print(json.dumps(figures), flush=True)


def _lower_priority() -> None:
    """Reaches all threads of this process and of its daemons, and Linux's group of its session."""
    os.setpriority(os.PRIO_PGRP, 0, NICENESS)
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(NICENESS))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("attack", choices=ATTACKS, metavar="ATTACK")
    parser.add_argument("invite")
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("folder", type=Path, help="for its keys")
    parser.add_argument("max_seconds", type=float)
    parser.add_argument("num_keys", type=int)
    parser.add_argument("--same-invite", action="store_true", help="honest peers have it too")
    args = parser.parse_args()
    args.folder.mkdir(parents=True, exist_ok=True)
    if os.getpgrp() != os.getpid():
        os.setpgrp()  # the priority of its group is lowered
    logging.getLogger("asyncio").setLevel(logging.ERROR)  # it warns of each write that is too late
    asyncio.run(carry_out(args))


if __name__ == "__main__":
    main()
