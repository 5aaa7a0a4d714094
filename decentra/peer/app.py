"""One peer's process, from an invite to its last word: beside a training loop, or as a storage peer."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentra.auth.credentials import NextRun, sign_statement, verify_statement
from decentra.auth.invite import Invite, parse_invite
from decentra.auth.keys import Keypair
from decentra.config import PeerConfig, bytes_per_s
from decentra.errors import ConfigError, DecentraError, ExitCode, IntegrityError, Unreachable
from decentra.gossip.pacer import Pacer
from decentra.ids import FragmentId, PeerId, RunId, digest_of
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.monitoring.logs import LogEvents
from decentra.peer.agent import Agent
from decentra.peer.metrics import figures_of
from decentra.peer.ports import Ports
from decentra.protocol.bounds import as_addresses
from decentra.protocol.messages import NO_PEER, Hello, Role
from decentra.runs.access import (
    PeerNetwork,
    RunAccess,
    follow_service,
    gossip_network,
    open_access,
    own_name,
)
from decentra.runs.peer_state import SHARE_FILE, claim_state_dir, note_share_size
from decentra.runtime.event_loop import StopRequest, locked_dir, run_chore
from decentra.runtime.system import Events, Worker
from decentra.storage.files import Blobs, Folder
from decentra.storage.log_store import LogStore
from decentra.storage.personalised import Part, PersonalisedWeights

if TYPE_CHECKING:
    from decentra.gossip.network import GossipNetwork

METRICS_S, SWEEP_S = 1.0, 300.0
COPY_FILE = "log.db"
NEXT_INVITE_PREFIX = "next-invite-"
RUN_FILE = "run"
RUN_KEY_FILE = "run-public-key"
HAND_IN_S = 90.0  # less than ``swarm.beside.LEAVING_S``
HERE_ALREADY = "a peer of this name takes part from this machine already; give this one another --name or --dir"


async def run_peer(
    invite: Invite,
    config: PeerConfig,
    stop: StopRequest,
    inherited: Sequence[int],
    patience_s: float,
) -> dict[str, Any]:
    """Take part until the run is over, the loop has done its steps, or Ctrl-C. Returns what this
    peer contributed.

    ``inherited``: descriptors of a socket to a training loop and of the memory that holds vectors;
    none: a storage peer.
    """
    async with AsyncExitStack() as stack:
        loop = await TrainerProxy.connect(inherited, stop.set) if inherited else None
        if loop is not None:
            stack.push_async_callback(loop.close)
        root, config = (
            claim_state_dir(invite.run_id, config),
            config.model_copy(update={"name": config.name or own_name()}),
        )
        events, began_s = LogEvents(run=invite.run_id[:8], peer=config.name), time.monotonic()
        stack.enter_context(locked_dir(root, HERE_ALREADY))
        begin_anew_for(root, invite, is_chosen_by_user=config.dir is not None)
        access = await open_access(stack, invite, config, root, events, patience_s)
        if loop is not None:
            loop.start(access.layout, access.key.peer_id)
        agent = await open_peer(stack, access, config, root, events, loop)
        stop.on_stop(
            lambda reason: agent.leave(reason, is_crash=loop is not None and loop.has_crashed)
        )
        reason = await agent.run()
        result, swarm = _result(agent, invite, root, reason, began_s), agent.connection.swarm
        # its model ends with the run's weights where this peer has the last ones
        if loop is not None:
            has_last = agent.has_given_all or (swarm.is_over and agent.replica.is_up_to_date)
            await loop.stop(
                {f: one.values_N for f, one in agent.replica.weights.items()} if has_last else None,
                result,
            )
            await _hand_in(agent, access.key, invite.run_id)
        if swarm.is_over and agent.is_at_host and swarm.host not in (NO_PEER, agent.connection.me):
            # the host serves the result; the identity stays
            shutil.rmtree(root / "blobs", ignore_errors=True)
            Folder(root).delete("state")
    events.emit("leaving", reason=reason)
    return result


async def _hand_in(agent: Agent, key: Keypair, run: RunId) -> None:
    """Give the host this peer's version. Where that fails, the host has the one from before."""
    progress, applied, host = (
        agent.replica.progress,
        agent.replica.applied,
        agent.connection.swarm.host,
    )

    def encode() -> Mapping[FragmentId, bytes]:
        return {fragment: packet for fragment, one in progress.items() if (packet := one.part())}

    try:
        async with asyncio.timeout(HAND_IN_S):
            if packets := await agent.ports.compute(encode):
                parts = tuple(
                    Part(fragment, digest_of(packet), applied[fragment].num_resets)
                    for fragment, packet in packets.items()
                )
                version, size_mb = (
                    PersonalisedWeights(agent.name, parts),
                    sum(map(len, packets.values())) / 1e6,
                )
                agent.ports.events.emit(
                    "hands-in", reason=f"hands in its version of the model, {size_mb:.2f} MB"
                )
                await agent.exchange.hand_in(host, sign_statement(key, run, version, 0), packets)
    except (DecentraError, OSError, TimeoutError) as error:
        agent.ports.events.emit(
            "operation-failed",
            what="handing in this peer's version",
            reason=str(error) or type(error).__name__,
        )


