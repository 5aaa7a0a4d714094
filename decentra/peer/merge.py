"""The worker job of a reducer: it clips the deltas of one fragment and makes the outer step."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from decentra.compression.packet import decode_packet
from decentra.config import Manifest
from decentra.errors import DecentraError, RejectedPayload
from decentra.fragments.layout import Fragment
from decentra.fragments.magnitude import Magnitude
from decentra.gossip.messages import DeltaHeader, UpdatePacket
from decentra.ids import PeerId, digest_of
from decentra.outer.clipping import NOTABLE_FRACTION, ClippedDeltas, Clipper, WeightedDelta
from decentra.outer.step import make_update
from decentra.peer.tasks import MAX_REASON_CHARS
from decentra.protocol.messages import IncludedDelta, UpdateReport
from decentra.storage.fragment_store import CheckedUpdate, FragmentStore

# A delta may move a value by this much: far more than training does, and its square is finite.
MAX_CHANGE = 2.0**40
MAX_DELTA_TOKENS = 1 << 40


@dataclass(frozen=True)
class ReceivedDelta:
    """A delta at its reducer. An empty packet says that its sender trained nothing."""

    header: DeltaHeader
    packet: bytes
    arrived_at: float


@dataclass(frozen=True)
class MergeJob:
    """The inputs of one merge.

    Attributes:
        manifest: The run's rules.
        store: The fragment's newest weights.
        deltas: The deltas to merge, by sender.
        trainers: All present trainers of the fragment.
        takes_turns: Only some of the trainers send deltas at a time.
        limit: The longest update that the log allows.
        remainder: The packet of what the codec left out of the previous update.
        clipper: The history of the trainers' deltas. It is lent to the job, which changes it.
    """

    manifest: Manifest
    store: FragmentStore
    deltas: Mapping[PeerId, ReceivedDelta]
    trainers: Collection[PeerId]
    takes_turns: bool
    limit: Magnitude | None
    remainder: bytes
    clipper: Clipper


@dataclass(frozen=True)
class MergeResult:
    """The outputs of one merge.

    Attributes:
        report: The report for the service, also if there is no update.
        damaged: The senders whose deltas could not be decoded.
        update: The new update, if there is one.
        checked: The weights after it.
        remainder: The packet of what the codec left out of it.
    """

    report: UpdateReport
    damaged: Sequence[PeerId]
    update: UpdatePacket | None = None
    checked: CheckedUpdate | None = None
    remainder: bytes = b""


def merge_all(jobs: Sequence[MergeJob]) -> list[MergeResult]:
    """Merges several fragments in one job. Blocks."""
    return [merge(job) for job in jobs]


def merge(job: MergeJob) -> MergeResult:
    """Makes a fragment's update, and computes the weights after it. Blocks."""
    fragment = job.store.fragment
    deltas = {}
    damaged = []
    for peer, received in job.deltas.items():
        try:
            deltas[peer] = _decode(peer, received, fragment)
        except RejectedPayload:
            damaged.append(peer)
    if not deltas:
        # The report gives no reason, because this is not the reducer's fault.
        return MergeResult(UpdateReport(fragment.id), damaged)

    clipped = ClippedDeltas(deltas)
    if job.manifest.outer.merge != "mean":
        clipped = job.clipper.clip(deltas, job.trainers)
    try:
        return _outer_step(job, clipped, damaged)
    except DecentraError as error:
        report = UpdateReport(fragment.id, error=str(error)[:MAX_REASON_CHARS])
        return MergeResult(report, damaged)


def _outer_step(job: MergeJob, clipped: ClippedDeltas, damaged: Sequence[PeerId]) -> MergeResult:
    fragment = job.store.fragment
    share_of_trainers = 1.0
    if job.takes_turns:
        share_of_trainers = min(1.0, len(clipped.deltas) / max(1, len(job.trainers)))
    encoded = make_update(
        fragment,
        job.manifest,
        clipped.deltas,
        active_fraction=share_of_trainers,
        residual=job.remainder,
        step_fraction=clipped.step_fraction,
        limit=job.limit,
    )
    digest = digest_of(encoded.packet)
    checked = job.store.check(digest, decode_packet(encoded.packet, fragment).dense())

    is_shortened = encoded.step_fraction < NOTABLE_FRACTION * clipped.step_fraction
    included = tuple(
        IncludedDelta(
            peer=peer,
            stamp=job.deltas[peer].header.stamp,
            num_tokens=sum(delta.tokens),
            is_clipped=delta.is_clipped or is_shortened,
        )
        for peer, delta in clipped.deltas.items()
    )
    report = UpdateReport(
        fragment=fragment.id,
        start=job.store.digest,
        update=digest,
        num_bytes=len(encoded.packet),
        weights=checked.weights,
        included=included,
        tokens=encoded.tokens,
        magnitude=encoded.magnitude,
        step_fraction=encoded.step_fraction,
    )
    update = UpdatePacket(fragment.id, job.store.digest, digest, encoded.packet)
    return MergeResult(report, damaged, update, checked, encoded.residual)


def _decode(peer: PeerId, received: ReceivedDelta, fragment: Fragment) -> WeightedDelta:
    """Decodes a delta and checks its bounds. Raises `RejectedPayload`."""
    delta = decode_packet(received.packet, fragment, peer=peer)
    largest = delta.max_abs()
    if largest > MAX_CHANGE:
        raise RejectedPayload(
            "norm", f"expected changes below {MAX_CHANGE:.0e}, got {largest:.0e}", peer=peer
        )
    tokens = received.header.tokens
    num_parts = len(fragment.parts)
    if len(tokens) != num_parts or min(tokens) < 0 or not 0 < sum(tokens) < MAX_DELTA_TOKENS:
        raise RejectedPayload(
            "malformed",
            f"expected the tokens of {num_parts} parts of {fragment.id}, got {tokens[:4]}",
        )
    return WeightedDelta(delta, tokens)
