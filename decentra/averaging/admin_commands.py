"""Executes the organiser's admin commands: parses their arguments and formats the responses.

This module is part of the averaging service. The gRPC server has already verified the organiser's
signature on each command. A command takes effect as an entry in the run log.

Terms:
- excuse: to let rounds continue without a trainer until it reconnects.
"""

import base64
import shlex
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from decentra.averaging.rollbacks import RollbackCommand, Rollbacks
from decentra.config.stages import MAX_ENCODED_BYTES, MIN_COOLDOWN_ROUNDS, decode_stage
from decentra.errors import ConfigError, Refused, without_invites
from decentra.ids import PeerId, is_peer_id
from decentra.protocol import exposure, lineage, log, participation, serialization
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.keys import SIGNATURE_BYTES
from decentra.protocol.auth.signed_log import is_signed_stage
from decentra.protocol.coordination.coordinator import AdminCommand, ParticipantCommand
from decentra.protocol.messages import RestorePoints, ResumePoint, Role
from decentra.protocol.names import Subject, SubjectKind, canonical, is_invite_id
from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_truncated_list

REVOCATION_REASON = "the organiser revoked it"
MAX_LISTED_NAMES = 16


@dataclass(frozen=True)
class CommandHandler(ABC):
    """Converts admin commands into log entries. Each mode has its own subclass.

    Attributes:
        state: The state of the run. This class does not modify it directly.
        submit: Submits a command to the coordinator, and returns once its log entries are on disk.
        rollbacks: Restores the weights of earlier rounds.
        trust: Verifies the organiser's signature on a stage.
    """

    state: RunState
    submit: Callable[[AdminCommand], Awaitable[None]]
    rollbacks: Rollbacks
    trust: TrustChain

    async def execute(self, kind: str, argument: str) -> str:
        """Executes a command and returns the response. Raises `Refused` if it is invalid."""
        match kind:
            case "stop":
                return await self._stop(argument)
            case "resume":
                return await self._resume()
            case "snapshot":
                return serialization.to_bytes(self.state.snapshot()).decode()
            case "stage":
                return await self._start_stage(argument)
            case "close":
                return await self._close_invite(argument)
            case "admission" if argument in ("close", "open"):
                return await self._change_admission(is_closed=argument == "close")
            case "promote":
                return await self._promote(Subject.parse(argument))
            case "expect":
                return await self._expect(argument)
            case "excuse":
                return await self._excuse(argument)
            case "allow":
                return await self._allow(argument)
            case "restore-points":
                points = tuple(self.rollbacks.restore_points())
                return serialization.to_bytes(RestorePoints(points)).decode()
            case "rollback":
                return await self._roll_back(
                    serialization.from_bytes(RollbackCommand, argument.encode())
                )
            case "revoke":
                subject = Subject.parse(argument)
                if subject.kind is SubjectKind.INVITE:
                    return await self._revoke_invite(subject.value)
                invited = self.state.participants.get(subject.value)
                if invited is not None and self.state.find_member(invited.name) is None:
                    return await self._revoke_invite(invited.invite)
                return await self._revoke_peer(self._find_peer(subject))
        raise Refused(f"this version does not support the command {kind!r}")

    # ------------------------------------------------------------ What depends on the mode

    @abstractmethod
    async def _roll_back(self, command: RollbackCommand) -> str:
        """Restores the weights of an earlier round."""

    @abstractmethod
    def _describe_resumed(self, point: ResumePoint) -> str:
        """Returns the response after the run was resumed at `point`."""

    @abstractmethod
    def _trainer_names(self) -> list[str]:
        """Returns the names of the trainers that a command may refer to."""

    @abstractmethod
    def _find_excused(self, argument: str) -> tuple[str, ...]:
        """Returns the trainers in the "/"-separated argument of "excuse"."""

    def _describe_excused(self, names: str) -> str:
        """Returns the response when the rounds no longer wait for these peers."""
        return f"rounds continue without {names} until they reconnect"

    # ------------------------------------------------------------ Commands

    async def _stop(self, argument: str) -> str:
        if self.state.is_over:
            return "the run has already ended"
        reason = without_invites(argument)
        was_stopping = self.state.is_stopping
        await self.submit(log.Stopping(reason))
        if was_stopping and self.state.is_over:
            return (
                "the run is over, and no longer waits for its peers or its host. If 'decentra "
                "pull' finds no weights, 'decentra resume' makes the host try to fetch them again"
            )
        if was_stopping:
            return "the run was already ending, and no longer waits for its peers"
        return f"the run is ending: {reason}{_cooldown_hint(self.state)}"

    async def _resume(self) -> str:
        state = self.state
        if not state.is_stopping:
            return "the run has not ended, so there is nothing to resume"
        self._check_not_ending()
        if state.rules.stages.can_change and state.progress == 1:
            raise Refused(
                "the run's budget is exhausted. To extend it, and keep this model for 'decentra "
                f"pull --round {state.num_rounds}': decentra stage RUN_DIR --extend --rounds "
                f"{max(1, state.num_rounds)}"
            )
        point = state.counts
        await self.submit(log.Resumed(point))
        return self._describe_resumed(point)

    async def _start_stage(self, argument: str) -> str:
        """Starts a new stage. `argument` is the output of `encode_stage_command`."""
        state = self.state
        staged = _decode_stage_command(argument)
        if not is_signed_stage(self.trust, staged):
            raise Refused("expected a stage signed with the run key")
        try:
            state.rules.stages.check(decode_stage(staged.plan))
        except ConfigError as error:
            raise Refused(str(error)) from None
        self._check_not_ending()
        was_over = state.is_over
        await self.submit(staged)
        if not any(previous.plan == staged.plan for previous in state.staged[-1:]):
            raise Refused("the run has changed since this stage was planned; try again")

        stage = state.stage
        number = stage.start.num_rounds
        answer = f"stage {stage.spec.number} begins after round {number}: {stage.describe()}"
        if state.lr_factor != 1:
            answer += f". An earlier rollback multiplies its learning rate by {state.lr_factor:g}"
        if was_over:
            answer += ". Peers can rejoin with the same invite"
        if lineage.get_restored_round(state.branch_points, number) != number:
            return answer  # the round's checkpoint may be from before the rollback
        return f"{answer}. 'decentra pull --round {number}' gets the weights from before it"

    async def _change_admission(self, *, is_closed: bool) -> str:
        rules = self.state.rules.admission
        if rules.closing_refusal:
            hint = "To close one invite for good: decentra invite RUN_DIR --close INVITE"
            if rules.is_open:
                hint = "An open run of this format admits everyone"
            raise Refused(f"{rules.closing_refusal}. {hint}")
        await self.submit(log.AdmissionChanged(is_closed))
        if not is_closed:
            return "admission is open: new peers can join with any valid invite"
        return (
            "admission is closed to new peers with a shared or open invite. Peers that have joined "
            "can stay and come back, and personal invites still work. To reopen it: "
            "decentra admission RUN_DIR --open"
        )

    async def _promote(self, subject: Subject) -> str:
        state = self.state
        if refusal := state.rules.admission.promotion_refusal:
            raise Refused(
                f"{refusal}. Instead, let the peer join again with a personal invite: "
                "decentra invite RUN_DIR NAME"
            )
        member = state.members.get(self._find_peer(subject))
        if member is None or member.role is not Role.TRAINER:
            raise Refused(f"expected one of the run's trainers, got {subject.value[:80]!r}")
        if member.peer in state.revoked:
            raise Refused(f"{member.name} was revoked, and cannot be promoted")
        if member.level is log.TrustLevel.MEMBER:
            return f"{member.name} is already a member"
        had_members = state.judges_guests
        await self.submit(log.Promoted(member.name))
        answer = f"{member.name} ({member.peer}) is now a member"
        if not state.judges_guests:
            return f"{answer}. This run does not check its guests, so it treats both alike"
        if not had_members:
            return f"{answer}. From now on, rounds need a member, and guests are checked against it"
        return f"{answer}: its work always counts, and guests are checked against it"

    async def _expect(self, argument: str) -> str:
        """Makes the rounds wait for an invited peer, given as a serialised `log.Participant`."""
        state = self.state
        invitee = serialization.from_bytes(log.Participant, argument.encode())
        await self.submit(invitee)
        name = invitee.name
        member = state.find_member(name)
        if member is not None and member.peer in state.revoked:
            return f"{name} was revoked, so the invite for that name does not work"
        if member is not None:
            return f"{name} has already joined the run"
        if state.is_stopping:
            return (
                f"training has ended, so {name} can only download the model. To continue the run "
                f"with {name}:\n    decentra resume RUN_DIR"
            )
        first = f"From round {state.num_rounds + 1} on, each" if state.num_rounds else "Each"
        return (
            f"{first} round waits for {name}. To continue without absent peers:"
            "\n    decentra excuse RUN_DIR"
        )

    async def _excuse(self, argument: str) -> str:
        """Excuses the peers in a "/"-separated list of names, or all absent peers by default."""
        self._check_not_ended()
        excused = self._find_excused(argument)
        was_waiting = not self.state.may_merge
        await self.submit(ParticipantCommand(excused=excused, excuses_absent=not excused))
        participant_names = [
            participant.name
            for participant in self.state.participants.values()
            if participant.is_excused
        ]
        if was_waiting and self.state.may_merge:
            participant_names.append("the peers that have not joined yet")
        if not participant_names:
            return "the run is not waiting for an absent peer; to skip a slow peer, pass its name"
        if self.state.is_stopping:
            return (
                f"the run ends without the last evaluations of {', '.join(participant_names):.500}"
            )
        return self._describe_excused(", ".join(participant_names))

    async def _allow(self, name: str) -> str:
        state = self.state
        trainer = self._find_trainer(name)
        member = state.find_member(trainer)
        if member is not None and state.is_guest(member.peer):
            raise Refused(
                f"{trainer} is a guest, whose work is checked against the members'. If you trust "
                f"it, first make it a member: decentra promote RUN_DIR {shlex.quote(trainer)}"
            )
        await self.submit(log.Allowed(trainer))
        answer = f"the deltas of {trainer} are exempt from relative clipping from now on"
        is_guest = member is not None and member.level is log.TrustLevel.GUEST
        if not (is_guest and state.rules.aggregation.judges_guests):
            return answer
        if state.rules.admission.has_fixed_levels:
            return f"{answer}. It remains a guest, so the exemption ends once the run has a member"
        return f"{answer}. In a run of this format, that also makes it a member, and never checked"

    def _find_trainer(self, name: str) -> str:
        """Returns a trainer's canonical name, or raises `Refused` if there is no such trainer."""
        trainers = self._trainer_names()
        for trainer in trainers:
            if canonical(trainer) == canonical(name):
                return trainer
        trainer_list = ", ".join(sorted(trainers)) or "none yet"
        raise Refused(
            f"expected one of the run's trainers ({trainer_list:.500}), got {name[:80]!r}"
        )

    async def _submit_rollback(self, rollback: log.Rollback, to_round: int) -> str:
        state = self.state
        self._check_not_ended()  # an async run may have ended while the rollback was prepared
        num_rounds = state.num_rounds
        await self.submit(rollback)
        answer = f"after round {num_rounds} the run was rolled back to round {to_round}"
        if state.lr_factor != 1:
            answer += f", and peers train with {state.lr_factor:g} times its learning rate"
        return answer

    async def _revoke_peer(self, peer: PeerId) -> str:
        if peer == self.state.host:
            raise Refused("cannot revoke the host; use 'decentra host --take-over' to replace it")
        member = self.state.members.get(peer)
        await self.submit(log.Revocation(peer, REVOCATION_REASON))
        if member is None:
            return f"revoked the peer {peer}"
        return f"revoked the peer {member.name} ({peer}){_return_hint(self.state, member)}"

    async def _revoke_invite(self, invite: str) -> str:
        names = self._find_names(_invite_id(invite))
        await self.submit(log.Revocation(invite, REVOCATION_REASON))
        answer = f"revoked the invite {invite}"
        return f"{answer}, and the peers that joined with it: {names}" if names else answer

    async def _close_invite(self, invite: str) -> str:
        await self.submit(log.InviteClosed(_invite_id(invite)))
        answer = f"the invite {invite} is closed to new peers"
        names = self._find_names(invite)
        return f"{answer}; peers that joined with it stay: {names}" if names else answer

    def _find_names(self, invite: str) -> str:
        names = sorted(member.name for member in self.state.peers_of_invite(invite))
        return format_truncated_list(names, MAX_LISTED_NAMES)

    def _find_peer(self, subject: Subject) -> PeerId:
        if subject.kind is SubjectKind.ID and is_peer_id(subject.value):
            # Accept an unknown id. It may belong to an observer (a read-only client), and observers
            # are not listed as members.
            return PeerId(subject.value)
        names = {member.peer: member.name for member in self.state.members.values()}
        try:
            peer = subject.find(names)
        except ConfigError as error:
            raise Refused(str(error)) from None
        if peer is None:
            raise Refused(
                f"no peer has the {subject.kind} {subject.value[:80]!r}; 'decentra status' shows "
                "their names. To match the end of an id, use id:END"
            )
        return peer

    def _check_not_ending(self) -> None:
        if self.state.is_stopping and not self.state.is_over:
            raise Refused(
                "the run is still ending; keep its host running, and try again once "
                "'decentra status' shows that it is finished"
            )

    def _check_not_ended(self) -> None:
        if self.state.is_over:
            is_exhausted = self.state.rules.stages.can_change and self.state.progress == 1
            command = "stage --extend" if is_exhausted else "resume"
            raise Refused(f"the run has already ended; use 'decentra {command}' to continue it")


