"""Finds the stored weights for the organiser's rollback, and has the host compute them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Protocol

from decentra.errors import HostBusy, IntegrityError, Refused
from decentra.ids import Digest
from decentra.protocol import log, serialization
from decentra.protocol.bounds import Count, Fraction
from decentra.protocol.messages import RestorePoint, RoundCheckpoint
from decentra.protocol.requests import LocalPeer
from decentra.protocol.run_state import RunState
from decentra.storage.fragment_files import RoundIndex
from decentra.storage.kept_rounds import KeptRounds


@dataclass(frozen=True)
class RollbackOrder:
    """The argument of the order "rollback", as JSON.

    Attributes:
        round: The round to go back to.
        weights: The `RestorePoint.weights` that the organiser expects, if any.
        lr_factor: See `log.Rollback`.
    """

    round: Count
    weights: Digest | None = None
    lr_factor: Fraction | None = None

    def __str__(self) -> str:
        return serialization.to_bytes(self).decode()


class HostPeer(LocalPeer, Protocol):
    """The storage peer beside the service."""

    def stored_rounds(self) -> dict[RestorePoint, RoundIndex] | None:
        """Returns its recent rounds and checkpoints with their files, or None while it loads."""
        ...

    def checkpoints(self) -> tuple[RoundCheckpoint, ...]:
        """Returns its checkpoints of whole rounds, oldest first."""
        ...

    async def restore(self, index: RoundIndex) -> None:
        """Computes and stores some weights. Raises `IntegrityError` or `OSError`."""
        ...


@dataclass(frozen=True)
class Rollbacks:
    """Knows all earlier weights on the host's disk.

    Its methods raise `Unreachable` while the host's peer is still starting.
    """

    state: RunState
    kept: KeptRounds
    host_peer: asyncio.Future[HostPeer]

    def restore_points(self) -> list[RestorePoint]:
        """Returns the rounds before the newest one that the host can compute, oldest first."""
        historic = map(self.kept.history.point_of, range(self.kept.first_missing_round()))
        # The peer's files come last and so win, because they are the shorter way.
        valid = filter(self.state.has_round, (*historic, *self._stored_rounds()))
        by_round = {point.round: point for point in valid}
        by_round.pop(self.state.num_rounds, None)
        return sorted(by_round.values())

    async def prepare(self, order: RollbackOrder) -> log.Rollback:
        """Returns the entry of a rollback, once its weights are on disk.

        Raises:
            Refused: The host cannot compute such weights.
        """
        point = next((each for each in self.restore_points() if each.round == order.round), None)
        if point is None or order.weights not in (None, point.weights):
            raise Refused(
                "the host does not have the weights of that time, so nothing has changed. While "
                "peers train, it replaces its older checkpoints; give the command again"
            )
        index = self._stored_rounds().get(point) or self.kept.history.index_of(point.round)
        try:
            with self.kept.restoring(index):
                await self.host_peer.result().restore(index)
        except (IntegrityError, OSError) as error:
            raise Refused(
                f"the host cannot restore those weights ({error}), so nothing has changed"
            ) from None
        if not self.state.has_round(point):
            raise Refused(f"another rollback has taken round {point.round} back meanwhile")
        reason = f"the organiser went back to round {point.round}"
        if order.lr_factor is not None:
            reason += f", with {order.lr_factor:g} times the run's learning rate"
        return log.Rollback(
            weights=tuple(sorted(index.weights.items())),
            reason=reason,
            round=point.round if self.state.manifest.is_sync else None,
            lr_factor=order.lr_factor,
            restored_round=None if self.state.manifest.is_sync else point.round,
        )

    def _stored_rounds(self) -> dict[RestorePoint, RoundIndex]:
        stored = self.host_peer.result().stored_rounds() if self.host_peer.done() else None
        if stored is None:
            raise HostBusy("the host has just started and still loads its weights; try again later")
        return stored
