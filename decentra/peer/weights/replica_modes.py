"""The `Replica` of each of the two modes."""

from collections.abc import Mapping, Sequence

from decentra.ids import Digest, FragmentId
from decentra.peer.weights.earlier_rounds import AsyncEarlierRounds, SyncEarlierRounds
from decentra.peer.weights.replica import Replica
from decentra.protocol.messages import NO_DIGEST
from decentra.storage.fragment_store import ROUNDS_PER_CHECKPOINT


class SyncReplica(Replica):
    """Keeps all fragments restorable to the same completed round."""

    earlier_rounds: SyncEarlierRounds
    _checkpoint_rounds = ROUNDS_PER_CHECKPOINT

    def _make_earlier_rounds(self) -> SyncEarlierRounds:
        return SyncEarlierRounds(self._state, self.weights, self._deps)

    @property
    def _awaits_updates(self) -> bool:
        return True

    def _find_fallback(self, stuck: Sequence[FragmentId]) -> Mapping[FragmentId, Digest]:
        """Returns every fragment of the latest round that can be restored."""
        newest = self.earlier_rounds.newest_closed()
        return dict.fromkeys(stuck, NO_DIGEST) if newest is None else newest[1].weights

    async def _prepare_to_replace(self) -> None:
        if self._view.is_host:
            await self.earlier_rounds.checkpoint_newest_closed()


class AsyncReplica(Replica):
    """Treats each fragment independently of the others."""

    _checkpoint_rounds = None

    def _make_earlier_rounds(self) -> AsyncEarlierRounds:
        return AsyncEarlierRounds(self._state, self.weights, self._deps)

    @property
    def _awaits_updates(self) -> bool:
        return self._state.is_stopping  # Until then, pending updates do not block training.

    def _find_fallback(self, stuck: Sequence[FragmentId]) -> Mapping[FragmentId, Digest]:
        digests = self.weights.digests()
        return {fragment: digests.get(fragment, NO_DIGEST) for fragment in stuck}

    async def _prepare_to_replace(self) -> None:
        pass
