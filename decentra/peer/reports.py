"""Helpers of reducers and witnesses: they choose fragments, and report to the service."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from decentra.gossip.messages import UpdatePacket
from decentra.ids import Digest, FragmentId
from decentra.peer.log_follower import FollowedEntry
from decentra.peer.ports import Ports
from decentra.peer.replica import Replica
from decentra.peer.session import ServiceSession
from decentra.peer.tasks import MAX_REASON_CHARS
from decentra.protocol.messages import UpdateReport, WitnessReport
from decentra.storage.files import BlobStore

MAX_BATCH_ELEMENTS = 1 << 22  # fragments are merged or checked together up to this size

Report = UpdateReport | WitnessReport


def workable(replica: Replica, fragments: Iterable[FragmentId]) -> list[FragmentId]:
    """Returns those of the fragments whose newest weights are here, the longest waiting first.

    In a fixed order, a slow peer would work on the first ones again and again.
    """
    newest = filter(replica.is_newest, fragments)
    return sorted(newest, key=lambda fragment: replica.weights[fragment].entry)


def first_batch(replica: Replica, fragments: Iterable[FragmentId]) -> list[FragmentId]:
    """Returns the first fragment and as many more as fit a batch, which needs fewer messages."""
    batch: list[FragmentId] = []
    num_elements = 0
    for fragment in fragments:
        num_elements += replica.weights.layout[fragment].num_elements
        if batch and num_elements > MAX_BATCH_ELEMENTS:
            break
        batch.append(fragment)
    return batch


class ReportSender:
    """Sends this peer's reports as reducer and witness, and remembers each fragment's newest."""

    def __init__(self, session: ServiceSession, replica: Replica, ports: Ports) -> None:
        self._session = session
        self._replica = replica
        self._ports = ports
        self._sent: dict[FragmentId, Report] = {}

    def has_sent(self, kind: type[Report], update: UpdatePacket) -> bool:
        """Returns whether the fragment's newest report is of this kind and about this update."""
        report = self._sent.get(update.fragment)
        if not isinstance(report, kind):
            return False
        return report.start == update.start and report.update == update.digest

    async def sync(self, updates: Sequence[UpdatePacket]) -> None:
        """Makes updates survive a power cut, as a report promises. Needs the lock of the weights.

        The earlier updates since each fragment's snapshot are synced too, because the new ones are
        useless without them.

        Raises:
            OSError: The disk is full. The service gets a report, and gives the work to other peers.
        """
        if not updates:
            return
        earlier: list[Digest] = []
        for update in updates:
            earlier += self._replica.weights[update.fragment].files.updates_since_snapshot()
        try:
            await self._ports.compute(_sync, self._ports.blobs, updates, earlier)
        except OSError as error:
            reason = str(error)[:MAX_REASON_CHARS]
            self._session.send(UpdateReport(updates[0].fragment, error=reason))
            raise

    def send(self, report: Report) -> None:
        """Sends a report whose update is synced."""
        self._session.send(report)
        self._sent[report.fragment] = report

    def resend(self) -> None:
        """Sends the reports again that still apply, since the service may have restarted."""
        for fragment, report in self._sent.items():
            is_newest = self._replica.is_newest(fragment)
            if is_newest and self._replica.weights[fragment].digest == report.start:
                self._session.send(report)

    def forget(self, fragment: FragmentId) -> None:
        """Forgets a fragment's report, so that the work is done again."""
        self._sent.pop(fragment, None)

    def follow(self, followed: FollowedEntry) -> None:
        """Forgets the reports from before an entry, even if a rollback restores their weights."""
        for change in followed.changes:
            self.forget(change.fragment)


def _sync(blobs: BlobStore, updates: Sequence[UpdatePacket], earlier: Sequence[Digest]) -> None:
    for update in updates:
        blobs.put(update.digest, update.packet)
    blobs.sync(*earlier, *(update.digest for update in updates))
