"""The host keeps each peer's best round in bounded space, and `status` names only kept ones."""

from __future__ import annotations

from pathlib import Path

import torch

from decentra.config import Manifest
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.ids import Digest, digest_of
from decentra.storage.files import BlobStore
from decentra.storage.fragment_files import AppliedUpdate, RoundIndex
from decentra.storage.fragment_store import FragmentStore, digest_of_weights
from decentra.storage.kept_rounds import KeptRounds
from decentra.storage.round_history import RoundHistory
from tests.unit.monitoring.evaluating_run import EvaluatingRun
from tests.unit.storage.small_fragment import FRAGMENT


def kept_in(blobs: BlobStore) -> KeptRounds:
    return KeptRounds(blobs, RoundHistory(Manifest(name="run")))


class KeepingRun(EvaluatingRun):
    """Has one fragment, one entry for each round, and a checkpoint every third round."""

    def __init__(self, folder: Path, max_rounds: int = 2) -> None:
        super().__init__(folder)
        self.blobs = BlobStore(folder / "blobs")
        zeros_N = torch.zeros(FRAGMENT.num_elements)
        empty = FragmentStore.empty(FRAGMENT, self.blobs)
        self.store = empty.overwrite(0, digest_of_weights(zeros_N), zeros_N)
        self.log.keep_best_rounds(kept_in(self.blobs), self.index_of, max_rounds)

    def index_of(self, number: int) -> RoundIndex | None:
        files = self.store.files.until(number)
        return None if files is None else RoundIndex((files,))

    def train_to(self, last: int) -> Digest:
        for number in range(self.store.entry + 1, last + 1):
            packet = encode_packet(FRAGMENT, torch.randn(FRAGMENT.num_elements), "int4")
            checked = self.store.check(digest_of(packet), decode_packet(packet, FRAGMENT).dense())
            step = AppliedUpdate(number, checked.update, checked.weights)
            self.store = self.store.apply(step, packet)
            if number % 3 == 0:
                self.store = self.store.take_checkpoint()
        self.advance_to(last)
        self.blobs.flush()
        return self.store.digest


def test_only_the_best_round_outlives_its_checkpoint_and_a_restart(tmp_path: Path) -> None:
    run = KeepingRun(tmp_path)
    weights = {}
    for number in range(1, 31):
        weights[number] = run.train_to(number)
        run.report("fred", number, 1.0 + abs(number - 11), is_overfitting=number > 12)
    assert "decentra pull INVITE best-model --round 11" in run.status()["overfitting"]

    restarted = run.open_log()
    restarted.keep_best_rounds(kept_in(BlobStore(run.blobs.root)), run.index_of, 2)
    best = restarted.newest()[0].best
    assert best is not None
    (files,) = RoundIndex.parse(run.blobs.read(best.index) or b"").fragments
    loaded = FragmentStore.empty(FRAGMENT, run.blobs).load(files)
    assert loaded is not None
    assert loaded.digest == weights[11]
    on_disk = {path.name for path in run.blobs.root.iterdir()}
    assert on_disk == {best.index, *files.digests, *run.store.files.digests}


def test_status_offers_no_round_that_is_gone_or_had_no_room(tmp_path: Path) -> None:
    run = KeepingRun(tmp_path, max_rounds=1)
    run.train_to(12)
    run.report("gus", 2, 0.5)
    run.report("dora", 10, 0.5)
    run.report("fred", 11, 0.5)
    for name in ("gus", "fred"):
        run.report(name, 12, 2.0, is_overfitting=True)
    assert "The host has no better weights" in run.status()["overfitting"]
