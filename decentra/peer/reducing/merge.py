"""Decodes a round's deltas, merges them into an update and stores it, in a worker thread.

The *carry* is the blob with the outer momentum and the residual that a merge leaves for the next.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import combinations
from statistics import fmean

import torch

from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.aggregator import Aggregator, AggregatorState
from decentra.deltas.outer.inputs import RoundInfo, WeightedDelta
from decentra.errors import RejectedPayload
from decentra.ids import DENSE, Digest, PeerId, compute_digest
from decentra.protocol.messages import NO_DIGEST, IncludedDelta, UpdateReport
from decentra.protocol.requests import DeltaHeader
from decentra.protocol.validation import MAX_DELTA_TOKENS
from decentra.runtime.system import map_in_threads
from decentra.storage.files import BlobStore

# The maximum absolute value in a delta. It is far above anything that training produces, and its
# square is still finite in fp32.
MAX_CHANGE = 2.0**40


@dataclass(frozen=True)
class ReceivedDelta:
    """A received delta. An empty packet means that the sender did not train the fragment."""

    header: DeltaHeader
    packet: bytes
    arrived_at: float


@dataclass(frozen=True)
class MergeJob:
    """The inputs of one merge.

    Attributes:
        aggregator: The fragment's aggregator, to which the job has exclusive access.
        state: The carry and the optimizer's state that belong to the last committed update.
        info: The round's other inputs.
        start: The number of the run log entry that last updated the fragment.
        reducer: This peer's id.
        deltas: The deltas to merge, by sender.
    """

    aggregator: Aggregator
    state: AggregatorState
    info: RoundInfo
    start: int
    reducer: PeerId
    deltas: Mapping[PeerId, ReceivedDelta]


@dataclass(frozen=True)
class MergeResult:
    """The outputs of one merge.

    Attributes:
        damaged: The senders whose deltas could not be decoded.
        report: The new update's metadata, or None if there was no valid delta.
        packet: The encoded update.
        optimizer_state: The digest of the outer optimizer's state after the update, if the
            optimizer has state and only the host runs it.
        duplicates: Two senders whose deltas are identical and nonzero, or empty if there are none.
        unstored_state: The carry, if it stays in memory instead of being written.
    """

    damaged: Sequence[PeerId]
    report: UpdateReport | None = None
    packet: bytes = b""
    optimizer_state: Digest = NO_DIGEST
    duplicates: Sequence[PeerId] = ()
    unstored_state: bytes = b""


def merge_all(
    jobs: Sequence[MergeJob], blobs: BlobStore, num_threads: int = 1
) -> list[MergeResult]:
    """Merges the deltas of several fragments, and stores the updates and states. Blocking.

    Raises:
        OSError: The disk is full.
        TrainingError: An outer step is not finite.
    """
    results = map_in_threads(partial(_merge, blobs=blobs), jobs, num_threads)
    stored = [result.optimizer_state for result in results]
    held = {}
    for result in results:
        if result.report is not None and result.unstored_state:
            held[result.report.residual] = result.unstored_state
        elif result.report is not None:
            stored.append(result.report.residual)
    blobs.sync(*filter(None, stored))
    blobs.hold(held)
    return results


def _merge(job: MergeJob, blobs: BlobStore) -> MergeResult:
    aggregator = job.aggregator
    fragment = aggregator.fragment
    min_tokens = aggregator.codecs.min_tokens
    deltas = {}
    damaged = []
    for peer, received in job.deltas.items():
        try:
            deltas[peer] = _decode(peer, received, fragment, min_tokens)
        except RejectedPayload:
            damaged.append(peer)
    if min_tokens == 0:  # an empty delta stands in for a damaged one, so that the round completes
        deltas |= {peer: _empty_delta(fragment) for peer in damaged}
    guests = job.info.trainers.guests or ()
    members = {peer: delta for peer, delta in deltas.items() if peer not in guests}
    if not members:
        return MergeResult(damaged)

    # The update may never be committed, so the log decides from which state the next round starts.
    aggregator.load_state_dict(job.state)
    result = aggregator.reduce(deltas, job.info)
    new_state = aggregator.state_dict(with_history=False)
    aggregator.load_state_dict({"carry": b"", "optimizer": None})  # releases the memory
    included = []
    for peer, delta in result.deltas.items():
        header = job.deltas[peer].header
        merged_fraction = 0.0 if peer in damaged else fmean(delta.fractions or [1])
        included.append(
            IncludedDelta(
                peer=peer,
                delta_id=header.delta_id,
                num_tokens=sum(delta.tokens),
                is_clipped=delta.is_clipped or peer in damaged,
                kept=merged_fraction * header.trained_fraction,
                verdict=delta.verdict,
            )
        )
    update = result.update
    carry = new_state["carry"]
    # Writing the state costs several times the update in every round. Momentum builds up again
    # after a crash, and a run with error decay discards as much as a residual in every round.
    must_survive = update.residual and not aggregator.codecs.error_decay
    unstored = b"" if must_survive else carry
    report = UpdateReport(
        fragment=fragment.id,
        start=job.start,
        reducer=job.reducer,
        update=_store(blobs, update.packet),
        num_bytes=len(update.packet),
        included=tuple(included),
        tokens=result.tokens,
        residual=compute_digest(unstored) if unstored else _store(blobs, carry),
        step_fraction=update.step_fraction,
        member_cosine=_logged_cosine(aggregator),
    )
    state_SN = new_state["optimizer"]
    state = NO_DIGEST if state_SN is None else _store(blobs, state_SN.numpy().tobytes())
    # Check only dense fragments. Deltas of unused experts (from weight decay) and of buffers can
    # legitimately be identical across peers.
    duplicates = _find_duplicates(members) if fragment.module == DENSE else ()
    return MergeResult(damaged, report, update.packet, state, duplicates, unstored)


def _logged_cosine(aggregator: Aggregator) -> float | None:
    """Returns the members' cosine in three significant digits, which keeps the log small."""
    if aggregator.member_cosine is None:
        return None
    return float(f"{min(max(aggregator.member_cosine, 0.0), 1.0):.3g}")


def _find_duplicates(deltas: Mapping[PeerId, WeightedDelta]) -> Sequence[PeerId]:
    for (peer, delta), (other, others_delta) in combinations(deltas.items(), 2):
        if delta.packet and delta.packet == others_delta.packet and delta.delta.max_abs():
            return peer, other
    return ()


def _store(blobs: BlobStore, blob: bytes) -> Digest:
    if not blob:
        return NO_DIGEST
    digest = compute_digest(blob)
    blobs.put(digest, blob)
    return digest


def _empty_delta(fragment: Fragment) -> WeightedDelta:
    packet = encode_packet(fragment, torch.zeros(fragment.num_elements), "int8")
    return WeightedDelta(decode_packet(packet, fragment), (0,) * len(fragment.parts))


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
            f"expected token counts for {num_parts} parts of {fragment.id}, got {tokens[:4]}",
        )
    return WeightedDelta(delta, tokens, packet=received.packet, num_steps=received.header.num_steps)
