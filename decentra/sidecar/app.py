"""Runs a peer with real network and disk I/O.

The peer is either a sidecar or a storage peer, which stores and serves the weights without
training. This module joins the run, opens the state directory and the network, and builds the
`Agent` that implements the protocol.
"""

import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch

from decentra.config import Manifest, PeerConfig, bytes_per_s
from decentra.config.resolve import resolve
from decentra.devices.forecast import count_host_threads, describe_writes
from decentra.devices.memory import available_bytes, spare_memory_bytes
from decentra.errors import ConfigError, ExitCode, TrainingError, Unreachable
from decentra.ids import PeerId, Principal, peer_seed
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.models.moe.packing import pack_fragment
from decentra.models.new_adapter import new_adapter_vector
from decentra.peer.agent import Agent
from decentra.peer.dependencies import Dependencies, ModelFunctions
from decentra.peer.metrics import report_metrics
from decentra.peer.network.routes import RouteMonitor
from decentra.peer.tasks import report_failure
from decentra.peer.weights.evaluation_server import EvaluationServer
from decentra.peer.weights.residency import Residency
from decentra.protocol import timing
from decentra.protocol.addresses import is_hidden
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import load_or_create_key
from decentra.protocol.bounds import valid_addresses
from decentra.protocol.messages import Hello, Role, Route
from decentra.protocol.names import pseudonym
from decentra.runs.access import (
    RunAccess,
    gossip_network,
    open_access,
)
from decentra.runs.coverage import report_coverage
from decentra.runs.identity import get_peer_name
from decentra.runs.peer_state import (
    BLOBS_DIR,
    FILES_DIR,
    KEY_FILE,
    bind_to_run,
    claim_state_dir,
    delete_weights,
    has_large_weights,
    rescued_copies,
    save_share_size,
)
from decentra.runs.reading.admissions import register_state_dir
from decentra.runs.reading.fetch import cache_frozen_tensors
from decentra.runs.result import report_chosen_result
from decentra.runtime import job
from decentra.runtime.event_loop import StopRequest, locked_dir, run_optional_task, run_while
from decentra.runtime.libraries import annotate_version_errors
from decentra.runtime.logs import LogEvents
from decentra.runtime.system import EventSink, Worker, count_cores
from decentra.sidecar.model_check import check_model
from decentra.sidecar.run_files import fetch_run_files
from decentra.sidecar.work import persist_counters
from decentra.storage.audit_log import AuditLog
from decentra.storage.files import BlobStore, Folder
from decentra.storage.slices import SLICES_DIR
lazy from decentra.gossip.network import GossipNetwork
lazy from decentra.gossip.p2p.daemon import Stream
lazy from decentra.peer.network import directory

# How long to wait for the lock on the state directory. When a multi-process job restarts, the
# previous sidecar may still hold the lock while it shuts down.
PREDECESSOR_EXIT_S = 3 * timing.CALL_S
FOLDER_IN_USE = (
    "a peer with this name is already running on this machine; use a different --name or --dir"
)


async def run_peer(
    invite: Invite,
    config: PeerConfig,
    stop: StopRequest,
    inherited: Sequence[int],
    retry_for_s: float,
    *,
    saves_model: bool = False,
) -> dict[str, Any]:
    """Participates in a run until it is over, the trainer is done, or a stop is requested.

    Args:
        invite: The invite to the run.
        config: This peer's settings.
        stop: The stop request, which is set on Ctrl-C or when the trainer exits.
        inherited: The file descriptors of the trainer's socket and of the shared memory. Empty for
            a storage peer.
        retry_for_s: How long to retry the initial connection to the run.
        saves_model: Whether the caller saves the final model. If so, even large weights are kept on
            disk.

    Returns:
        A summary of this peer's contribution, as printed by `decentra join --json`.
    """
    async with AsyncExitStack() as stack:
        trainer = None
        if inherited:
            trainer = await TrainerProxy.connect(inherited, stop.set)
            stack.push_async_callback(trainer.close)
        root = claim_state_dir(invite.run_id, config)
        start_s = time.monotonic()
        wait_s = PREDECESSOR_EXIT_S if job.is_rank() else 0.0
        stack.enter_context(locked_dir(root, FOLDER_IN_USE, wait_s))
        bind_to_run(root, invite, is_chosen_by_user=config.dir is not None)
        if config.dir is not None:
            register_state_dir(invite.run_id, root)
        name = config.name or pseudonym(load_or_create_key(root / KEY_FILE).peer_id)
        config = config.model_copy(update={"name": name})
        events = LogEvents(run=invite.run_id[:8], peer=name)

        access_coro = open_access(stack, invite, config, root, events, retry_for_s)
        access = await run_while(lambda: trainer is None or not stop.event.is_set(), access_coro)
        if access is None:
            raise TrainingError(f"this peer stopped before it was admitted ({stop.reason})")
        events.emit("state-dir", reason=f"has its state directory in {root}")
        if trainer is not None:
            with annotate_version_errors(access.manifest.libraries):
                check_model(trainer.model_description, access.layout)
            seed = peer_seed(access.manifest.seed, get_peer_name(invite) or access.key.peer_id)
            trainer.start(access.layout, seed, str(root.absolute()))
            trainer.on_memory_notice = lambda notice: events.emit("memory-state", reason=notice)
            if access.layout.unshared.stored:
                frozen_coro = trainer.provide_frozen(partial(cache_frozen_tensors, access, events))
                await run_while(lambda: not stop.event.is_set(), frozen_coro)
        agent = await open_peer(stack, access, config, root, events, trainer)

        def leave(reason: str) -> None:
            agent.leave(reason, is_crash=trainer is not None and trainer.has_crashed)

        stop.on_stop(leave)
        reason = await agent.run()

        result = _summarise(
            agent, access.manifest, invite, root, elapsed_s=time.monotonic() - start_s
        )
        if agent.trainer_sync is not None:
            await _stop_trainer(agent, agent.trainer_sync.trainer, result)
        is_large = has_large_weights(access.manifest)
        if is_large and not saves_model and agent.view.swarm.is_over:  # the host keeps a copy
            delete_weights(root)
    events.emit("leaving", reason=reason)
    return result


