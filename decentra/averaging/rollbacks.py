"""Prepares a rollback by finding the target round's files and reconstructing its weights.

The host can rebuild an earlier round from a checkpoint and the updates that followed it. A
`RestorePoint` identifies such a round, and a `RoundIndex` lists the required files. The files
belong to the storage peer, the part of the host process that stores and serves weights. The
rollback takes effect once its entry is appended to the run log, which all peers replay.
"""

import asyncio
from dataclasses import dataclass
from typing import Protocol

from decentra.errors import HostBusy, IntegrityError, Refused
from decentra.ids import Digest
from decentra.protocol import lineage, log, serialization
from decentra.protocol.bounds import Count, Fraction
from decentra.protocol.messages import RestorePoint, RoundCheckpoint
from decentra.protocol.requests import LocalPeer
from decentra.protocol.run_state import RunState
from decentra.storage.fragment_files import RoundIndex
from decentra.storage.retained_rounds import RetainedRounds


@dataclass(frozen=True)
class RollbackCommand:
    """The argument of the "rollback" admin command, which is sent as JSON.

    Attributes:
        round: The round to roll back to.
        weights: The expected digest of that round's weights. None skips the check.
        lr_factor: The new learning rate multiplier. None leaves it unchanged.
    """

    round: Count
    weights: Digest | None = None
    lr_factor: Fraction | None = None

    def __str__(self) -> str:
        return serialization.to_bytes(self).decode()


class HostPeer(LocalPeer, Protocol):
    """The interface of the storage peer that runs in the host process."""

    def stored_rounds(self) -> dict[RestorePoint, RoundIndex] | None:
        """Returns the files of recent rounds and checkpoints, or None while the peer is loading."""
        ...

    def checkpoints(self) -> tuple[RoundCheckpoint, ...]:
        """Returns the checkpoints of complete rounds, oldest first."""
        ...

    async def restore(self, index: RoundIndex) -> None:
        """Reconstructs and stores the weights that `index` describes.

        Raises `IntegrityError` or `OSError` on failure.
        """
        ...


@dataclass(frozen=True)
class Rollbacks:
    """Lists and restores the earlier weights that are available on the host's disk.

    Its methods raise `Unreachable` while the host's storage peer is still starting.
    """

    state: RunState
    retained_rounds: RetainedRounds
    host_peer: asyncio.Future[HostPeer]

    def restore_points(self) -> list[RestorePoint]:
        """Returns the earlier rounds that the host can reconstruct, oldest first."""
        history_points = map(
            self.retained_rounds.history.get_restore_point,
            range(self.retained_rounds.first_missing_round()),
        )
        # If both sources have a round, the later one wins. Prefer the storage peer's files, which
        # are faster to restore than replaying all updates from the initial weights.
        valid = filter(self.state.has_round, (*history_points, *self._stored_rounds()))
        by_round = {point.round: point for point in valid}
        if not self._can_undo_rollback():
            by_round.pop(self.state.num_rounds, None)
        return sorted(by_round.values())

    def _can_undo_rollback(self) -> bool:
        """Returns whether the run was rolled back from a round with a permanent checkpoint."""
        number = self.state.num_rounds
        is_rolled_back = lineage.get_restored_round(self.state.branch_points, number) != number
        return is_rolled_back and number in self.state.milestones

    async def prepare(self, command: RollbackCommand) -> log.Rollback:
        """Writes the target weights to disk, and returns a rollback that names no round yet.

        Raises:
            Refused: The host cannot reconstruct the requested weights.
        """
        point = next(
            (candidate for candidate in self.restore_points() if candidate.round == command.round),
            None,
        )
        if point is None or command.weights not in (None, point.weights):
            raise Refused(
                "the host does not have the weights of that round, so nothing has changed. It "
                "replaces older checkpoints while peers train; run the command again"
            )
        index = self._stored_rounds().get(point) or self.retained_rounds.history.get_index(
            point.round
        )
        try:
            with self.retained_rounds.restoring(index):
                await self.host_peer.result().restore(index)
        except (IntegrityError, OSError) as error:
            raise Refused(
                f"the host cannot restore those weights ({error}), so nothing has changed"
            ) from None
        if not self.state.has_round(point):
            raise Refused(f"another rollback has discarded round {point.round} in the meantime")
        reason = f"the organiser went back to round {point.round}"
        if command.lr_factor is not None:
            reason += f", with {command.lr_factor:g} times the run's learning rate"
        return log.Rollback(
            weights=tuple(sorted(index.weights.items())),
            reason=reason,
            lr_factor=command.lr_factor,
        )

    def _stored_rounds(self) -> dict[RestorePoint, RoundIndex]:
        stored = self.host_peer.result().stored_rounds() if self.host_peer.done() else None
        if stored is None:
            raise HostBusy(
                "the host has just started and is still loading its weights; try again later"
            )
        return stored
