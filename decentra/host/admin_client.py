"""Sends signed admin commands, such as stop, revoke and rollback, to a run's averaging service.

This is the organiser's client. The averaging service records each command in the run log. Commands
are signed with the run key, the organiser's private key.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace

from decentra.averaging.admin_commands import encode_stage_command
from decentra.averaging.client import AveragingClient
from decentra.config.resolve import resolve
from decentra.config.stages import StageSpec
from decentra.errors import ConfigError, DecentraError, IntegrityError, Refused
from decentra.gossip.service_pipe import ServicePipes
from decentra.host.rollback_plan import RollbackPlan, plan_rollback, round_before
from decentra.protocol import log, serialization
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.auth.signed_log import sign_stage
from decentra.protocol.log_encoding import MAX_ENTRY_BYTES
from decentra.protocol.messages import RestorePoint, RestorePoints
from decentra.protocol.modes import new_run_state
from decentra.protocol.names import Subject
from decentra.protocol.run_state import RunState
from decentra.runs.coverage import with_folder
from decentra.runs.run_dir import INVITE_FILE, LOG_FILE, RunDir
from decentra.runtime.event_loop import locked_dir
from decentra.runtime.system import DiscardedEvents
from decentra.runtime.transport.hostnames import LOOPBACK, join_address
lazy from decentra.averaging.service import Service
lazy from decentra.host.service import averaging_service
lazy from decentra.runs.reading.host_log import read_run_state
lazy from decentra.runs.reading.reader import open_reader

STATE_TIMEOUT_S = 5.0  # for commands that also work without the host
_DATA_COMMANDS = ("restore-points", "snapshot")  # These return JSON instead of a message.


class AdminClient:
    """Sends admin commands to a run. Every command is signed with the run key.

    All methods raise `Unreachable` if the service does not respond, and `Refused` if it rejects the
    command. Methods that return a string return the service's response.

    Args:
        run: The run's directory.
        services: The host:port addresses of the averaging service. Defaults to the addresses that
            the host last listened on.

    Raises:
        ConfigError: The directory has no run or no run key, or no address is known.
    """

    def __init__(self, run: RunDir, services: Sequence[str] | None = None) -> None:
        self._run = run
        self._run_id = run.manifest().run_id()
        self._key = run.run_key()
        if not services:
            _, services = run.addresses()
        self._services = tuple(services)

    async def revoke(self, subject: Subject) -> str:
        """Revokes a peer's credentials, or an invite and all peers that joined with it."""
        return await self._send("revoke", str(subject))

    async def close_invite(self, invite_id: str) -> str:
        """Closes an invite to new peers. Peers that have already joined with it are unaffected."""
        return await self._send("close", invite_id)

    async def change_admission(self, *, is_closed: bool) -> str:
        """Closes the run to new peers with a shared or open invite, or opens it to them again."""
        return await self._send("admission", "close" if is_closed else "open")

    async def promote(self, subject: Subject) -> str:
        """Makes a guest a member."""
        return await self._send("promote", str(subject))

    async def expect(self, invitee: log.Participant) -> str:
        """Makes the rounds of a synchronous run wait for a peer that was invited by name."""
        return await self._send("expect", serialization.to_bytes(invitee).decode())

    async def excuse(self, names: Sequence[str]) -> str:
        """Stops waiting for the named peers, or for every absent peer if `names` is empty."""
        return await self._send("excuse", "/".join(names))

    async def allow(self, name: str) -> str:
        """Disables outlier clipping for a peer's deltas."""
        return await self._send("allow", name)

    async def stop(self, reason: str) -> str:
        """Ends the run. The peers see `reason`."""
        return await self._send("stop", reason)

    async def resume(self) -> str:
        """Continues a run that has ended."""
        return await self._send("resume", "")

    async def start_stage(self, plan: Callable[[RunState], StageSpec]) -> str:
        """Signs and starts the stage that `plan` returns for the run's current state.

        A stage is a phase of a run with its own training budget, learning rate and dataset.

        Raises:
            ConfigError: `plan` raised this error, or the serialised stage is too large.
        """
        staged = sign_stage(self._key, self._run_id, plan(await self.read_state()))
        return await self._send("stage", encode_stage_command(staged))

    async def read_state(self) -> RunState:
        """Returns the run's current state."""
        answer = (await self._send("snapshot", "")).encode()
        state = new_run_state(resolve(self._run.manifest()))
        snapshot = serialization.from_bytes(log.Snapshot, answer, max_bytes=MAX_ENTRY_BYTES)
        state.check(snapshot)
        state.apply(1, snapshot)
        return state

    async def plan_rollback(self, target: int | str, lr_factor: float | None) -> RollbackPlan:
        """Returns the target weights of a rollback and a description of the discarded work.

        Args:
            target: The round to roll back to, or a peer. For a peer, the full log is downloaded,
                and the whole run returns to a round before that peer's first delta.
            lr_factor: The new learning rate multiplier. None leaves it unchanged.
        """
        points = await self._restore_points()
        invite = replace(self._run.invite(), services=self._services)
        async with open_reader(invite, needs_weights=False) as reader:
            if isinstance(target, str):
                entries = (await reader.history()).entries
                target = round_before(reader.manifest, entries, points, target)
            return plan_rollback(
                reader.manifest, (await reader.status()).state, points, target, lr_factor
            )

    async def roll_back(self, plan: RollbackPlan) -> str:
        """Rolls the run back to the weights in `plan`. This call has no timeout."""
        return await self._send("rollback", str(plan.command))

    async def _restore_points(self) -> Sequence[RestorePoint]:
        answer = (await self._send("restore-points", "")).encode()
        return serialization.from_bytes(RestorePoints, answer, max_bytes=len(answer)).points

    async def _send(self, kind: str, argument: str) -> str:
        try:
            answer = await self._call(kind, argument)
        except Refused as error:
            error.args = (with_folder(str(error), self._run.root),)
            raise
        return answer if kind in _DATA_COMMANDS else with_folder(answer, self._run.root)

    async def _call(self, kind: str, argument: str) -> str:
        trust = TrustChain(self._run_id, self._key.public)
        client = AveragingClient(self._services, trust, pipes=ServicePipes())
        try:
            return await client.command(self._key, kind, argument)
        finally:
            await client.close()


