"""Sends the organiser's signed orders to a run's averaging service: stop, revoke, roll back."""

from __future__ import annotations

from collections.abc import Sequence

from decentra.averaging.client import AveragingClient
from decentra.gossip.service_pipe import ServicePipes
from decentra.protocol.auth.credentials import TrustChain
from decentra.protocol.names import Subject
from decentra.runs.run_dir import RunDir


class Organiser:
    """Gives orders to a run. Every order needs the run key.

    All methods raise `Unreachable` if the service does not answer, and `Refused` if it rejects the
    order. Those that return a string return the service's answer.

    Args:
        run: The run's directory.
        services: The host:port of the averaging service. By default, where the host last listened.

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
        """Revokes a peer's admission, or an invite and all admissions that were made with it."""
        return await self._send("revoke", str(subject))

    async def close_invite(self, invite_id: str) -> str:
        """Lets an invite admit no more peers. Those that came with it stay."""
        return await self._send("close", invite_id)

    async def excuse(self, names: Sequence[str]) -> str:
        """Lets the rounds go on without these peers, or without all absent ones."""
        return await self._send("excuse", "/".join(names))

    async def allow(self, name: str) -> str:
        """Lets a peer's deltas count in full, however they compare with the others'."""
        return await self._send("allow", name)

    async def stop(self, reason: str) -> str:
        """Ends the run. The peers see `reason`."""
        return await self._send("stop", reason)

    async def resume(self) -> str:
        """Continues a run that has ended."""
        return await self._send("resume", "")

    async def roll_back(
        self,
        *,
        to_round: int | None = None,
        before_peer: str | None = None,
    ) -> str:
        """Restores earlier weights: the newest from that time that the host still has.

        Args:
            to_round: Go back to the end of this round.
            before_peer: Instead, go back to before this peer's first delta; NAME or id:ID.

        Returns:
            A sentence that says what was restored, and what follows.

        Raises:
            ConfigError: The log has no later round, or no delta of this peer.
        """
        from decentra.monitoring import history
        from decentra.runs.reading.sources import fetch_history

        invite = self._run.invite()
        before = await fetch_history(invite)
        target = history.rollback_target(before.entries, to_round, before_peer)
        outlook = await self._send("rollback", str(target))

        after = await fetch_history(invite)
        rollbacks = history.rollback_records(after.entries)
        if rollbacks and rollbacks[-1].entry > before.entries[-1].number:
            return f"{rollbacks[-1]}; {outlook}"
        return "nothing changes: the run has the weights of that time already"

    async def _send(self, kind: str, argument: str) -> str:
        trust = TrustChain(self._run_id, self._key.public)
        client = AveragingClient(self._services, trust, pipes=ServicePipes())
        try:
            return await client.command(self._key, kind, argument)
        finally:
            await client.close()
