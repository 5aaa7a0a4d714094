"""The task of a witness: it stores the updates of other reducers and checks their results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from decentra.compression.packet import decode_packet
from decentra.config import Manifest
from decentra.errors import RejectedPayload
from decentra.fragments.magnitude import Magnitude
from decentra.gossip.messages import UpdatePacket
from decentra.ids import FragmentId
from decentra.outer.clipping import magnitude_of
from decentra.peer.ports import Ports
from decentra.peer.replica import Replica
from decentra.peer.reports import ReportSender, first_batch, workable
from decentra.peer.session import ServiceSession
from decentra.peer.tasks import Signal, report_failure
from decentra.peer.update_cache import UpdateCache
from decentra.protocol import limits
from decentra.protocol.messages import NO_DIGEST, WitnessReport
from decentra.storage.fragment_store import CheckedUpdate, FragmentStore


@dataclass(frozen=True)
class _CheckJob:
    store: FragmentStore
    update: UpdatePacket
    limit: Magnitude | None


@dataclass(frozen=True)
class _CheckResult:
    report: WitnessReport
    checked: CheckedUpdate | None = None  # None if the update is refused
    refusal: str = ""


class Witness:
    """Checks the newest update of each fragment for which the plan names this peer as witness.

    Attributes:
        wakeup: Is set when `step` may have work.
    """

    def __init__(
        self,
        *,
        manifest: Manifest,
        session: ServiceSession,
        replica: Replica,
        cache: UpdateCache,
        reports: ReportSender,
        ports: Ports,
    ) -> None:
        self.wakeup = Signal(session.changed, replica.progressed, cache.arrived)
        self._manifest = manifest
        self._view = session.view
        self._replica = replica
        self._cache = cache
        self._reports = reports
        self._ports = ports

    async def step(self) -> bool:
        """Checks the next batch of updates, and returns whether there was one.

        Raises:
            OSError: The disk is full.
        """
        weights = self._replica.weights
        async with weights.lock:
            unchecked = self._unchecked_updates()
            updates = [unchecked[fragment] for fragment in first_batch(self._replica, unchecked)]
            if not updates:
                return False
            jobs = [self._job_for(update) for update in updates]
            results = await self._ports.compute(_check_all, jobs)
            for result in results:
                fragment = result.report.fragment
                if result.checked is None:
                    report_failure(self._ports.events, f"checking {fragment}", result.refusal)
                else:
                    weights.remember_check(fragment, result.checked)
            await self._reports.sync(updates)
        for result in results:
            self._reports.send(result.report)
        return True

    def _unchecked_updates(self) -> dict[FragmentId, UpdatePacket]:
        unchecked = {}
        for fragment in workable(self._replica, self._view.fragments_to_witness()):
            update = self._cache.newest(fragment, self._replica.weights[fragment].digest)
            if update is not None and not self._reports.has_sent(WitnessReport, update):
                unchecked[fragment] = update
        return unchecked

    def _job_for(self, update: UpdatePacket) -> _CheckJob:
        limit = limits.limit_of(self._manifest, self._replica.log.fragment_states[update.fragment])
        return _CheckJob(self._replica.weights[update.fragment], update, limit)


def _check_all(jobs: Sequence[_CheckJob]) -> list[_CheckResult]:
    """Confirms or refuses each update. Blocks."""
    results = []
    for job in jobs:
        update = job.update
        try:
            results.append(_confirm(job))
        except RejectedPayload as error:
            report = WitnessReport(update.fragment, update.start, update.digest, NO_DIGEST)
            results.append(_CheckResult(report, refusal=str(error)))
    return results


def _confirm(job: _CheckJob) -> _CheckResult:
    """Raises `RejectedPayload` for an update that is damaged, not finite, or over the limit."""
    update = job.update
    update_N = decode_packet(update.packet, job.store.fragment).dense()
    magnitude = magnitude_of(update_N, job.store.fragment)
    times_limit = magnitude.ratio_to(job.limit)
    if times_limit > 1:
        raise RejectedPayload("norm", f"the update is {times_limit:.3g} times as long as its limit")
    checked = job.store.check(update.digest, update_N)
    report = WitnessReport(
        fragment=update.fragment,
        start=update.start,
        update=update.digest,
        weights=checked.weights,
        num_bytes=len(update.packet),
        magnitude=magnitude,
    )
    return _CheckResult(report, checked)
