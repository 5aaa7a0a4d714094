"""Finds the stored weights for the organiser's rollback, and has the host compute them."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from typing import Protocol

from decentra.errors import IntegrityError, Refused, Unreachable
from decentra.protocol import log
from decentra.protocol.messages import RestorePoint
from decentra.protocol.requests import LocalPeer
from decentra.protocol.run_state import RunState
from decentra.storage.fragment_files import RoundIndex
from decentra.storage.kept_rounds import KeptRounds

_ARGUMENT = re.compile(r"([0-9]{1,15})(?: ([0-9a-f]{64}))?")


class HostPeer(LocalPeer, Protocol):
    """The storage peer beside the service."""

    def stored_files(self) -> RoundIndex | None:
        """Returns its checkpoints and recent updates, or None while it loads them."""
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

    def restore_points(self) -> dict[RestorePoint, RoundIndex]:
        """Returns the weights that the host can compute, each with files that include its own."""
        recent = self.host_peer.result().stored_files() if self.host_peer.done() else None
        if recent is None:
            raise Unreachable(
                "the host has just started and still loads its weights; try again in a moment"
            )
        points: dict[RestorePoint, RoundIndex] = {}
        for index in (*self.kept.indexes(), recent):  # recent files are the shortest way
            points |= dict.fromkeys(index.restore_points(), index)
        return points

    async def prepare(self, argument: str) -> log.Rollback:
        """Returns the entry of a rollback, once its weights are on disk.

        Args:
            argument: A round of a sync run, or in an async run the newest entry that the weights
                may have. After a space, the `RestorePoint.weights` that the organiser expects.

        Raises:
            Refused: The host cannot compute such weights.
        """
        parsed = _ARGUMENT.fullmatch(argument)
        if parsed is None:
            raise Refused(f"expected the number of a round or an entry, got {argument[:40]!r}")
        target = int(parsed[1])
        expected_weights = parsed[2]
        points = self.restore_points()
        candidates = [
            point
            for point in points
            if self._is_target(point, target) and expected_weights in (None, point.weights)
        ]
        if not candidates:
            raise Refused(
                "the host does not have the weights of that time, so nothing has changed. While "
                "peers train, it replaces its older checkpoints; give the command again"
            )
        newest = max(candidates)
        index = points[newest].until(newest)
        try:
            with self.kept.restoring(index):
                await self.host_peer.result().restore(index)
        except (IntegrityError, OSError) as error:
            raise Refused(
                f"the host cannot restore those weights ({error}), so nothing has changed"
            ) from None
        weights = tuple(sorted(index.weights.items()))
        number = target if self.state.manifest.is_sync else None
        return log.Rollback(weights, "the organiser went back", round=number)

    def _is_target(self, point: RestorePoint, target: int) -> bool:
        state = self.state
        if not state.manifest.is_sync:
            return point.entry <= target
        return target < len(state.closed_rounds) and point.weights == state.weights_of_round(target)
