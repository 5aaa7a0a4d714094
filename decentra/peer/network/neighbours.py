"""Chooses the peers with which this one compares its log. No I/O, no clock.

A peer keeps a few random neighbours and replaces one now and then, because a new stream costs as
much as several comparisons. So its traffic does not grow with the number of peers.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Collection, Container, Iterable, Sequence

from decentra.ids import PeerId
from decentra.peer.view import RunView
from decentra.protocol import timing
from decentra.protocol.messages import LogPosition
from decentra.storage.contacts import MAX_CONTACTS, Contact

NUM_NEIGHBOURS = 3
MAX_LEADS = 4


class Neighbours:
    """The peers that this one knows, and those among them that it asks.

    Args:
        view: The peers that the service has named.
        revoked: The ids of revoked peers, kept up to date by the caller.
        rng: Makes the choices.

    Attributes:
        has_leads: Is set while `take_leads` has some.
    """

    def __init__(self, view: RunView, revoked: Container[str], rng: random.Random) -> None:
        self.has_leads = asyncio.Event()
        self._view = view
        self._revoked = revoked
        self._rng = rng
        self._contacts: dict[PeerId, Contact] = {}  # once named by the service, oldest first
        self._published: dict[PeerId, Contact] = {}  # others in the DHT, which may be strangers
        self._chosen: list[PeerId] = []
        self._leads: list[PeerId] = []
        self._led_at: dict[PeerId, float] = {}
        self._replace_at = 0.0

    def addresses_of(self, peer: PeerId) -> tuple[str, ...]:
        """Returns a peer's addresses. If the service does not know better, all that are known."""
        named = self._view.peer(peer)
        if self._view.is_current and named.is_live:
            return named.addresses
        return tuple(dict.fromkeys(self._contact(peer).addresses + named.addresses))

    def contacts(self) -> list[Contact]:
        """Returns the peers that are worth keeping for a restart, the present ones first."""
        peers = dict.fromkeys([*self._present(), *reversed(self._contacts)])
        kept = [peer for peer in peers if peer not in self._revoked][:MAX_CONTACTS]
        contacts = []
        for peer in kept:
            named = self._view.peer(peer)
            is_named = named.is_live and (self._view.is_current or peer not in self._contacts)
            contacts.append(Contact(peer, named.addresses) if is_named else self._contact(peer))
        return contacts

    def add_contacts(self, contacts: Iterable[Contact]) -> None:
        """Remembers peers of the run. If there are too many, those that came first are dropped."""
        for contact in contacts:
            if contact.peer == self._view.me:
                continue
            if self._contacts.pop(contact.peer, contact).addresses != contact.addresses:
                self._view.backoff.forget(contact.peer)
            self._contacts[contact.peer] = contact
        for peer in list(self._contacts)[:-MAX_CONTACTS]:
            del self._contacts[peer]

    def set_records(self, records: Sequence[Contact]) -> None:
        """Takes the result of a DHT lookup. Unknown publishers push out no peer of the run."""
        self.add_contacts([record for record in records if record.peer in self._contacts])
        known = {self._view.me, *self._contacts}
        unknown = [record for record in records if record.peer not in known]
        sample = self._rng.sample(unknown, min(len(unknown), MAX_CONTACTS))
        self._published = {record.peer: record for record in sample}
        for record in sorted(records, key=lambda record: record.position):
            self.add_lead(record.peer)

    def add_lead(self, peer: PeerId, position: LogPosition | None = None) -> None:
        """Has a peer asked once, unless the service sends its log to both of them anyway."""
        view = self._view
        has_same_term = position is None or position.term == view.state.term
        is_in_same_run = view.is_current and view.peer(peer).is_live and has_same_term
        if peer != view.me and peer not in self._leads and not is_in_same_run:
            self._leads = [*self._leads, peer][-MAX_LEADS:]
            self.has_leads.set()

    def take_leads(self, now: float) -> list[PeerId]:
        """Returns the leads and forgets them. Each peer is a lead at most once in an interval.

        Otherwise two peers whose logs stay apart would ask each other back without a pause.
        """
        recent = {peer: at for peer, at in self._led_at.items() if now < at + timing.GOSSIP_S}
        leads = [peer for peer in self._leads if peer not in recent and peer not in self._revoked]
        self._led_at = recent | dict.fromkeys(leads, now)
        self._leads = []
        self.has_leads.clear()
        return leads

    def choose(self, now: float, busy: Collection[PeerId]) -> list[PeerId]:
        """Returns the neighbours. Those that are still `busy` with a request are replaced."""
        avoided = self._view.backoff.avoided(now)
        unfit = {*busy, *avoided}
        chosen = [peer for peer in self._chosen if peer not in unfit and peer not in self._revoked]
        if now >= self._replace_at:
            self._replace_at = now + timing.NEIGHBOUR_S
            chosen = chosen[1:]
        for known in (self._present(), list(self._contacts), list(self._published)):
            taken = unfit.union(chosen)
            free = [peer for peer in known if peer not in taken and peer not in self._revoked]
            chosen += self._rng.sample(free, min(len(free), NUM_NEIGHBOURS - len(chosen)))
        self._chosen = chosen
        # Without the service, one that has failed may be the only way back to the run.
        retried = [] if self._view.is_current else sorted(avoided.difference(busy))
        return chosen + self._rng.sample(retried, min(len(retried), NUM_NEIGHBOURS - len(chosen)))

    def _present(self) -> list[PeerId]:
        """Returns the peers that were present when the service last spoke."""
        peers = self._view.peers.values()
        return [peer.peer for peer in peers if peer.is_live and peer.peer != self._view.me]

    def _contact(self, peer: PeerId) -> Contact:
        contact = self._contacts.get(peer) or self._published.get(peer) or Contact(peer)
        return Contact(peer, contact.addresses)
