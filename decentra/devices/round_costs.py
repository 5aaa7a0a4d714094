"""The cost model of a round: its bytes, the host's CPU time, and how short it can therefore be.

`init` plans a run with this model, and `forecast` applies it to a manifest. It assumes that no peer
has an open port, so the host receives every delta and sends every update. This module performs no
I/O.

Terms:
    Cycle: The rounds in which every peer sends one delta. It is one round unless peers take turns.
"""

from dataclasses import dataclass, replace
from typing import Self

from decentra.config import CodecName
from decentra.config.rules import CodecRules
from decentra.deltas.compression.codec import CODECS, SPARSE_CODECS
from decentra.deltas.compression.codec.support import CHUNK_ELEMENTS
from decentra.deltas.compression.codec.topk import TopK
from decentra.deltas.outer.encoding import DENSEST_SPARSE_CODEC

# The host's time for each weight, on one fast core. The slowest cores take three times as long.
# The proportions are those of the benchmark `aggregation`.
UPDATE_S_PER_WEIGHT = 10e-9  # To take the outer step, and to encode and apply the update.
DELTA_S_PER_WEIGHT = 5e-9  # To decode and merge one delta, times its codec's density.
GUEST_S_PER_WEIGHT = 1.25e-9  # To judge one delta, in a run with guests.

SPARSE_FRACTION = 0.85  # Typical size of a sparse packet as a fraction of its maximum size.
DOWNLOAD_UPLOAD_RATIO = 4  # Assumed ratio of a link's download bandwidth to its upload bandwidth.
MIN_ROUND_S = 0.1  # Messaging overhead per round, regardless of model size.


def typical_bytes(codec: str, max_bytes: int) -> float:
    """Returns the typical size of a packet that has at most `max_bytes`."""
    return max_bytes * SPARSE_FRACTION if codec in SPARSE_CODECS else max_bytes


def _size_ratio(codec: str, reference: str) -> float:
    """Returns the typical size of a codec's packets relative to those of another."""

    def typical_size(name: str) -> float:
        return typical_bytes(name, CODECS[name].max_size(((0, 1 << 20),)))

    return typical_size(codec) / typical_size(reference)


def _density(name: str) -> float:
    """Returns the fraction of the values that a codec sends."""
    codec = CODECS[name]
    return codec.kept_per_chunk / CHUNK_ELEMENTS if isinstance(codec, TopK) else 1.0