def _result(
    agent: Agent, invite: Invite, root: Path, reason: str, began_s: float
) -> dict[str, Any]:
    counters, swarm, me = agent.counters(), agent.connection.swarm, agent.connection.me
    return {
        "ok": True,
        "is_over": swarm.is_over,
        "reason": reason,
        "exit_code": int(ExitCode.OK),
        "run": invite.run_id,
        "next_invite_file": _save_next_invite(swarm.next_run, invite, root, agent.ports.events),
        "peer": me,
        "name": agent.name,
        "num_steps": counters.num_steps,
        "num_tokens": counters.num_tokens,
        "loss": counters.loss,
        "sent_bytes": counters.sent_bytes,
        "received_bytes": counters.received_bytes,
        "seconds": round(time.monotonic() - began_s, 1),
        "experts": list(agent.connection.peer(me).experts),
        "weights": {f: one.digest for f, one in agent.replica.weights.items()},
        "state_dir": str(root),
    }


def _save_next_invite(order: bytes, invite: Invite, root: Path, events: Events) -> str:
    """Checks the order to go on in another run, and writes its invite where only this user reads.

    Returns the path of that file; empty without an order that the run key has signed.
    """
    if not order:
        return ""
    try:
        next_run, _ = verify_statement(NextRun, order, invite.run_id, invite.run_public)
        line = parse_invite(next_run.invite).encode().encode()
        # The user may have joined with an earlier such file, which must keep leading to its run.
        name = NEXT_INVITE_PREFIX + digest_of(line)[:32]
        Folder(root).replace(name, line)
    except (DecentraError, OSError) as error:
        reason = f"ignores the order to go on in another run: {error}"
        events.emit("operation-failed", what="reading the next run's invite", reason=reason)
        return ""
    return str((root / name).absolute())


def begin_anew_for(root: Path, invite: Invite, *, is_chosen_by_user: bool) -> None:
    """Deletes the weights of another run in a folder that the user chose. The identity stays.

    Raises:
        ConfigError: The invite imitates the run that has this folder. Any observer of a run can
            write an invite with its id, or with the start of it, which names the default folder.
    """
    folder = Folder(root)
    earlier_run = folder.read(RUN_FILE)
    is_same_run = earlier_run == invite.run_id.encode()
    is_same_key = folder.read(RUN_KEY_FILE) in (None, invite.run_public)
    has_other_key = is_same_run and not is_same_key
    has_similar_id = earlier_run is not None and not is_same_run and not is_chosen_by_user
    if has_other_key or has_similar_id:
        raise ConfigError(
            f"{root} belongs to another run than this invite, although their ids look the same. "
            "One of the two invites is forged: ask the organiser which one is real"
        )
    folder.replace(RUN_KEY_FILE, invite.run_public)
    if not is_same_run:
        shutil.rmtree(root / "blobs", ignore_errors=True)
        for name in ("state", "layout", COPY_FILE, SHARE_FILE):
            folder.delete(name)
        folder.replace(RUN_FILE, invite.run_id.encode())


