"""Snapshots that a storage peer has for going back: few, and never far from any time that is asked for."""

from __future__ import annotations

from itertools import pairwise

from decentra.ids import Digest
from decentra.storage.fragment_store import NUM_OLDER, thinned


def test_older_snapshots_reach_back_by_factors() -> None:
    kept: tuple[tuple[int, Digest], ...] = ()
    for now in range(10, 5000, 10):
        kept = thinned((*kept, (now - 10, Digest(str(now)))), now, NUM_OLDER)
        ages = [now - entry for entry, _ in kept]
        assert len(kept) <= NUM_OLDER
        assert ages[0] == now, "the first one stays"
        assert all(older <= 25 * newer for older, newer in pairwise(ages)), ages
