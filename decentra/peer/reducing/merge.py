"""The worker job of a reducer: it clips the deltas of one fragment and makes the outer step."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from decentra.config import Manifest
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.outer.clipping import (
    MIN_VOTERS,
    NOTABLE_FRACTION,
    ClippedDeltas,
    Clipper,
    WeightedDelta,
)
from decentra.deltas.outer.step import make_update
from decentra.errors import RejectedPayload
from decentra.ids import STATISTICS, PeerId, digest_of
from decentra.protocol.messages import NO_DIGEST, IncludedDelta, UpdateReport
from decentra.protocol.pace import ROUNDING_EPOCHS
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.validation import MAX_DELTA_TOKENS
from decentra.storage.files import BlobStore

# A delta may move a value by this much: far more than training does, and its square is finite.
MAX_CHANGE = 2.0**40
USUAL_STEP = 0.5  # Adam moves a weight by about this fraction of the learning rate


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
        fragment: The fragment. A merge needs none of its weights.
        start: See `UpdateReport`.
        reducer: This peer.
        deltas: The deltas to merge, by sender.
        trainers: All present trainers of the fragment.
        takes_turns: Only some of the trainers send deltas at a time.
        limit: The longest update that the log allows.
        residual: The packet of what the codec left out of the previous update.
        clipper: The history of the trainers' deltas. It is lent to the job, which changes it.
        places: The furthest place, in epochs, that the log has of each sender's deltas.
        progress: The fraction of the run's budget that is done.
        is_stopping: The trainers make no more steps.
    """

    manifest: Manifest
    fragment: Fragment
    start: int
    reducer: PeerId
    deltas: Mapping[PeerId, ReceivedDelta]
    trainers: Collection[PeerId]
    takes_turns: bool
    limit: Magnitude | None
    residual: bytes
    clipper: Clipper
    places: Mapping[PeerId, float]
    progress: float
    is_stopping: bool


@dataclass(frozen=True)
class MergeResult:
    """The outputs of one merge.

    Attributes:
        damaged: The senders whose deltas could not be decoded.
        report: Describes the new update, if there is one.
        packet: That update.
    """

    damaged: Sequence[PeerId]
    report: UpdateReport | None = None
    packet: bytes = b""


def merge_all(jobs: Sequence[MergeJob], blobs: BlobStore) -> list[MergeResult]:
    """Merges several fragments, and stores the updates and their residuals. Blocks.

    Raises:
        OSError: The disk is full.
        TrainingError: An outer step is not finite.
    """
    results = [_merge(job, blobs) for job in jobs]
    reports = [result.report for result in results if result.report is not None]
    blobs.sync(*(report.residual for report in reports if report.residual))
    return results


def _merge(job: MergeJob, blobs: BlobStore) -> MergeResult:
    fragment = job.fragment
    deltas = {}
    damaged = []
    for peer, received in job.deltas.items():
        try:
            deltas[peer] = _decode(peer, received, fragment)
        except RejectedPayload:
            damaged.append(peer)
    if not deltas:
        return MergeResult(damaged)

    if _counts_steps(job):
        deltas = {peer: _with_steps(job, peer, delta) for peer, delta in deltas.items()}
    report, packet = _outer_step(job, _clip(job, deltas), blobs)
    return MergeResult(damaged, report, packet)


def _counts_steps(job: MergeJob) -> bool:
    """Returns whether the senders keep pace, so that their steps follow their amounts of data."""
    stop = job.manifest.stop
    if not stop.is_paced or job.fragment.module == STATISTICS:
        return False
    # Without a budget, own loops keep pace if they know their total.
    num_paced = sum(delta.header.delta_id.epochs is not None for delta in job.deltas.values())
    return stop.epochs is not None or 2 * num_paced > len(job.deltas)


def _with_steps(job: MergeJob, peer: PeerId, delta: WeightedDelta) -> WeightedDelta:
    """Adds the steps that a delta claims, as far as its sender has advanced in its rows.

    A peer that the others wait for has rounds of its own. Without this bound it could claim the
    same rows in each of them. One that names no place, or one too far ahead, is not waited for.
    """
    header = job.deltas[peer].header
    num_steps = max(1, header.num_steps)  # a last delta may only bring what a codec left out
    is_bounded = job.manifest.outer.merge != "mean" and len(job.trainers) >= MIN_VOTERS
    if is_bounded and peer in job.places and not job.is_stopping:
        gained_epochs = max(0.0, (header.delta_id.epochs or 0.0) - job.places[peer])
        num_steps = min(num_steps, int((gained_epochs + ROUNDING_EPOCHS) * header.steps_per_epoch))
    return replace(delta, num_steps=num_steps, steps_per_epoch=header.steps_per_epoch)


def _clip(job: MergeJob, deltas: dict[PeerId, WeightedDelta]) -> ClippedDeltas:
    if job.manifest.outer.merge == "mean":
        return ClippedDeltas(deltas)
    if not job.is_stopping:  # at the end, the votes of those that have left bound a late delta
        job.clipper.keep_only({*job.trainers, *deltas})
    decayed_lr = (job.manifest.inner_lr or 0.0) * (1.0 - job.progress)
    return job.clipper.clip(deltas, min_step_rms=USUAL_STEP * decayed_lr)


def _outer_step(
    job: MergeJob, clipped: ClippedDeltas, blobs: BlobStore
) -> tuple[UpdateReport, bytes]:
    fragment = job.fragment
    share_of_trainers = 1.0
    if job.takes_turns:
        share_of_trainers = min(1.0, len(clipped.deltas) / max(1, len(job.trainers)))
    encoded = make_update(
        fragment,
        job.manifest,
        clipped.deltas,
        active_fraction=share_of_trainers,
        residual=job.residual,
        step_fraction=clipped.step_fraction,
        limit=job.limit,
    )
    digest = digest_of(encoded.packet)
    blobs.put(digest, encoded.packet)
    residual = digest_of(encoded.residual) if encoded.residual else NO_DIGEST
    if residual:
        blobs.put(residual, encoded.residual)

    is_shortened = encoded.step_fraction < NOTABLE_FRACTION * clipped.step_fraction
    included = tuple(
        IncludedDelta(
            peer=peer,
            delta_id=job.deltas[peer].header.delta_id,
            num_tokens=sum(delta.tokens),
            is_clipped=delta.is_clipped or is_shortened or delta.num_steps == 0,
        )
        for peer, delta in clipped.deltas.items()
    )
    report = UpdateReport(
        fragment=fragment.id,
        start=job.start,
        reducer=job.reducer,
        update=digest,
        num_bytes=len(encoded.packet),
        included=included,
        tokens=encoded.tokens,
        residual=residual,
        step_fraction=encoded.step_fraction,
    )
    return report, encoded.packet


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
    return WeightedDelta(delta, tokens, packet=received.packet)
