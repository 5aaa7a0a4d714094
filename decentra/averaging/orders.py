"""Carries out the organiser's orders: parses their arguments, and words the answers.

The server has verified the organiser's signature before an order arrives here.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from decentra.auth.invite import without_invites
from decentra.errors import ConfigError, Refused, Unreachable
from decentra.ids import Digest, FragmentId, PeerId, is_peer_id
from decentra.protocol import log
from decentra.protocol.coordinator import Order
from decentra.protocol.messages import ResumePoint
from decentra.protocol.names import Subject, SubjectKind, is_invite_id
from decentra.protocol.run_state import RunState

REVOCATION_REASON = "the organiser revoked it"

# Takes the number of an entry. Returns the host's newest weights of each fragment up to that entry,
# or None while the host still loads its weights.
WeightsLookup = Callable[[int], dict[FragmentId, Digest] | None]


@dataclass(frozen=True)
class OrderHandler:
    """Turns orders into entries of the log.

    Attributes:
        state: The state of the run, which is only read.
        submit: Gives an order to the coordinator, and returns once its entries are on disk.
        weights_until: Finds the weights for a rollback.
        wall_clock: Returns Unix time.
    """

    state: RunState
    submit: Callable[[Order], Awaitable[None]]
    weights_until: WeightsLookup
    wall_clock: Callable[[], float]

    async def carry_out(self, kind: str, argument: str) -> str:
        """Carries out an order. See `Service.command`."""
        match kind:
            case "stop":
                return await self._stop(argument)
            case "resume":
                return await self._resume()
            case "rollback":
                return await self._roll_back(argument)
            case "revoke":
                subject = Subject.parse(argument)
                if subject.kind is SubjectKind.INVITE:
                    return await self._revoke_invite(subject.value)
                return await self._revoke_peer(self._find_peer(subject))
        raise Refused(f"this version knows no order {kind!r}")

    async def _stop(self, argument: str) -> str:
        if self.state.is_over:
            return "the run is over already"
        reason = without_invites(argument)
        await self.submit(log.Stopping(reason))
        return f"the run ends: {reason}"

    async def _resume(self) -> str:
        state = self.state
        if not state.is_stopping:
            return "the run has not ended, so peers can join it as it is"
        if not state.is_over:
            raise Refused(
                "the run is still ending; resume it once 'decentra status' says that it is "
                "finished, for which its host has to run"
            )
        point = ResumePoint(state.num_rounds, state.num_tokens, self.wall_clock(), state.epochs)
        await self.submit(log.Resumed(point))
        return f"the run goes on after round {point.num_rounds}; peers join with the same invite"

    async def _roll_back(self, argument: str) -> str:
        self._check_not_over()
        if not argument.isdecimal() or len(argument) > log.MAX_NUMBER_DIGITS:
            raise Refused(f"expected the number of an entry, got {argument[:40]!r}")
        weights = self.weights_until(int(argument))
        if weights is None:
            raise Unreachable(
                "the host has just started and still loads its weights; try again in a moment"
            )
        missing = self.state.fragment_states.keys() - weights.keys()
        if missing:
            raise Refused(
                f"the host does not have weights of {min(missing)} from that time; go back less far"
            )
        await self.submit(log.Rollback(tuple(sorted(weights.items())), "the organiser went back"))
        return "the weights go back"

    async def _revoke_peer(self, peer: PeerId) -> str:
        record = self.state.roster.find(peer)
        await self.submit(log.Revocation(peer, REVOCATION_REASON))
        if record is None:
            return f"revoked the peer {peer}"
        answer = f"revoked the peer {record.name} ({peer})"
        if is_invite_id(record.token) and record.token not in self.state.revoked:
            answer += (
                ". Holders of its invite can still read, and join if the invite has places left; "
                f"revoking invite:{record.token} ends that, and all peers that came with it"
            )
        return answer

    async def _revoke_invite(self, token: str) -> str:
        if not is_invite_id(token):
            raise Refused(f"expected the id of an invite, 16 hex digits, got {token[:40]!r}")
        await self.submit(log.Revocation(token, REVOCATION_REASON))
        records = self.state.roster.peers.values()
        names = sorted(record.name for record in records if record.token == token)
        answer = f"revoked the invite {token}"
        if names:
            answer += f", and the peers that came with it: {', '.join(names)}"
        return answer

    def _find_peer(self, subject: Subject) -> PeerId:
        if subject.kind is SubjectKind.ID and is_peer_id(subject.value):
            return PeerId(subject.value)  # it may be an observer, of which there is no record
        names = self.state.names_in_memory() | self.state.names_like(subject.value)
        try:
            peer = subject.find(names)
        except ConfigError as error:
            raise Refused(str(error)) from None
        if peer is None:
            raise Refused(
                f"no peer has the {subject.kind} {subject.value[:80]!r}; 'decentra status' shows "
                "their names. For the end of an id write id:END"
            )
        return peer

    def _check_not_over(self) -> None:
        if self.state.is_over:
            raise Refused("the run is over already; 'decentra resume' continues it")
