"""A peer as reducer: it keeps the deltas that others bring, and makes one update of each
fragment's. The service decides whether it counts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from decentra.compression.packet import decode_packet, max_packet_bytes
from decentra.config import Manifest
from decentra.errors import DecentraError, RejectedPayload
from decentra.fragments.layout import Fragment
from decentra.fragments.magnitude import Magnitude
from decentra.gossip.messages import DeltaHeader, UpdateHeader
from decentra.ids import STATISTICS, Digest, FragmentId, PeerId, digest_of
from decentra.outer.clipping import MIN_VOTERS, NOTABLE_SHARE, Clipped, Clipper, Weighted
from decentra.outer.step import EXACT, EncodedUpdate, make_update
from decentra.protocol import log
from decentra.protocol.messages import IncludedDelta, UpdateReport
from decentra.protocol.stragglers import StragglerPolicy
from decentra.storage.fragment_store import FragmentStore

# by which one delta may move a value: far more than training does, and its square is finite
MAX_CHANGE = 2.0**40


@dataclass(frozen=True)
class Arrived:
    """``packet``: empty where its sender trained nothing of the fragment."""

    sent: DeltaHeader
    packet: bytes
    at: float


@dataclass
class Reducer:
    """``inbox``: one delta of each peer and fragment at most, the newest. Times are seconds of
    the event loop.
    """

    manifest: Manifest
    weights: Mapping[FragmentId, FragmentStore]
    inbox: dict[FragmentId, dict[PeerId, Arrived]] = field(default_factory=dict)
    _gathers: dict[FragmentId, StragglerPolicy[PeerId]] = field(default_factory=dict)
    # in the entries of this stream to the service
    taken: dict[FragmentId, dict[PeerId, log.Sender]] = field(default_factory=dict)
    _clippers: dict[FragmentId, Clipper] = field(default_factory=dict)
    # since it last moved
    _refusals: defaultdict[FragmentId, Counter[PeerId]] = field(
        default_factory=lambda: defaultdict(Counter)
    )
    _max_bytes: dict[FragmentId, int] = field(default_factory=dict)
    _made: dict[FragmentId, tuple[Digest, EncodedUpdate]] = field(default_factory=dict)
    # what the newest update left out
    _left: dict[FragmentId, tuple[Digest, bytes]] = field(default_factory=dict)

    def max_bytes(self, fragment: FragmentId) -> int:
        """Largest packet of a delta, bytes."""
        if fragment not in self._max_bytes and fragment in self.weights:
            densest = EXACT if fragment.startswith(STATISTICS) else "int8"
            names = self.manifest.codec_name, self.manifest.codec.merged or densest, densest
            self._max_bytes[fragment] = max(
                max_packet_bytes(self.weights[fragment].fragment, name) for name in names
            )
        return self._max_bytes.get(fragment, 0)

    def gather(self, fragment: FragmentId) -> StragglerPolicy[PeerId]:
        return self._gathers.setdefault(fragment, StragglerPolicy(self.manifest.rounds.cut_off_s))

    # ------------------------------------------------------------ what comes

    def take(self, sender: PeerId, sent: DeltaHeader, packet: bytes, now: float) -> None:
        """Drops a delta that the log has already: its sender sees that in the log."""
        if (
            newest := self.taken.get(sent.fragment, {}).get(sender)
        ) is not None and newest.serial >= sent.stamp.serial:
            return
        self.inbox.setdefault(sent.fragment, {})[sender] = Arrived(sent, packet, now)
        self.gather(sent.fragment).add(sender, now)

    def drop(self, fragment: FragmentId, stale: Collection[IncludedDelta]) -> None:
        """These deltas do not count. Those that their trainers have offered since then stay."""
        self._refusals[fragment].update(one.peer for one in stale)
        over = {(one.peer, one.stamp) for one in stale}
        self.inbox[fragment] = {
            peer: one
            for peer, one in self.inbox.get(fragment, {}).items()
            if (peer, one.sent.stamp) not in over
        }

    def forget(self, peer: PeerId) -> None:
        """It left long ago."""
        tables: list[dict[PeerId, Any]] = [*self.taken.values(), *self.inbox.values()]
        for by_peer in tables:
            by_peer.pop(peer, None)
        for gather in self._gathers.values():
            gather.forget(peer)

    def follow(
        self,
        entry: log.Entry,
        moved: Mapping[FragmentId, log.FragmentState],
        awaited: Mapping[FragmentId, Collection[PeerId]],
        now: float,
    ) -> None:
        """An entry ``moved`` these fragments. Deltas that it has, or that were encoded before it
        went back, are over.
        """
        for move, senders in log.moves(entry):
            self.taken.setdefault(move.fragment, {}).update({one.peer: one for one in senders})
            made, _ = self._made.pop(move.fragment, None), self._left.pop(move.fragment, None)
            if made is not None and made[0] == move.update and made[1].left:
                self._left[move.fragment] = move.update, made[1].left
        for fragment, fragment_state in moved.items():
            self._refusals.pop(fragment, None)
            if waiting := self.inbox.get(fragment, {}):
                self.gather(fragment).close(
                    awaited.get(fragment, ()), {peer: one.at for peer, one in waiting.items()}, now
                )
            else:  # another peer merges it
                self._gathers.pop(fragment, None)
            for peer, one in list(waiting.items()):
                is_open = (
                    log.fate(one.sent.stamp, fragment_state, self.taken.get(fragment, {}).get(peer))
                    is log.Fate.OPEN
                )
                if not is_open or not one.packet:
                    del waiting[peer]

    # ------------------------------------------------------------ merging

    def is_due(self, fragment: FragmentId, trainers: Collection[PeerId], now: float) -> bool:
        """Whether to merge what is here. What finished peers repeat makes no update by itself."""
        here = self.inbox.get(fragment, {})
        is_new = any(one.packet and not one.sent.is_reminder for one in here.values())
        came = {peer: offer.at for peer, offer in here.items()}
        is_enough = self.gather(fragment).is_enough(trainers, came, now)
        return is_new and is_enough and now >= self._minority_due_at(fragment, trainers)

    def due_at(self, fragment: FragmentId, trainers: Collection[PeerId]) -> float:
        """When to merge without the missing ones."""
        came = {peer: offer.at for peer, offer in self.inbox.get(fragment, {}).items()}
        until = self.gather(fragment).until(trainers, came)
        return max(until, self._minority_due_at(fragment, trainers))

    def _minority_due_at(self, fragment: FragmentId, trainers: Collection[PeerId]) -> float:
        """Returns when fewer than half of the trainers may have a round; 0 if half of them came.

        A forged delta takes no time to make. If the others were not waited for because they seem
        slow, its sender would outweigh them by the number of its rounds.
        """
        num_here = len(self.inbox.get(fragment, {}).keys() & set(trainers))
        is_bounded = self.manifest.outer.merge != "mean" and len(trainers) >= MIN_VOTERS
        if not is_bounded or 2 * num_here >= len(trainers):
            return 0.0
        return self.gather(fragment).began + self.manifest.rounds.cut_off_s

    def merge(
        self,
        fragment: FragmentId,
        trainers: Collection[PeerId] = (),
        *,
        take_turns: bool = False,
        limit: Magnitude | None = None,
    ) -> tuple[UpdateReport, UpdateHeader | None]:
        """Makes the update and computes the weights after it. Blocks.

        Args:
            fragment: Whose deltas are merged.
            trainers: All present trainers of the fragment.
            take_turns: Only some of them offer at a time.
            limit: On the update, from the log.

        Returns:
            The report for the service, and the update; None where there is none.
        """
        weights = self.weights[fragment]
        arrived = dict(self.inbox.get(fragment, {}))
        claimed = self._decoded(fragment, arrived)
        if not claimed:
            return UpdateReport(fragment), None  # which is not the fault of this peer
        clipped = Clipped(claimed)
        if self.manifest.outer.merge != "mean":
            clipper = self._clippers.setdefault(fragment, Clipper(weights.fragment))
            clipped = clipper.clip(claimed, trainers)
        try:
            made = make_update(
                weights.fragment,
                self.manifest,
                clipped.deltas,
                share=min(1.0, len(claimed) / max(1, len(trainers))) if take_turns else 1.0,
                left=self._left_by(weights),
                step_share=clipped.step_share,
                limit=limit,
            )
            update = digest_of(made.packet)
            after = weights.check(update, decode_packet(made.packet, weights.fragment).dense())
        except DecentraError as error:
            return UpdateReport(fragment, reason=str(error)[:300]), None
        self._made[fragment] = update, made
        is_shortened = made.step_share < NOTABLE_SHARE * clipped.step_share
        included = tuple(
            IncludedDelta(
                peer,
                arrived[peer].sent.stamp,
                sum(delta.tokens),
                delta.is_reminder,
                delta.is_clipped or is_shortened,
            )
            for peer, delta in clipped.deltas.items()
        )
        report = UpdateReport(
            fragment,
            weights.digest,
            update,
            len(made.packet),
            after,
            included,
            made.tokens,
            magnitude=made.magnitude,
            step_share=made.step_share,
        )
        return report, UpdateHeader(fragment, weights.digest, update, made.packet)

    def _decoded(
        self, fragment: FragmentId, arrived: Mapping[PeerId, Arrived]
    ) -> dict[PeerId, Weighted]:
        """Returns the deltas to merge. One that is damaged is dropped, which counts as a refusal.

        Peers that were refused repeatedly wait for the next update while another was refused less
        often.
        """
        layout = self.weights[fragment].fragment
        refusals = self._refusals[fragment]
        offers = {peer: offer for peer, offer in sorted(arrived.items()) if offer.packet}
        max_refusals = max(1, min((refusals[peer] for peer in offers), default=0))
        deltas = {}
        for peer, offer in offers.items():
            if refusals[peer] > max_refusals:
                continue
            try:
                deltas[peer] = _checked(peer, offer, layout)
            except RejectedPayload:
                self.inbox[fragment].pop(peer, None)
                refusals[peer] += 1
        return deltas

    def _left_by(self, weights: FragmentStore) -> bytes:
        """The packet of values that are missing from the fragment's newest update."""
        steps, (update, left) = weights.record.steps, self._left.get(weights.fragment.id, ("", b""))
        return left if steps and steps[-1].update == update else b""


def _checked(peer: PeerId, offer: Arrived, fragment: Fragment) -> Weighted:
    """Decodes a delta. Raises RejectedPayload."""
    delta = decode_packet(offer.packet, fragment, peer=peer)
    largest = delta.largest()
    if largest > MAX_CHANGE:
        raise RejectedPayload(
            "norm", f"expected changes below {MAX_CHANGE:.0e}, got {largest:.0e}", peer=peer
        )
    tokens = offer.sent.tokens
    num_parts = len(fragment.parts)
    if len(tokens) != num_parts or min(tokens) < 0 or not 0 < sum(tokens) < 1 << 40:
        raise RejectedPayload(
            "malformed",
            f"expected the tokens of {num_parts} parts of {fragment.id}, got {tokens[:4]}",
        )
    return Weighted(delta, tokens, offer.sent.is_reminder)
