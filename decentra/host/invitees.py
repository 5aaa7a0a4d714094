"""Tells a synchronous run about the peers that `decentra invite` has invited by name.

The command saves each invitee in the run's directory and sends it to the host. The saved file is
deleted once the run's log has the invitee, so a host that was offline finds it at its next start.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from decentra.errors import Refused, RejectedPayload, Unreachable
from decentra.host.admin_client import AdminClient
from decentra.host.expected_peers import count_expected
from decentra.host.guests import note_members
from decentra.protocol import log, participation, serialization, timing
from decentra.protocol.auth.credentials import Token
from decentra.runs.run_dir import RunDir
from decentra.runtime.system import shell_command
from decentra.storage.files import Folder
lazy from decentra.averaging.service import Service

SUFFIX = ".json"


async def register_invitees(
    run: RunDir, tokens: Sequence[Token], services: Sequence[str] | None
) -> list[str]:
    """Makes the run wait for the holders of named invites, and returns messages for the organiser.

    Args:
        run: The run's directory, with the run key.
        tokens: The tokens of the invites.
        services: The host's addresses. Defaults to those of its last start in `run`.
    """
    folder = Folder(run.invitees)
    invitees = [
        log.Participant(token.name, token.id, expires_at_s=token.expires_at_s) for token in tokens
    ]
    for invitee in invitees:
        folder.replace(invitee.invite + SUFFIX, serialization.to_bytes(invitee))

    organiser = AdminClient(run, services)
    answers = []
    for invitee in invitees:
        try:
            answers.append(await organiser.expect(invitee))
        except (Unreachable, Refused) as error:
            return [*answers, _describe_pending(run, invitees[len(answers) :], error)]
        folder.delete(invitee.invite + SUFFIX)
    return answers


def _describe_pending(run: RunDir, invitees: Sequence[log.Participant], error: Exception) -> str:
    names = ", ".join(invitee.name for invitee in invitees)
    start_command = shell_command("decentra", "host", run.root)
    problem = "is not responding" if isinstance(error, Unreachable) else f"refused ({error})"
    upgrade = "" if isinstance(error, Unreachable) else ", with this version of decentra"
    return (
        f"The host {problem}. Each round waits for {names} after its next start{upgrade}: "
        f"{start_command}\nIf the host is on another machine, invite again when it is reachable."
    )


def saved_invitees(run: RunDir) -> dict[Path, log.Participant]:
    """Returns the invitees that the run's log may not have yet, by file, oldest invite first."""
    invitees = {}
    for path in run.invitees.glob(f"*{SUFFIX}"):
        with suppress(OSError, RejectedPayload):
            invitees[path] = serialization.from_bytes(log.Participant, path.read_bytes())
    return dict(sorted(invitees.items(), key=lambda item: (item[1].expires_at_s, item[1].name)))


async def manage_invitees(run: RunDir, service: Service) -> None:
    """Adds saved invitees as participants, and closes their invites on expiry, until cancelled.

    It also keeps the number of peers that multi-use invites admit up to date, and records when a
    run that judges its guests has members.
    """
    while True:
        for path, invitee in saved_invitees(run).items():
            await service.submit_command(invitee)
            with suppress(OSError):  # repeating the order has no effect
                path.unlink()
        is_noted = run.members_note.exists()
        state = service.coordinator.state
        if is_noted and state.rules.aggregation.judges_guests and not state.judges_guests:
            await service.submit_command(log.MembersInvited())
        if state.judges_guests and not is_noted:
            with suppress(OSError):  # the log has the same fact
                note_members(run)
        for invite in participation.expired_invites(state, time.time()):
            await service.submit_command(log.InviteClosed(invite))
        coordinator = service.coordinator
        num_invited = count_expected(run, coordinator.state, time.time())
        coordinator.progress_tracker.num_invited = num_invited
        await asyncio.sleep(timing.RETRY_S)
