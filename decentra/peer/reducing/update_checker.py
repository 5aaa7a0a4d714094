"""Validates and stores proposed updates on the host, before they are committed.

The host decodes each update, measures its norm, computes the digest of the resulting weights and
writes the update to disk. It then sends an `UpdateReport` with this metadata to the service, which
commits the update to the log.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.outer.norms import compute_magnitude
from decentra.errors import RejectedPayload, Unreachable
from decentra.ids import Digest, FragmentId
from decentra.peer.dependencies import Dependencies
from decentra.peer.network.session import ServiceSession
from decentra.peer.weights.replica import Replica
from decentra.peer.weights.weight_table import WeightTable
from decentra.protocol import validation
from decentra.protocol.messages import UpdateReport
from decentra.runtime.system import map_in_threads
from decentra.storage.files import BlobStore
from decentra.storage.fragment_store import CheckedUpdate, FragmentStore
from decentra.storage.optimizer_states import NUM_RECENT_STATES, OptimizerStates

ProposedUpdate = tuple[UpdateReport, bytes]  # the metadata and the encoded update


@dataclass(frozen=True)
class _CheckJob:
    store: FragmentStore
    report: UpdateReport
    packet: bytes


class UpdateChecker:
    """Validates the updates of all reducers, including the host, and reports them to the service.

    Attributes:
        optimizer_states: The outer optimizer's state after each of the recent updates.
    """

    def __init__(self, session: ServiceSession, replica: Replica, deps: Dependencies) -> None:
        self.optimizer_states = OptimizerStates(deps.disk, deps.blobs)
        self._session = session
        self._view = session.view
        self._replica = replica
        self._deps = deps
        self._reports: list[UpdateReport] = []  # oldest first

    async def accept(
        self, updates: Sequence[ProposedUpdate], states: Mapping[FragmentId, Digest] = {}
    ) -> None:
        """Validates, stores and reports updates. Updates based on outdated weights are dropped.

        Args:
            updates: The proposed updates, at most one per fragment.
            states: For each fragment, the digest of the outer optimizer's state after the update.

        Raises:
            RejectedPayload: An update is corrupt, is not finite, or exceeds its norm limit.
            Unreachable: The host does not have the weights that the updates are based on.
            OSError: The disk is full.
        """
        await self._wait_for_weights([report for report, _ in updates])
        weights = self._replica.weights
        async with weights.lock:
            jobs = []
            for report, packet in updates:
                store = weights.get(report.fragment)
                if store is not None and store.entry == report.start and store.digest:
                    jobs.append(_CheckJob(store, report, packet))
            deps = self._deps
            results = await deps.compute(_check_and_store, jobs, deps.blobs, deps.num_threads)
            for report, checked in results:
                weights.cache_checked_update(report.fragment, checked)
                if digest := states.get(report.fragment):
                    retained_digests = _rollback_target_digests(weights, report.fragment)
                    add = self.optimizer_states.add
                    await self._deps.compute(
                        add, report.fragment, retained_digests, checked.weights, digest
                    )

        state = self._view.state
        self._reports = self.open_reports()
        for report, _ in results:
            defect = validation.find_defect(state, report)
            if defect is not None and validation.starts_from_newest_weights(state, report):
                raise RejectedPayload("norm", f"the update of {report.fragment}: {defect}")
            self._reports.append(report)
            self._session.send(report)

    def resend(self) -> None:
        """Resends the reports of uncommitted updates after a reconnect."""
        for report in self.open_reports():
            self._session.send(report)

    def open_reports(self) -> list[UpdateReport]:
        """Returns the reports of the stored updates that can still be committed."""
        state = self._view.state
        return [
            report
            for report in self._reports
            if validation.starts_from_newest_weights(state, report)
        ]

    async def _wait_for_weights(self, reports: Sequence[UpdateReport]) -> None:
        """Waits until the host has the latest weights of the reported fragments.

        A reducer may receive the previous update's log entry before the host has applied it.
        """
        if any(report.start > self._view.state.number for report in reports):
            raise Unreachable("the host's log does not have the entry that an update is based on")
        while not all(self._replica.is_newest(report.fragment) for report in reports):
            if self._replica.fetcher.stuck_fragments() or not self._view.is_current:
                raise Unreachable("the host does not have the newest weights yet")
            await self._replica.changed.next().wait()


def _rollback_target_digests(weights: WeightTable, fragment: FragmentId) -> frozenset[Digest]:
    """Returns the digests of a fragment's rollback targets, which need an optimizer state."""
    files = weights[fragment].files
    digests = [digest for _, digest in files.checkpoints]
    digests += [step.weights for step in files.steps[-NUM_RECENT_STATES:]]
    digests += [checkpoint.newest_weights for checkpoint in weights.get_checkpoints(fragment)]
    return frozenset(digests)


def _check_and_store(
    jobs: Sequence[_CheckJob], blobs: BlobStore, num_threads: int
) -> list[tuple[UpdateReport, CheckedUpdate]]:
    """Computes each update's magnitude and resulting weights, and syncs it to disk. Blocking."""

    def check(job: _CheckJob) -> tuple[UpdateReport, CheckedUpdate]:
        update_N = decode_packet(job.packet, job.store.fragment).dense()
        magnitude = compute_magnitude(update_N, job.store.fragment)
        checked = job.store.check(job.report.update, update_N)
        blobs.put(job.report.update, job.packet)
        return replace(job.report, magnitude=magnitude, weights=checked.weights), checked

    results = map_in_threads(check, jobs, num_threads)
    blobs.sync(*(job.report.update for job in jobs))
    return results