async def open_peer(
    stack: AsyncExitStack,
    access: RunAccess,
    config: PeerConfig,
    root: Path,
    events: Events,
    loop: TrainerProxy | None = None,
    host_blobs: Blobs | None = None,
) -> Agent:
    """An agent over the real network and disk, with the chores that go on beside it until the stack
    is closed.

    ``host_blobs``: of the host's storage peer, which needs no copy of the log.
    """
    gossip: GossipNetwork | None = None
    if not config.through_host:
        try:
            gossip = await stack.enter_async_context(
                gossip_network(root, access.invite, config, events)
            )
        except (ImportError, Unreachable) as error:
            if config.role == "storage":
                raise ConfigError(
                    f"a storage peer serves others over p2p, which does not run here ({error})"
                ) from None
            events.emit(
                "through-host",
                reason=f"p2p does not run on this machine ({error}); the host relays all traffic of this peer",
            )
    addresses = () if gossip is None else as_addresses(gossip.node.addresses)
    hello = Hello(
        access.key.peer_id,
        access.process,
        Role(config.role),
        config.peer_name,
        addresses,
        experts=config.experts,
        num_experts=config.num_experts,
        may_reduce=bool(addresses) and config.up is None,
    )
    worker, blobs = Worker(is_large=access.layout.is_large), host_blobs or Blobs(root / "blobs")
    stack.callback(worker.close)
    network = PeerNetwork(gossip, access.client, lambda: agent.connection.swarm.host)
    copy = None if host_blobs else stack.enter_context(closing(open_copy(root / COPY_FILE, events)))
    ports = Ports(access.client, network, blobs, Folder(root), copy, worker, events)

    def check_credentials(peer: PeerId, credentials: bytes) -> str:
        admission = access.trust.check_credentials(credentials, peer)
        # the host's storage peer shares the service's list of revocations
        if host_blobs is None and not agent.connection.peers:
            raise Unreachable("this peer has just started and does not know yet who is revoked")
        if gossip is not None:
            gossip.node.admit(peer)
        return admission.token

    agent = Agent(
        access.manifest,
        access.layout,
        hello,
        ports,
        loop,
        credentials=lambda: access.client.credentials,
        was_welcome=access.was_peer,
        check=check_credentials,
        up=None if config.up is None else Pacer(bytes_per_s(config.up)),
        revoked=access.trust.revoked,
    )
    run_chore(stack, _sweep(worker, blobs, events), events)
    if gossip is not None:
        await gossip.serve(agent.exchange.serve)
        stack.callback(gossip.close)
        run_chore(stack, follow_service(access, gossip.node, events), events)
    if loop is not None:
        run_chore(stack, _tell_metrics(agent, loop), events)
        run_chore(stack, _show_weights(agent, loop), events)
        if access.manifest.placement.has_fixed_shares:
            run_chore(stack, _note_share(agent, root), events)
    return agent


def open_copy(path: Path, events: Events) -> LogStore:
    """A peer's copy of the log. It is never synced, so a power cut can damage it: it begins anew
    then.
    """
    try:
        return LogStore(path, is_copy=True)
    except IntegrityError:
        events.emit(
            "damaged-file",
            file=path.name,
            reason="this peer's copy of the log is damaged and begins anew",
        )
        path.unlink()
        return LogStore(path, is_copy=True)


async def _sweep(worker: Worker, blobs: Blobs, events: Events) -> None:
    while True:
        await asyncio.sleep(SWEEP_S)
        try:
            await worker(blobs.sweep)
        except OSError as error:
            events.emit("operation-failed", what="deleting old weights", reason=str(error))


async def _show_weights(agent: Agent, loop: TrainerProxy) -> None:
    """The loop evaluates the run's weights now and then."""
    while await loop.is_asked_for_weights.wait():
        loop.is_asked_for_weights.clear()
        await agent.replica.show_loop()


async def _note_share(agent: Agent, root: Path) -> None:
    """Keeps the size of the peer's share on disk, so that its next start plans for it."""
    num_noted = 0
    while True:
        changed = agent.connection.signal.next()
        num_experts = len(agent.connection.peer(agent.connection.me).experts)
        if num_experts > num_noted:
            num_noted = num_experts
            try:
                await agent.ports.compute(note_share_size, root, num_experts)
            except OSError as error:
                agent.ports.events.emit(
                    "operation-failed", what="noting its share", reason=str(error)
                )
        await changed.wait()


async def _tell_metrics(agent: Agent, loop: TrainerProxy) -> None:
    """For ``Swarm.metrics``, while the host answers."""
    while True:
        await asyncio.sleep(METRICS_S)
        if agent.connection.is_open:
            loop.tell_metrics(figures_of(agent))
