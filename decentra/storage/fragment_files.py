"""Lists of the checkpoints and updates that lead to some weights. No I/O, no tensors."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from decentra.ids import Digest, FragmentId
from decentra.protocol import log, serialization
from decentra.protocol.messages import RestorePoint

MAX_INDEX_BYTES = 64 << 20

# The number of a log entry, and the digest of the fragment's weights after it.
Checkpoint = tuple[int, Digest]


@dataclass(frozen=True, slots=True)
class AppliedUpdate:
    """Log entry number `entry` applied `update` to the fragment, which gave `weights`."""

    entry: int
    update: Digest
    weights: Digest


@dataclass(frozen=True, slots=True)
class FragmentFiles:
    """The files of one fragment on disk.

    Attributes:
        fragment: The fragment's id.
        checkpoints: At most two checkpoints, the older one first.
        steps: The updates since the older checkpoint.
        older: Earlier checkpoints, without the updates between them.
    """

    fragment: FragmentId
    checkpoints: tuple[Checkpoint, ...] = ()
    steps: tuple[AppliedUpdate, ...] = ()
    older: tuple[Checkpoint, ...] = ()

    @property
    def digests(self) -> list[Digest]:
        """The names of all the files."""
        checkpoints = [digest for _, digest in self.older + self.checkpoints]
        return checkpoints + [step.update for step in self.steps]

    @property
    def newest_weights(self) -> Digest:
        """The digest of the weights that the files lead to."""
        if self.steps:
            return self.steps[-1].weights
        _, digest = self.checkpoints[-1]
        return digest

    @property
    def newest_entry(self) -> int:
        """The number of the log entry that gave `newest_weights`."""
        if self.steps:
            return self.steps[-1].entry
        entry, _ = self.checkpoints[-1]
        return entry

    def updates_since_checkpoint(self) -> list[Digest]:
        """Returns the updates that came after the newest checkpoint."""
        checkpoint_entry, _ = self.checkpoints[-1]
        return [step.update for step in self.steps if step.entry > checkpoint_entry]

    def until(self, number: int) -> FragmentFiles | None:
        """Returns the fewest files that give the weights after entry `number`, if any do."""
        for entry, digest in reversed(self.checkpoints):
            if entry <= number:
                steps = tuple(step for step in self.steps if entry < step.entry <= number)
                return FragmentFiles(self.fragment, ((entry, digest),), steps)
        return None

    @property
    def known(self) -> tuple[Checkpoint, ...]:
        """All weights that the files lead to."""
        after_steps = tuple((step.entry, step.weights) for step in self.steps)
        return self.older + self.checkpoints + after_steps

    def newest_until(self, number: int) -> FragmentFiles | None:
        """Like `until`, but falls back to an older checkpoint, which lacks some updates."""
        older = [(entry, digest) for entry, digest in self.older if entry <= number]
        fallback = FragmentFiles(self.fragment, (max(older),)) if older else None
        return self.until(number) or fallback


@dataclass(frozen=True)
class RoundIndex:
    """For each fragment, the checkpoints and updates that lead to a round."""

    fragments: tuple[FragmentFiles, ...]

    @staticmethod
    def parse(blob: bytes) -> RoundIndex:
        """Returns the index in a blob, or raises `RejectedPayload`."""
        return serialization.from_bytes(RoundIndex, blob, max_bytes=MAX_INDEX_BYTES)

    @property
    def digests(self) -> list[Digest]:
        """The names of all the files."""
        return [digest for files in self.fragments for digest in files.digests]

    @property
    def weights(self) -> dict[FragmentId, Digest]:
        """The digests of the weights that the files lead to."""
        return {files.fragment: files.newest_weights for files in self.fragments}

    def restore_points(self) -> list[RestorePoint]:
        """Returns the weights of the whole model on the way to the round, oldest first."""
        changes: dict[int, dict[FragmentId, Digest]] = defaultdict(dict)
        for files in self.fragments:
            for entry, digest in files.known:
                changes[entry][files.fragment] = digest
        points = []
        weights: dict[FragmentId, Digest] = {}
        for entry in sorted(changes):
            weights |= changes[entry]
            if len(weights) == len(self.fragments):
                points.append(RestorePoint(entry, log.digest_of_all(weights)))
        return points

    def until(self, point: RestorePoint) -> RoundIndex:
        """Returns the fewest files that give one of the `restore_points`."""
        fragments = (files.newest_until(point.entry) for files in self.fragments)
        return RoundIndex(tuple(filter(None, fragments)))
