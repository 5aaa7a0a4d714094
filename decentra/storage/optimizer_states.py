"""Stores the exact state of an outer optimizer that only the host runs, on the host's disk.

The outer optimizer computes each round's update from the peers' deltas. It has a separate state for
each fragment. A state is keyed by the digest of the weights after its update, so the matching state
is also found after a restart or a rollback. All methods block.

Other optimizers pass their state from reducer to reducer; see `peer.reducing.handover`.

Shape suffixes: N is the number of elements in a fragment, and S the number of state vectors.
"""

from collections.abc import Container, Iterable
from dataclasses import dataclass

from torch import Tensor

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.vectors import FLOAT_BYTES, read_floats
from decentra.errors import RejectedPayload
from decentra.ids import Digest, FragmentId, compute_digest
from decentra.protocol import serialization
from decentra.storage.files import BlobStore, Folder
from decentra.storage.fragment_files import OptimizerIndex
from decentra.storage.retention import Retention

NUM_RECENT_STATES = 16  # Rolling back more rounds than this may reset the optimizer.


def max_states(retention: Retention) -> int:
    """Returns the maximum number of optimizer states that the host keeps per fragment."""
    # The 3 extra states are for the fragment's two checkpoints and for one uncommitted update.
    return NUM_RECENT_STATES + retention.max_checkpoints() + 3


@dataclass(frozen=True)
class OptimizerStates:
    """Stores outer optimizer states in `blobs`, with one index file per fragment in `folder`."""

    folder: Folder
    blobs: BlobStore

    def pin(self, fragments: Iterable[FragmentId]) -> None:
        """Protects previously saved states from garbage collection. Call once, before `add`."""
        for fragment in fragments:
            self.blobs.pin(*self.get_index(fragment).values())

    def get_index(self, fragment: FragmentId) -> dict[Digest, Digest]:
        """Returns a map from weights digest to state digest, empty if the index is corrupt."""
        content = self.folder.read(_index_name(fragment)) or b""
        try:
            return dict(serialization.from_bytes(OptimizerIndex, content).states)
        except RejectedPayload:
            return {}

    def read(self, fragment: Fragment, weights: Digest, num_vectors: int) -> Tensor | None:
        """Returns the state for `weights`, fp32 [S, N], or None if it is missing or corrupt."""
        digest = self.get_index(fragment.id).get(weights)
        blob = None if digest is None else self.blobs.read(digest)
        num_values = num_vectors * fragment.num_elements
        if blob is None or len(blob) != FLOAT_BYTES * num_values:
            return None
        return read_floats(blob, 0, num_values).view(num_vectors, -1)

    def add(
        self,
        fragment: FragmentId,
        retained_digests: Container[Digest],
        weights: Digest,
        state: Digest,
    ) -> None:
        """Adds a stored state to the index, and deletes the states that no rollback needs.

        Args:
            fragment: The fragment's id.
            retained_digests: The keys (weight digests) of the states to keep.
            weights: The digest of the weights after the update that is about to be committed.
            state: The digest of the optimizer state after that update.

        Raises:
            OSError: The disk is full.
        """
        old_index = self.get_index(fragment)
        new_index = {
            digest: old_index[digest] for digest in old_index if digest in retained_digests
        } | {weights: state}
        content = serialization.to_bytes(OptimizerIndex(tuple(new_index.items())))
        self.folder.replace(_index_name(fragment), content)
        self.blobs.pin(*new_index.values(), replaces=list(old_index.values()))


def _index_name(fragment: FragmentId) -> str:
    return f"optimizer-{compute_digest(fragment.encode())[:16]}.json"
