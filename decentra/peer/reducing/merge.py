"""The worker job of a reducer: it clips the deltas of one fragment and makes the outer step."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

import torch

from decentra.config import Manifest
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.outer.clipping import (
    NOTABLE_FRACTION,
    ClippedDeltas,
    Clipper,
    WeightedDelta,
)
from decentra.deltas.outer.slices import SliceDelta, kept_fractions
from decentra.deltas.outer.step import make_update, parts_of
from decentra.errors import RejectedPayload
from decentra.ids import STATISTICS, PeerId, digest_of
from decentra.protocol.messages import NO_DIGEST, IncludedDelta, UpdateReport
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.validation import MAX_DELTA_TOKENS
from decentra.storage.files import BlobStore

# A delta may move a value by this much: far more than training does, and its square is finite.
MAX_CHANGE = 2.0**40


@dataclass(frozen=True)
class ReceivedDelta:
    """A delta at its reducer. An empty packet says that its sender trained nothing."""

    header: DeltaHeader
    packet: bytes
    arrived_at: float


@dataclass(frozen=True)
class SliceRound:
    """The log's facts about a round of slices.

    Attributes:
        steps: See `SliceDelta.num_steps`.
        unbounded: See `SliceDelta.is_unbounded`.
        progress: The fraction of the run's budget that is done.
        is_last: The run ends with this round.
    """

    steps: Mapping[PeerId, float]
    unbounded: Collection[PeerId]
    progress: float
    is_last: bool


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
        slices: With it, the deltas are compared only with each other, and `clipper` is not used.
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
    slices: SliceRound | None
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
    deltas = {}
    damaged = []
    for peer, received in job.deltas.items():
        try:
            deltas[peer] = _decode(peer, received, job.fragment, min_tokens=int(not job.slices))
        except RejectedPayload:
            damaged.append(peer)
    if job.slices is not None:
        bounded = _bound_slices(job, job.slices, deltas)
        bounded |= {peer: _discarded(job.fragment) for peer in damaged}  # so the round can close
        return MergeResult((), *_outer_step(job, ClippedDeltas(bounded), blobs))
    if not deltas:
        return MergeResult(damaged)
    return MergeResult(damaged, *_outer_step(job, _clip(job, deltas), blobs))


def _bound_slices(
    job: MergeJob, slices: SliceRound, deltas: Mapping[PeerId, WeightedDelta]
) -> dict[PeerId, WeightedDelta]:
    fragment = job.fragment
    is_trusting = job.manifest.outer.merge == "mean"
    peak_lr = None if is_trusting or fragment.module == STATISTICS else job.manifest.inner_lr
    parts = {peer: parts_of(delta.delta, fragment) for peer, delta in deltas.items()}
    kept_by_part = []
    for index, part in enumerate(fragment.parts):
        in_part = {}
        for peer in deltas:
            is_unbounded = is_trusting or peer in slices.unbounded
            in_part[peer] = SliceDelta(parts[peer][index], slices.steps[peer], is_unbounded)
        kept_by_part.append(kept_fractions(part, in_part, peak_lr, slices.progress))

    bounded = {}
    for peer, delta in deltas.items():
        fractions = tuple(kept[peer] for kept in kept_by_part)
        bounded[peer] = replace(
            delta,
            weights=tuple(fraction * max(1, slices.steps[peer]) for fraction in fractions),
            fractions=() if fragment.module == STATISTICS else fractions,  # those are averaged
            is_clipped=fmean(fractions) < NOTABLE_FRACTION,
        )
    return bounded


def _discarded(fragment: Fragment) -> WeightedDelta:
    packet = encode_packet(fragment, torch.zeros(fragment.num_elements), "int8")
    zeros = (0,) * len(fragment.parts)
    return WeightedDelta(decode_packet(packet, fragment), zeros, fractions=zeros, is_clipped=True)


def _clip(job: MergeJob, deltas: dict[PeerId, WeightedDelta]) -> ClippedDeltas:
    if job.manifest.outer.merge == "mean":
        return ClippedDeltas(deltas)
    if not job.is_stopping:  # at the end, the votes of those that have left bound a late delta
        job.clipper.keep_only({*job.trainers, *deltas})
    return job.clipper.clip(deltas)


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
        is_last=job.slices is not None and job.slices.is_last,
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
            is_clipped=delta.is_clipped or is_shortened,
            kept=fmean(delta.fractions or [1]) * job.deltas[peer].header.trained_fraction,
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


def _decode(
    peer: PeerId, received: ReceivedDelta, fragment: Fragment, min_tokens: int
) -> WeightedDelta:
    """Decodes a delta and checks its bounds. Raises `RejectedPayload`."""
    delta = decode_packet(received.packet, fragment, peer=peer)
    largest = delta.max_abs()
    if largest > MAX_CHANGE:
        raise RejectedPayload(
            "norm", f"expected changes below {MAX_CHANGE:.0e}, got {largest:.0e}", peer=peer
        )
    tokens = received.header.tokens
    num_parts = len(fragment.parts)
    if (
        len(tokens) != num_parts
        or min(tokens) < 0
        or not min_tokens <= sum(tokens) < MAX_DELTA_TOKENS
    ):
        raise RejectedPayload(
            "malformed",
            f"expected the tokens of {num_parts} parts of {fragment.id}, got {tokens[:4]}",
        )
    return WeightedDelta(delta, tokens, packet=received.packet)
