"""Provides a trainer with the weights that it wants to evaluate.

These are the committed weights, or once per process the run's initial weights. A peer that joins
late or restarts no longer has the initial weights, and downloads them if they are small enough.
Otherwise it reports no initial loss, and the host keeps the one that it already has.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.errors import DecentraError
from decentra.ids import Digest, FragmentId
from decentra.ipc.shared_memory import SharedMemory
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.links import Links
from decentra.peer.network.session import ServiceSession
from decentra.peer.tasks import TRANSIENT_ERRORS, report_failure
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol import log
from decentra.protocol.requests import GetBlob
from decentra.storage.fragment_store import decode_weights

# A restarted peer has reported an initial loss before, which is outdated only if its data changed.
MAX_REPEATED_DOWNLOAD_BYTES = 16 << 20


@dataclass(frozen=True)
class EvaluationServer:
    """Answers a trainer's `EvaluationWanted` messages."""

    trainer: TrainerProxy
    weights: WeightTable
    session: ServiceSession
    links: Links
    deps: Dependencies

    async def run(self) -> None:
        """Serves requests until it is cancelled."""
        while True:
            await self.trainer.evaluation_requested.wait()
            self.trainer.evaluation_requested.clear()
            fill = self._fill_initial if self.trainer.wants_initial_weights else self._fill_newest
            with suppress(DecentraError):  # the trainer has exited
                await self.trainer.serve_evaluation(fill)

    async def _fill_newest(self, fragments: Collection[FragmentId]) -> tuple[int, Digest]:
        async with self.weights.lock:
            values = {fragment: self.weights[fragment].values_N for fragment in fragments}
            await self.deps.compute(_fill_weights, self.trainer.memory, values)
            return self.weights.num_rounds(), log.combined_digest(self.weights.digests())

    async def _fill_initial(self, fragments: Collection[FragmentId]) -> tuple[int, Digest] | None:
        state = self.session.view.state
        initial = (0, state.get_round_weights(0))
        is_untrained = log.combined_digest(self.weights.digests()) == initial[1]
        if is_untrained and await self._fill_newest(fragments) == initial:
            return initial
        if not self._may_download():
            return None
        try:
            for fragment in map(self.weights.layout.__getitem__, fragments):
                request = GetBlob(state.rules.weights.initial[fragment.id])
                blob = await self.links.download(request, FLOAT_BYTES * fragment.num_elements)
                await self.deps.compute(_fill_blob, self.trainer.memory, fragment, blob)
        except TRANSIENT_ERRORS as error:
            report_failure(self.deps.events, "downloading the initial weights to evaluate", error)
            return None
        return initial

    def _may_download(self) -> bool:
        view = self.session.view
        layout = self.weights.layout
        if layout.is_large or not self.trainer.swaps_all_fragments or not self.session.is_open:
            return False
        member = view.state.members.get(view.local_peer)
        is_restart = member is not None and member.contributed > 0
        return not is_restart or FLOAT_BYTES * layout.num_elements <= MAX_REPEATED_DOWNLOAD_BYTES


def _fill_weights(memory: SharedMemory, values: Mapping[FragmentId, Tensor]) -> None:
    for fragment, values_N in values.items():
        memory.fill(fragment, values_N)


def _fill_blob(memory: SharedMemory, fragment: Fragment, blob: bytes) -> None:
    memory.fill(fragment.id, decode_weights(fragment, blob))