class _OfflineAdminClient(AdminClient):
    """Sends admin commands to an in-process service, for use when the host is not running."""

    def __init__(self, run: RunDir, service: Service) -> None:
        super().__init__(run, [join_address(LOOPBACK, 0)])
        self._service = service

    async def _call(self, kind: str, argument: str) -> str:
        answer = await self._service.command(kind, argument)
        if kind in _DATA_COMMANDS:
            return answer
        return (
            f"{answer}. No host is running here, so start one with: decentra host RUN_DIR. "
            "If the run has moved to another machine, repeat this command with --service"
        )


@asynccontextmanager
async def open_admin_client(
    run: RunDir, services: Sequence[str] | None = None
) -> AsyncIterator[AdminClient]:
    """Yields an `AdminClient` that can resume a run or start a stage even if no host is running.

    If no host has this directory open, a temporary service is started in this process, unless the
    run's log is on another machine. The arguments and exceptions are the same as for `AdminClient`.
    """
    manifest = run.manifest()
    with ExitStack() as stack:
        is_hosted_here = (run.host / LOG_FILE).exists() or not (run.host / INVITE_FILE).exists()
        if services or not is_hosted_here or not _try_to_lock(stack, run):
            yield AdminClient(run, services)
            return
        listen = join_address(LOOPBACK, 0)
        async with averaging_service(run, manifest, listen, DiscardedEvents()) as running_service:
            running_service.service.begin_without_peers()
            yield _OfflineAdminClient(run, running_service.service)


async def find_state(run: RunDir, services: Sequence[str] | None = None) -> RunState | None:
    """Returns the run's state, from the log in its directory or else from its host.

    With `services`, the host is asked first, because the run may have moved. Returns None if
    neither has the state.
    """

    def read_log() -> RunState | None:
        with suppress(IntegrityError):  # the host may be writing it
            return read_run_state(run) if (run.host / LOG_FILE).is_file() else None
        return None

    if not services and (state := read_log()):
        return state
    with suppress(DecentraError, TimeoutError):
        return await asyncio.wait_for(AdminClient(run, services).read_state(), STATE_TIMEOUT_S)
    return read_log()


def _try_to_lock(stack: ExitStack, run: RunDir) -> bool:
    """Locks the host's directory until `stack` closes. Returns False if a host holds the lock."""
    try:
        stack.enter_context(locked_dir(run.host))
    except ConfigError:
        return False
    return True
