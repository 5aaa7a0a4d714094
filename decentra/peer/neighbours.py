"""Chooses the peers with which this one compares heads. No I/O, no clock.

A peer keeps a few random neighbours and replaces one now and then, because a new stream costs as
much as several comparisons. So its traffic does not grow with the number of peers.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Container, Iterable, Sequence

from decentra.ids import PeerId
from decentra.peer.view import RunView
from decentra.storage.contacts import MAX_CONTACTS, Contact

INTERVAL_S = 10.0  # between two comparisons with a neighbour
NUM_NEIGHBOURS = 3
REPLACE_EVERY_S = 120.0
REST_S = 45.0  # a peer that has failed is not chosen for this long
MAX_LEADS = 4


class Neighbours:
    """The peers that this one knows, and those among them that it asks.

    Args:
        view: The peers that the service has named.
        revoked: The ids of revoked peers, kept up to date by the caller.
        rng: Makes the choices.
    """

    def __init__(self, view: RunView, revoked: Container[str], rng: random.Random) -> None:
        self._view = view
        self._revoked = revoked
        self._rng = rng
        self._contacts: dict[PeerId, Contact] = {}  # once named by the service, oldest first
        self._published: dict[PeerId, Contact] = {}  # others in the DHT, which may be strangers
        self._chosen: list[PeerId] = []
        self._leads: list[PeerId] = []
        self._led_at: dict[PeerId, float] = {}
        self._rests_until: dict[PeerId, float] = {}
        self._replace_at = 0.0

    def addresses_of(self, peer: PeerId) -> tuple[str, ...]:
        """Returns a peer's addresses. If the service does not know better, all that are known."""
        named = self._view.peer(peer)
        if self._view.is_current and named.is_live:
            return named.addresses
        return tuple(dict.fromkeys(self._contact(peer).addresses + named.addresses))

    def is_known(self, peer: PeerId) -> bool:
        """Returns whether the service has named a peer to this process or to an earlier one."""
        return peer in self._view.peers or peer in self._contacts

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
                self._rests_until.pop(contact.peer, None)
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

    def add_lead(self, peer: PeerId) -> None:
        """Has a peer that may know something new asked once, besides the neighbours."""
        if peer != self._view.me and peer not in self._leads:
            self._leads = [*self._leads, peer][-MAX_LEADS:]

    def take_leads(self, now: float) -> list[PeerId]:
        """Returns the leads and forgets them. Each peer is a lead at most once in an interval.

        Otherwise two peers whose logs stay apart would ask each other back without a pause.
        """
        recent = {peer: at for peer, at in self._led_at.items() if now < at + INTERVAL_S}
        leads = [peer for peer in self._leads if peer not in recent and peer not in self._revoked]
        self._led_at = recent | dict.fromkeys(leads, now)
        self._leads = []
        return leads

    def note_failure(self, peer: PeerId, now: float) -> None:
        """Gives up a peer for a while that did not answer, or lied."""
        self._rests_until[peer] = now + REST_S
        if peer in self._chosen:
            self._chosen.remove(peer)

    def choose(self, now: float, busy: Collection[PeerId]) -> list[PeerId]:
        """Returns the neighbours. Those that are still `busy` with a request are replaced."""
        self._rests_until = {peer: end for peer, end in self._rests_until.items() if end > now}
        unfit = {*busy, *self._rests_until}
        chosen = [peer for peer in self._chosen if peer not in unfit and peer not in self._revoked]
        if now >= self._replace_at:
            self._replace_at = now + REPLACE_EVERY_S
            chosen = chosen[1:]
        for known in (self._present(), list(self._contacts), list(self._published)):
            taken = unfit.union(chosen)
            free = [peer for peer in known if peer not in taken and peer not in self._revoked]
            chosen += self._rng.sample(free, min(len(free), NUM_NEIGHBOURS - len(chosen)))
        self._chosen = chosen
        return list(chosen)

    def _present(self) -> list[PeerId]:
        """Returns the peers that were present when the service last spoke."""
        peers = self._view.peers.values()
        return [peer.peer for peer in peers if peer.is_live and peer.peer != self._view.me]

    def _contact(self, peer: PeerId) -> Contact:
        contact = self._contacts.get(peer) or self._published.get(peer) or Contact(peer)
        return Contact(peer, contact.addresses)