async def open_peer(
    stack: AsyncExitStack,
    access: RunAccess,
    config: PeerConfig,
    root: Path,
    events: EventSink,
    trainer: TrainerProxy | None = None,
    host_blobs: BlobStore | None = None,
) -> Agent:
    """Builds an agent and starts serving other peers. The caller must call `Agent.run`.

    Args:
        stack: The exit stack that closes the network, the worker and the background tasks.
        access: The run's configuration, and this peer's credential and connection to the host.
        config: This peer's settings.
        root: This peer's state directory.
        events: Receives log events and messages for the user.
        trainer: The proxy for the training process. None for a storage peer.
        host_blobs: The host's content-addressed file store, if this is the host's storage peer.

    Raises:
        ConfigError: This is a storage peer, and p2p is unavailable on this machine.
    """
    is_host = host_blobs is not None
    gossip = await _open_gossip(stack, access, config, root, events)
    worker = Worker(is_large=access.layout.is_large)
    stack.callback(worker.close)
    num_threads = 1
    if is_host:
        num_threads = count_host_threads(access.manifest, count_cores(), spare_memory_bytes())
    # Processing fragments in parallel uses the cores better than torch's intra-op parallelism, so
    # torch gets only the remaining threads.
    torch.set_num_threads(max(1, torch.get_num_threads() // num_threads))
    routes = RouteMonitor(partial(_connections, gossip))
    deps = Dependencies(
        service=access.client,
        network=gossip,
        blobs=host_blobs or BlobStore(root / BLOBS_DIR, read_only_folders=(root / FILES_DIR,)),
        slices=BlobStore(root / SLICES_DIR),
        disk=Folder(root),
        rescued=rescued_copies(root),
        compute=worker,
        events=events,
        model=ModelFunctions(compute_initial=new_adapter_vector, pack=pack_fragment),
        num_threads=num_threads,
        audit_log=None if trainer is None else AuditLog(root),
    )
    if deps.audit_log is not None:
        events.emit("audit-log", reason=f"records what it sends in {deps.audit_log.path}")
    agent = Agent(
        resolve(access.manifest),
        access.layout,
        _make_hello(access, config, gossip, trainer),
        deps,
        trainer,
        trust=access.trust,
        credentials=lambda: access.client.credentials,
        max_upload_bytes_per_s=0.0 if config.up is None else bytes_per_s(config.up),
        is_host=is_host,
        was_admitted=access.is_returning,
        routes=routes,
    )
    persist_counters(stack, agent)
    run_optional_task(stack, routes.run(), events)
    if access.layout.is_large:
        describe_wear = partial(describe_writes, access.manifest)
        residency = Residency(agent.replica.weights, events, available_bytes, describe_wear)
        run_optional_task(stack, residency.track_free_memory(trainer), events)
    if gossip is not None:
        await gossip.serve(partial(_serve_stream, agent, access, gossip))
        stack.callback(gossip.close)
        _use_directory(stack, agent, gossip, access.invite)
    if not is_host:
        run_optional_task(stack, fetch_run_files(agent, access.manifest, root), events)
    if agent.trainer_sync is not None:
        evaluations = EvaluationServer(
            agent.trainer_sync.trainer, agent.replica.weights, agent.session, agent.links, deps
        )
        send_metrics = agent.trainer_sync.trainer.send_metrics
        run_optional_task(stack, report_metrics(agent, send_metrics), events)
        run_optional_task(stack, evaluations.run(), events)
        run_optional_task(stack, agent.heartbeats.send_evaluations(), events)
        if access.manifest.placement.has_fixed_shares:
            run_optional_task(stack, _save_share_size(agent, root), events)
    return agent


async def _serve_stream(
    agent: Agent, access: RunAccess, gossip: GossipNetwork, caller: PeerId, stream: Stream
) -> None:
    def admit(peer: PeerId, credentials: bytes) -> Principal:
        principal = access.trust.check_caller(credentials, peer)
        gossip.node.exempt(stream)
        return principal

    await agent.serve(admit, caller, stream)


async def _connections(gossip: GossipNetwork | None) -> dict[PeerId, Route]:
    return {} if gossip is None else await gossip.node.daemon.connections()


def _use_directory(
    stack: AsyncExitStack, agent: Agent, gossip: GossipNetwork, invite: Invite
) -> None:
    events = agent.deps.events
    run_optional_task(stack, directory.publish_record(agent, gossip.node, invite), events)
    run_optional_task(stack, directory.read_records(agent, gossip.node, invite), events)


async def _open_gossip(
    stack: AsyncExitStack, access: RunAccess, config: PeerConfig, root: Path, events: EventSink
) -> GossipNetwork | None:
    """Starts p2p networking, or returns None if this peer communicates only with the host."""
    if config.through_host:
        return None
    try:
        gossip = await stack.enter_async_context(
            gossip_network(root, access.invite, config, events)
        )
    except (ImportError, Unreachable) as error:
        if config.role == "storage":
            raise ConfigError(
                f"a storage peer requires p2p, which is unavailable on this machine ({error})"
            ) from None
        reason = f"p2p is unavailable on this machine ({error}); connecting only to the host"
        events.emit("through-host", reason=reason)
        return None
    if access.invite.relays:
        await access.client.close_channel()
        await access.pipes.use_node(gossip.node)
    return gossip


def _make_hello(
    access: RunAccess,
    config: PeerConfig,
    gossip: GossipNetwork | None,
    trainer: TrainerProxy | None,
) -> Hello:
    addresses = () if gossip is None else valid_addresses(gossip.node.addresses)
    is_listening = bool(addresses and config.listen) and not is_hidden(addresses)
    return Hello(
        peer=access.key.peer_id,
        process=access.process,
        role=Role(config.role),
        name=config.peer_name,
        addresses=addresses,
        experts=config.experts,
        num_experts=config.num_experts,
        max_held_experts=None if trainer is None else trainer.max_held_experts,
        has_open_port=is_listening and config.up is None,
    )


# ---------------------------------------------------------------- Background tasks


async def _save_share_size(agent: Agent, root: Path) -> None:
    """Saves the number of assigned experts, so that the next start can plan memory for them."""
    num_saved = 0
    while True:
        changed = agent.session.changed.next()
        num_experts = len(agent.view.peer(agent.view.local_peer).experts)
        if num_experts > num_saved:
            num_saved = num_experts
            try:
                await agent.deps.compute(save_share_size, root, num_experts)
            except OSError as error:
                report_failure(agent.deps.events, "saving the expert count", error)
        await changed.wait()


# ---------------------------------------------------------------- Shutdown


def _summarise(
    agent: Agent, manifest: Manifest, invite: Invite, root: Path, elapsed_s: float
) -> dict[str, Any]:
    view = agent.view
    return {
        "ok": True,
        "is_over": view.swarm.is_over,
        "reason": agent.leave_reason,
        "exit_code": int(ExitCode.OK),
        "run": invite.run_id,
        "peer": view.local_peer,
        "name": agent.name,
        **asdict(agent.heartbeats.process_work()),
        "loss": agent.heartbeats.counters().loss,
        "seconds": round(elapsed_s, 1),
        "experts": list(view.peer(view.local_peer).experts),
        "weights": agent.replica.weights.digests(),
        "state_dir": str(root),
        "is_trial": agent.is_trial,
        "num_rounds": view.state.num_rounds,
        "result": report_chosen_result(manifest, view.state),
        **report_coverage(view.state),
    }


async def _stop_trainer(agent: Agent, trainer: TrainerProxy, result: dict[str, Any]) -> None:
    """Stops the trainer, and loads the run's final weights into its model if available."""
    has_sent_all = agent.sender is not None and agent.sender.has_sent_all
    has_final_weights = agent.view.swarm.is_over and agent.replica.is_up_to_date
    last_weights = None
    if has_sent_all or has_final_weights:
        stores = agent.replica.weights
        last_weights = {fragment: store.values_N for fragment, store in stores.items()}
    await trainer.stop(last_weights, result)
