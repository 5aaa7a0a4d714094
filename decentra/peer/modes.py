"""The classes that make up a peer in each of the two modes. `Agent` builds one set of them."""

from dataclasses import dataclass

from decentra.peer.reducing.async_queues import AsyncDeltaQueues
from decentra.peer.reducing.delta_queues import DeltaQueues
from decentra.peer.reducing.sync_queues import SyncDeltaQueues
from decentra.peer.sending.delta_pusher import AsyncDeltaPusher, DeltaPusher, SyncDeltaPusher
from decentra.peer.sending.delta_sender import DeltaSender
from decentra.peer.sending.finite_guard import AsyncFiniteGuard, FiniteGuard, SyncFiniteGuard
from decentra.peer.sending.sender import Sender
from decentra.peer.sending.slice_sender import SliceSender
from decentra.peer.weights.replica import Replica
from decentra.peer.weights.replica_modes import AsyncReplica, SyncReplica


@dataclass(frozen=True)
class PeerClasses:
    """One implementation of each component whose behaviour depends on the mode."""

    replica: type[Replica]
    delta_queues: type[DeltaQueues]
    sender: type[Sender]
    pusher: type[DeltaPusher]
    guard: type[FiniteGuard]


SYNC_CLASSES = PeerClasses(
    replica=SyncReplica,
    delta_queues=SyncDeltaQueues,
    sender=SliceSender,
    pusher=SyncDeltaPusher,
    guard=SyncFiniteGuard,
)
ASYNC_CLASSES = PeerClasses(
    replica=AsyncReplica,
    delta_queues=AsyncDeltaQueues,
    sender=DeltaSender,
    pusher=AsyncDeltaPusher,
    guard=AsyncFiniteGuard,
)