class SyncCommandHandler(CommandHandler):
    """The commands of a run whose rounds wait for its participants."""

    async def _roll_back(self, command: RollbackCommand) -> str:
        """Rolls back to a round from which all peers train again, and resumes an ended run."""
        self._check_not_ending()
        rollback = replace(await self.rollbacks.prepare(command), round=command.round)
        # Resume only after the rollback is prepared, so that a rejected command leaves a finished
        # run unchanged.
        await self._resume()
        answer = await self._submit_rollback(rollback, command.round)
        return f"{answer}; {self._describe_next_rounds()}"

    def _describe_resumed(self, point: ResumePoint) -> str:
        return self._describe_next_rounds()

    def _trainer_names(self) -> list[str]:
        return list(self.state.participants)  # including invitees that have not joined yet

    def _find_excused(self, argument: str) -> tuple[str, ...]:
        return tuple(self._find_trainer(name) for name in argument.split("/") if name)

    def _describe_excused(self, names: str) -> str:
        if participation.expected(self.state):
            answer = super()._describe_excused(names)
            return ". ".join(filter(None, [answer, exposure.describe_exposure(self.state)]))
        return (
            f"all peers are excused ({names:.500}), so no round can complete until one of them "
            "runs 'decentra join' again, or a new peer joins"
        )

    def _describe_next_rounds(self) -> str:
        state = self.state
        text = (
            f"the run continues after round {state.num_rounds}, up to round {state.last_round}. "
            "It waits for its peers, and any that have left can rejoin with the same invite"
        )
        eligible = participation.eligible(state)
        if names := [participant.name for participant in eligible if participant.is_excused]:
            text += (
                f". These peers are still excused and should join first: {', '.join(names):.500}"
            )
        return text