@dataclass(frozen=True)
class RoundCosts:
    """What a round's costs depend on. Sizes are those of a peer that trains all experts.

    Attributes:
        num_dense: The number of trainable weights that all peers train.
        num_in_experts: The number of trainable weights in experts.
        dense_bytes: The size of a delta of the former.
        expert_bytes: The size of a delta of the latter.
        share: The fraction of the experts that a peer trains.
        codecs: The run's codecs.
        forwards_single_deltas: Whether the delta of a fragment's only trainer is its update.
        has_guests: Whether the host judges deltas.
        num_peers: The expected number of peers.
        num_senders: The most peers that send a delta in one round.
        min_interval_s: The minimum time between two deltas of a peer.
        peer_bytes_per_s: A peer's upload bandwidth.
        host_bytes_per_s: The host's upload bandwidth.
        num_host_threads: The number of cores that the host uses.
    """

    num_dense: int
    num_in_experts: int
    dense_bytes: float
    expert_bytes: float
    share: float
    codecs: CodecRules
    forwards_single_deltas: bool
    has_guests: bool
    num_peers: int
    num_senders: int
    min_interval_s: float
    peer_bytes_per_s: float
    host_bytes_per_s: float
    num_host_threads: int

    def with_deltas(self, deltas: CodecName, expert_deltas: CodecName) -> Self:
        """Returns the costs with other codecs for the deltas."""
        codecs = self.codecs
        return replace(
            self,
            codecs=replace(codecs, deltas=deltas, expert_deltas=expert_deltas),
            dense_bytes=self.dense_bytes * _size_ratio(deltas, codecs.deltas),
            expert_bytes=self.expert_bytes * _size_ratio(expert_deltas, codecs.expert_deltas),
        )

    def with_updates(self, updates: CodecName | None) -> Self:
        """Returns the costs with another codec for the updates."""
        return replace(self, codecs=replace(self.codecs, updates=updates))

    def with_few_members(self) -> Self:
        """Returns the costs while fewer than `codec.min_trainers` members train each fragment."""

        def fallback(codec: CodecName) -> CodecName:
            falls_back = codec in SPARSE_CODECS and self.codecs.min_trainers > 1
            return DENSEST_SPARSE_CODEC if falls_back else codec

        return self.with_deltas(fallback(self.codecs.deltas), fallback(self.codecs.expert_deltas))

    # ------------------------------------------------------------ Bytes

    @property
    def delta_bytes(self) -> float:
        """The bytes that a peer sends in a round."""
        return self.dense_bytes + self.share * self.expert_bytes

    @property
    def dense_update_bytes(self) -> float:
        """The size of a round's update of the weights that all peers train."""
        return self.dense_bytes * self._update_ratio(self.codecs.deltas, 1.0)

    @property
    def expert_update_bytes(self) -> float:
        """The size of a round's update of all experts."""
        return self.expert_bytes * self._update_ratio(self.codecs.expert_deltas, self.share)

    @property
    def update_bytes(self) -> float:
        """The bytes that a peer receives in a round."""
        return self.dense_update_bytes + self.expert_update_bytes

    def _update_ratio(self, delta_codec: str, share: float) -> float:
        """Returns an update's size over a delta's, for weights that this share of peers trains."""
        ratio = _size_ratio(self.codecs.updates or delta_codec, delta_codec)
        if not self.forwards_single_deltas:
            return ratio
        merged_fraction = min(max(self.num_peers * share - 1, 0), 1)
        return 1 + merged_fraction * (ratio - 1)

    @property
    def rounds_per_cycle(self) -> float:
        """The number of rounds until every peer has sent one delta."""
        return max(1.0, self.num_peers / self.num_senders)

    @property
    def host_cycle_bytes(self) -> float:
        """The bytes that the host sends in a cycle. Each round's update goes to all peers."""
        return self.rounds_per_cycle * self.num_peers * self.update_bytes

    # ------------------------------------------------------------ Time

    @property
    def update_cpu_s(self) -> float:
        """The time that the host's threads need for one update, apart from its deltas."""
        return UPDATE_S_PER_WEIGHT * (self.num_dense + self.num_in_experts) / self.num_host_threads

    @property
    def delta_cpu_s(self) -> float:
        """The time that the host's threads need for one delta."""

        def weight_s(codec: str) -> float:
            return DELTA_S_PER_WEIGHT * _density(codec) + GUEST_S_PER_WEIGHT * self.has_guests

        experts_s = self.share * self.num_in_experts * weight_s(self.codecs.expert_deltas)
        return (self.num_dense * weight_s(self.codecs.deltas) + experts_s) / self.num_host_threads

    @property
    def host_cpu_s(self) -> float:
        """The time that the host's threads need for a cycle."""
        return self.rounds_per_cycle * self.update_cpu_s + self.num_peers * self.delta_cpu_s

    @property
    def host_upload_s(self) -> float:
        """The time in which the host sends a cycle's updates."""
        return self.host_cycle_bytes / self.host_bytes_per_s

    @property
    def peer_upload_s(self) -> float:
        """The time in which a peer sends its delta."""
        return self.delta_bytes / self.peer_bytes_per_s

    @property
    def peer_download_s(self) -> float:
        """The time in which a peer receives a cycle's updates."""
        num_bytes = self.rounds_per_cycle * self.update_bytes
        return num_bytes / (DOWNLOAD_UPLOAD_RATIO * self.peer_bytes_per_s)

    @property
    def peer_limit_s(self) -> float:
        """The shortest cycle that the peers' links and the run's interval allow."""
        return max(MIN_ROUND_S, self.min_interval_s, self.peer_upload_s, self.peer_download_s)

    @property
    def cycle_s(self) -> float:
        """The shortest time between two deltas of a peer, however fast it trains."""
        return max(self.peer_limit_s, self.host_upload_s, self.host_cpu_s)
