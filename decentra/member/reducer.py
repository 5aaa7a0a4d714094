"""A member as reducer: it keeps the deltas that others bring, and makes one update of each
fragment's. The service decides whether it counts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Any

from decentra.config import Manifest
from decentra.delta.packet import decode_packet, max_packet_bytes
from decentra.delta.reduce import EXACT, Update, Weighted, make_update
from decentra.errors import DecentraError, RejectedPayload
from decentra.ids import STATISTICS, Digest, FragmentId, PeerId, digest_of, experts_of
from decentra.member.exchange import Made, Sent
from decentra.member.weights import Weights
from decentra.modular.layout import Fragment
from decentra.protocol import log
from decentra.protocol.events import Included, Report
from decentra.protocol.gather import Gather

# by which one delta may move a value: far more than training does, and its square is finite
MAX_CHANGE = 2.0**40
USUAL_MERGES = 4  # a member's usual tokens are their mean over about this number of merges


@dataclass(frozen=True)
class Arrived:
    """``packet``: empty where its sender trained nothing of the fragment."""

    sent: Sent
    packet: bytes
    at: float


@dataclass
class Reducer:
    """``inbox``: one delta of each member and fragment at most, the newest. Times are seconds of
    the event loop.
    """

    manifest: Manifest
    weights: Mapping[FragmentId, Weights]
    inbox: dict[FragmentId, dict[PeerId, Arrived]] = field(default_factory=dict)
    _gathers: dict[FragmentId, Gather[PeerId]] = field(default_factory=dict)
    # in the entries of this stream to the service
    taken: dict[FragmentId, dict[PeerId, log.Sender]] = field(default_factory=dict)
    # moving mean of the tokens that counted
    _usual: dict[PeerId, dict[FragmentId, float]] = field(default_factory=dict)
    # since it last moved
    _refusals: defaultdict[FragmentId, Counter[PeerId]] = field(
        default_factory=lambda: defaultdict(Counter)
    )
    _max_bytes: dict[FragmentId, int] = field(default_factory=dict)
    _made: dict[FragmentId, tuple[Digest, Update]] = field(default_factory=dict)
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

    def gather(self, fragment: FragmentId) -> Gather[PeerId]:
        return self._gathers.setdefault(fragment, Gather(self.manifest.rounds.cut_off_s))

    # ------------------------------------------------------------ what comes

    def take(self, sender: PeerId, sent: Sent, packet: bytes, now: float) -> None:
        """Drops a delta that the log has already: its sender sees that in the log."""
        if (
            newest := self.taken.get(sent.fragment, {}).get(sender)
        ) is not None and newest.serial >= sent.stamp.serial:
            return
        self.inbox.setdefault(sent.fragment, {})[sender] = Arrived(sent, packet, now)
        self.gather(sent.fragment).add(sender, now)

    def drop(self, fragment: FragmentId, stale: Collection[Included]) -> None:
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
        tables: list[dict[PeerId, Any]] = [self._usual, *self.taken.values(), *self.inbox.values()]
        for by_peer in tables:
            by_peer.pop(peer, None)
        for gather in self._gathers.values():
            gather.forget(peer)

    def follow(
        self,
        entry: log.Entry,
        moved: Mapping[FragmentId, log.Standing],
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
        for fragment, standing in moved.items():
            self._refusals.pop(fragment, None)
            if waiting := self.inbox.get(fragment, {}):
                self.gather(fragment).close(
                    awaited.get(fragment, ()), {peer: one.at for peer, one in waiting.items()}, now
                )
            else:  # another member merges it
                self._gathers.pop(fragment, None)
            for peer, one in list(waiting.items()):
                is_open = (
                    log.fate(one.sent.stamp, standing, self.taken.get(fragment, {}).get(peer))
                    is log.Fate.OPEN
                )
                if not is_open or not one.packet:
                    del waiting[peer]

    # ------------------------------------------------------------ merging

    def is_due(self, fragment: FragmentId, trainers: Collection[PeerId], now: float) -> bool:
        """Whether to merge what is here. What finished members repeat makes no update by itself."""
        here = self.inbox.get(fragment, {})
        is_new = any(one.packet and not one.sent.is_reminder for one in here.values())
        return is_new and self.gather(fragment).is_enough(
            trainers, {peer: one.at for peer, one in here.items()}, now
        )

    def due_at(self, fragment: FragmentId, trainers: Collection[PeerId]) -> float:
        """When to merge without the missing ones."""
        return self.gather(fragment).until(
            trainers, {peer: one.at for peer, one in self.inbox.get(fragment, {}).items()}
        )

    def merge(self, fragment: FragmentId, num_trainers: int) -> tuple[Report, Made | None]:
        """Make the update and compute the weights after it. Blocks. A delta that is damaged is left
        out.

        Members that were refused repeatedly wait for the next update while another was refused less
        often. ``num_trainers``: where trainers take turns, how many train the fragment in all.
        """
        weights, sent, refusals = (
            self.weights[fragment],
            dict[PeerId, Weighted](),
            self._refusals[fragment],
        )
        arrived = {p: one for p, one in sorted(self.inbox.get(fragment, {}).items()) if one.packet}
        most_refusals = max(1, min((refusals[peer] for peer in arrived), default=0))
        for peer, one in (
            (peer, one) for peer, one in arrived.items() if refusals[peer] <= most_refusals
        ):
            try:
                found = decode_packet(one.packet, weights.fragment, peer=peer)
                if (most := found.largest()) > MAX_CHANGE:
                    raise RejectedPayload(
                        "norm",
                        f"expected changes below {MAX_CHANGE:.0e}, got {most:.0e}",
                        peer=peer,
                    )
                sent[peer] = Weighted(
                    found, _checked(one.sent.tokens, weights.fragment), one.sent.is_reminder
                )
            except RejectedPayload:
                self.inbox[fragment].pop(peer, None)
                refusals[peer] += 1
        if not sent:
            return Report(fragment), None  # which is not the fault of this member
        sent = self._scaled(fragment, sent)
        share = min(1.0, len(sent) / num_trainers) if num_trainers else 1.0
        try:
            made = make_update(
                weights.fragment, self.manifest, sent, share=share, left=self._left_by(weights)
            )
            update = digest_of(made.packet)
            after = weights.check(update, made.packet)
        except DecentraError as error:
            return Report(fragment, why=str(error)[:300]), None
        self._made[fragment] = update, made
        included = tuple(
            Included(
                peer, arrived[peer].sent.stamp, sum(delta.tokens), arrived[peer].sent.is_reminder
            )
            for peer, delta in sent.items()
        )
        report = Report(
            fragment, weights.digest, update, len(made.packet), after, included, made.tokens
        )
        return report, Made(fragment, weights.digest, update, made.packet)

    def _scaled(
        self, fragment: FragmentId, sent: Mapping[PeerId, Weighted]
    ) -> dict[PeerId, Weighted]:
        """Limits the weight of a member that trained alone for long: to twice the median of the
        tokens, or twice its usual ones.
        """
        middle, scaled = median_low(sum(one.tokens) for one in sent.values()), {}
        for peer, one in sent.items():
            usual = (known := self._usual.setdefault(peer, {})).get(fragment, middle)
            counted = min(sum(one.tokens), 2 * max(middle, usual))
            known[fragment] = usual + (counted - usual) / USUAL_MERGES
            scaled[peer] = replace(one, scale=counted / sum(one.tokens))
        return scaled

    def _left_by(self, weights: Weights) -> bytes:
        """The packet of values that are missing from the fragment's newest update."""
        steps, (update, left) = weights.record.steps, self._left.get(weights.fragment.id, ("", b""))
        return left if steps and steps[-1].update == update else b""


def _checked(tokens: tuple[int, ...], fragment: Fragment) -> tuple[int, ...]:
    """Raises RejectedPayload."""
    num_parts = len(experts_of(fragment.module)) or 1
    if len(tokens) != num_parts or min(tokens) < 0 or not 0 < sum(tokens) < 1 << 40:
        raise RejectedPayload(
            "malformed",
            f"expected the tokens of {num_parts} parts of {fragment.id}, got {tokens[:4]}",
        )
    return tokens
