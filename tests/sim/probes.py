"""The only place where simulations reach below the surface of the service and its coordinator."""

from __future__ import annotations

from collections.abc import Collection

from decentra.averaging.service import Service
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import log
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.messages import Assignment, UpdateReport


def assignment_of(coordinator: Coordinator, fragment: FragmentId) -> Assignment:
    """Returns a fragment's reducer and witness."""
    assignment = coordinator.scheduler.assignment_of(fragment)
    assert assignment is not None
    return assignment


def newest_delta(
    coordinator: Coordinator, peer: PeerId, fragment: FragmentId
) -> log.MergedDelta | None:
    """Returns a peer's newest delta of a fragment in the log."""
    return coordinator.state.roster.newest_delta(peer, fragment)


def pending_report(coordinator: Coordinator, fragment: FragmentId) -> UpdateReport | None:
    """Returns the report of the update that waits for the fragment's witness."""
    pending = coordinator.committer.pending.get(fragment)
    return None if pending is None else pending.report


def has_witness_report(coordinator: Coordinator, fragment: FragmentId) -> bool:
    """Returns whether a witness has reported on the fragment since it last moved."""
    return fragment in coordinator.committer.witness_reports


def doubted_peers(coordinator: Coordinator) -> Collection[PeerId]:
    """Returns the peers that have failed as reducers or witnesses lately."""
    return coordinator.scheduler.doubts.until.keys()


def stop_reason(coordinator: Coordinator) -> str | None:
    """Returns why the run is ending, or None if it is not."""
    return coordinator.state.stop_reason


def previous_weights(coordinator: Coordinator, fragment: FragmentId) -> Digest:
    """Returns the weights that a fragment had before its newest ones."""
    history = coordinator.recovery.history[fragment]
    return next(digest for digest in reversed(history) if digest != history[-1])


def set_secret(coordinator: Coordinator, secret: str) -> None:
    """Sets the secret that orders otherwise equal candidates for reducer and witness."""
    coordinator.scheduler.secret = secret


def checkpoint_now(coordinator: Coordinator) -> None:
    """Makes a checkpoint follow the next entry."""
    coordinator.state.checkpoint_at = 0


def close_streams(service: Service, only: PeerId | None = None) -> None:
    """Breaks the service's streams to all peers, or to one."""
    for peer, mailbox in service._mailboxes.items():
        if only in (None, peer):
            mailbox.close("")


def num_queued(service: Service) -> int:
    """Returns the number of messages and calls that wait for the service."""
    return service._queue.qsize()


async def write_rollback(service: Service, rollback: log.Rollback) -> None:
    """Writes a rollback that the organiser's command cannot express."""
    await service._order(rollback)
