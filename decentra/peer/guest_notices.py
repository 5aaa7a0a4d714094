"""Tells a guest whether its work counts, and why not. This module performs no I/O."""

import math
from dataclasses import dataclass

from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId
from decentra.protocol.run_state import RunState

NUM_CONFIRMING_DELTAS = 3  # A single delta can fail by chance, so a change must last this long.
# The list of peers arrives in parts, and members take a moment to reconnect to a restarted host.
MIN_ALONE_S = 5.0
GUEST = (
    "this peer is a guest. Its work counts once its deltas agree with those of the run's members, "
    "which takes a few rounds"
)
PROMOTED = "the organiser has made this peer a member, so its work always counts"
NO_MEMBER = "no member is training, and rounds need one. This peer's work does not count until then"
_NOT_COUNTED = "this peer's work does not count at the moment, because "
NOTICES = frozendict(
    {
        Verdict.COUNTS: "this peer's work counts",
        Verdict.NO_REFERENCE: f"{_NOT_COUNTED}it takes two members to check it against",
        Verdict.TOO_SHORT: (
            f"{_NOT_COUNTED}its deltas are far shorter than the members'. Join without your own "
            "learning rate or batch size"
        ),
        Verdict.DISAGREES: (
            f"{_NOT_COUNTED}its deltas do not agree with the members'. Join without your own data "
            "or training arguments. If this machine or its link is much slower than theirs, its "
            "deltas may be out of date when they arrive"
        ),
        Verdict.COPIES: (
            f"{_NOT_COUNTED}its deltas resemble those of other guests too closely. If you run "
            "several peers, let each read the rows that the host assigns to it"
        ),
    }
)


@dataclass
class GuestNotices:
    """Generates a notice whenever the standing of this peer as a guest changes."""

    peer: PeerId
    _notice: str = ""
    _verdict: Verdict | None = None
    _num_repeats: int = 0
    _num_judged: int = 0
    _alone_since_s: float = math.inf

    def update(self, state: RunState, now_s: float, *, has_member: bool) -> str:
        """Returns a new notice, or "". `has_member` is whether a member is known to be training."""
        self._alone_since_s = math.inf if has_member else min(self._alone_since_s, now_s)
        notice = self._describe(state, is_alone=now_s >= self._alone_since_s + MIN_ALONE_S)
        is_new = notice and notice != self._notice
        self._notice = notice or self._notice
        return notice if is_new else ""

    def _describe(self, state: RunState, *, is_alone: bool) -> str:
        if not state.is_guest(self.peer):
            return self._notice and PROMOTED
        if not self._notice:
            return GUEST
        if is_alone:
            return "" if state.is_stopping else NO_MEMBER
        own = state.members.get(self.peer)
        if own is None:  # The log does not list this peer, so there is no verdict.
            return ""
        if own.num_judged != self._num_judged:
            self._num_repeats = self._num_repeats + 1 if own.verdict is self._verdict else 1
            self._verdict, self._num_judged = own.verdict, own.num_judged
        is_first_success = self._verdict is Verdict.COUNTS and self._notice in (GUEST, NO_MEMBER)
        if self._verdict and (is_first_success or self._num_repeats >= NUM_CONFIRMING_DELTAS):
            return NOTICES.get(self._verdict, "")
        return ""