class AsyncCommandHandler(CommandHandler):
    """The commands of a run whose rounds take the deltas that have arrived."""

    async def _roll_back(self, command: RollbackCommand) -> str:
        """Rolls back the weights. The round numbers and the budget keep advancing."""
        state = self.state
        self._check_not_ended()
        rollback = replace(await self.rollbacks.prepare(command), restored_round=command.round)
        answer = await self._submit_rollback(rollback, command.round)
        if state.rules.stages.can_change:
            return (
                f"{answer}; the plan and the budget are not rolled back. Stage "
                f"{state.stage.spec.number} still applies: {state.stage.describe()}"
            )
        return (
            f"{answer}; the budget is not rolled back. Once it is used up, 'decentra resume' adds "
            "the same budget again"
        )

    def _describe_resumed(self, point: ResumePoint) -> str:
        return f"the run continues after round {point.num_rounds}; peers join with the same invite"

    def _trainer_names(self) -> list[str]:
        members = self.state.members.values()
        return [member.name for member in members if member.role is Role.TRAINER]

    def _find_excused(self, argument: str) -> tuple[str, ...]:
        if argument:
            raise Refused("this command is only for sync runs, and this run is async")
        return ()


def encode_stage_command(staged: log.Staged) -> str:
    """Returns the argument of the "stage" command.

    The signature and the stage's settings are Base64-encoded. Commands have a size limit, and
    Base64 is more compact than the hex encoding that other messages use for bytes.
    """
    return base64.b64encode(staged.signature + staged.plan).decode()


