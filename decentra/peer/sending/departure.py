"""Decides when a peer leaves an asynchronous run after its training loop has finished.

The peer leaves once all its deltas have been merged. If the training script requests it, the peer
also waits for the other training peers to finish, so that all end with the same weights. This wait
has no timeout, because an idle peer cannot be distinguished from a slow one. The organiser can end
the wait with `decentra stop`; see `coordination.ending`.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import dataclass

from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.peer.network.session import ServiceSession
from decentra.peer.sending.sender import Sender
from decentra.peer.tasks import loop_time
from decentra.peer.weights.replica import Replica
from decentra.protocol import timing
from decentra.protocol.messages import PeerView, Role
from decentra.protocol.names import MAX_LISTED_PEERS
from decentra.runtime.system import EventSink

POLL_S = timing.RETRY_S / 2
ABSENT_HOST_S = timing.DIAL_S  # how long a departing peer waits for an unreachable host


@dataclass(frozen=True)
class Departure:
    """Polls the run's state after training has finished, until this peer may leave."""

    session: ServiceSession
    replica: Replica
    trainer: TrainerProxy
    sender: Sender
    events: EventSink

    async def wait(self) -> str:
        """Waits until the peer may leave, and returns the reason."""
        previous_wait_state = (0.0, 0)
        unchanged_since = 0.0
        announced = ""
        while True:
            unfinished = self._unfinished_trainers()
            timeout_s = self._timeout_s(unfinished)
            wait_state = (timeout_s, self.replica.position)
            if wait_state != previous_wait_state:
                previous_wait_state = wait_state
                unchanged_since = loop_time()
                if self.sender.has_sent_all:
                    self.session.is_heartbeat_due.set()
            if loop_time() >= unchanged_since + timeout_s:
                return self._reason()

            awaited = _list_names([peer.name for peer in unfinished if peer.is_live])
            if not awaited and loop_time() > unchanged_since + ABSENT_HOST_S:
                awaited = "the host"
            if self.sender.has_sent_all and awaited and awaited != announced:
                announced = awaited
                self._log_status(awaited)
            await asyncio.sleep(POLL_S)

    def _unfinished_trainers(self) -> list[PeerView]:
        """Returns the other unfinished trainers except guests, once this peer has finished."""
        if not self.sender.has_sent_all:
            return []
        view = self.session.view
        trainers = [peer for peer in view.peers.values() if peer.role is Role.TRAINER]
        members = [peer for peer in trainers if not view.state.is_guest(peer.peer)]
        return [peer for peer in members if peer.peer != view.local_peer and not peer.is_idle]

    def _timeout_s(self, unfinished: Sequence[PeerView]) -> float:
        """Returns how many seconds this peer waits before leaving if nothing changes."""
        is_connected = self.session.is_open
        if self.sender.has_sent_all and not self.trainer.waits_for_others:
            return 0.0
        if not is_connected and self.trainer.is_finished and not self.trainer.waits_for_others:
            return ABSENT_HOST_S
        if self.session.is_host_silent:
            return timing.EXPIRY_S

        state = self.session.view.state
        is_end_near = state.is_stopping or state.progress == 1  # wait for the run to end
        is_done = is_connected and self.sender.has_sent_all and self.replica.is_up_to_date
        if is_end_near or not is_done or any(peer.is_live for peer in unfinished):
            return math.inf
        if unfinished:
            return state.rules.timeouts.lease_s  # they are offline and may reconnect
        return POLL_S

    def _reason(self) -> str:
        if not self.sender.has_sent_all:
            return "the host is offline, so this peer's steps since its last round were not merged"
        if not self.trainer.waits_for_others:
            return "this peer has finished training"
        if self.session.is_host_silent:
            return "this peer has finished training, and the host is offline"
        return "all peers have finished training"

    def _log_status(self, awaited: str) -> None:
        reason = (
            f"finished training; waiting for {awaited} so that all peers end with the same model. "
            "Press Ctrl-C to stop waiting; the organiser can end the run with 'decentra stop'"
        )
        self.events.emit("still-serving", reason=reason)


def _list_names(names: Sequence[str]) -> str:
    """Returns the names as a comma-separated list, or a fixed summary if there are many.

    A long list would be printed again each time one of its peers finishes.
    """
    if len(names) > MAX_LISTED_PEERS:
        return f"more than {MAX_LISTED_PEERS} other peers"
    return ", ".join(sorted(names))