def _decode_stage_command(argument: str) -> log.Staged:
    try:
        data = base64.b64decode(argument, validate=True)
    except ValueError:
        raise Refused("expected a base64-encoded stage") from None
    signature, plan = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
    if len(plan) > MAX_ENCODED_BYTES:
        raise Refused(f"expected a stage of at most {MAX_ENCODED_BYTES} bytes, got {len(plan)}")
    return log.Staged(plan, signature)


def _return_hint(state: RunState, revoked: log.Member) -> str:
    """Returns how to keep a revoked peer from joining under a new key, or "" if it cannot."""
    if state.is_admission_closed and not revoked.rights.is_trusted:
        return ""
    if state.rules.admission.is_open:
        hint = ". The run is open, so it can join again under another name"
        if state.rules.admission.closing_refusal:
            return hint
        return f"{hint}. To keep new peers out: decentra admission RUN_DIR --close"
    invalid = state.revoked | state.closed_invites
    invites = [rights.invite for rights in revoked.all_rights if rights.invite not in invalid]
    if not any(invites):
        return ""
    return (
        ". Its multi-use invite may admit it again under another name. To close that invite, and "
        f"keep the other peers: decentra invite RUN_DIR --close invite:{invites[0]}"
    )


def _cooldown_hint(state: RunState) -> str:
    """Returns advice if a run needs a cooldown and stops above half its peak rate, or ""."""
    fraction = state.rules.stages.cooldown_fraction
    is_high = 2 * state.learning_rate > state.stage.spec.peak_lr
    if fraction is None or not (is_high and state.num_rounds):
        return ""
    num_rounds = max(MIN_COOLDOWN_ROUNDS, round(fraction * state.num_rounds))
    return (
        ". Its learning rate has not decayed, so a cooldown would improve the model. Once it has "
        f"ended: decentra stage RUN_DIR --cooldown --rounds {num_rounds}"
    )


def _invite_id(text: str) -> str:
    if not is_invite_id(text):
        raise Refused(f"expected an invite id (16 hex digits), got {text[:40]!r}")
    return text
