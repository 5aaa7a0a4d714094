"""Times the rounds of `tests.bench.aggregation` with the `decentra` that is on the path.

    python aggregation_trial.py FOLDER NUM_THREADS NUM_GUESTS...

A round calls what the host's reducer calls: `merge_all`, and then the check that stores the update.
The script also runs with the previous release, so it imports nothing from `tests`.
"""

import json
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from importlib.util import find_spec
from itertools import batched
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import torch

from decentra.config import Manifest
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.layout import Fragment, Slot
from decentra.deltas.outer.optimizers import make_outer_optimizer
from decentra.ids import PeerId
from decentra.peer.reducing import update_checker
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta, merge_all
from decentra.peer.reducing.reducer import BATCHES_PER_THREAD
from decentra.protocol.messages import DeltaId
from decentra.protocol.requests import DeltaHeader
from decentra.runtime.system import Worker
from decentra.storage.files import BlobStore
from decentra.storage.fragment_store import FragmentStore

CODEC = "topk512"
NUM_PEERS = 16
PEERS = [PeerId(f"peer-{number:02}") for number in range(NUM_PEERS)]
NUM_SETS = 2  # The rounds alternate between so many sets of deltas.
NUM_WARM_UP_ROUNDS = 1  # In its first round, a guest is on probation.
NUM_TIMED_ROUNDS = 2
MIN_TIMED_S = 1.0
TOKENS = 1000
HOST = PeerId("host")

# Takes the deltas, and the blob that the previous round has left.
MakeJob = Callable[[Mapping[PeerId, ReceivedDelta], bytes], MergeJob]


def packet_path(folder: Path, set_number: int, fragment_index: int, peer_index: int) -> Path:
    return folder / f"{set_number}-{fragment_index}-{peer_index}.packet"


def current_jobs(
    manifest: Manifest, fragments: Sequence[Fragment], guests: Sequence[PeerId]
) -> list[MakeJob]:
    from decentra.config.formats import CURRENT_FORMAT
    from decentra.config.resolve import resolve
    from decentra.deltas.outer.aggregator import Aggregator
    from decentra.deltas.outer.inputs import RoundInfo, Trainers

    rules = resolve(manifest.model_copy(update={"format": CURRENT_FORMAT}))
    optimizer = make_outer_optimizer(rules.aggregation)
    info = RoundInfo(Trainers(NUM_PEERS, PEERS, guests=guests or None))

    def jobs_of(fragment: Fragment) -> MakeJob:
        aggregator = Aggregator(fragment, rules.aggregation, rules.codecs, optimizer)
        return lambda deltas, carry: MergeJob(aggregator, {"carry": carry}, info, 1, HOST, deltas)

    return list(map(jobs_of, fragments))


def previous_jobs(
    manifest: Manifest, fragments: Sequence[Fragment], guests: Sequence[PeerId]
) -> list[MakeJob]:
    from decentra.deltas.outer.clipping import Clipper
    from decentra.deltas.outer.round import Round

    from decentra.deltas.outer.guests import GuestJudge

    judge = GuestJudge(manifest.outer.max_weight) if guests else None
    optimizer = make_outer_optimizer(manifest)
    roles = {"personal": set(PEERS) - set(guests), "guests": guests, "num_trainers": NUM_PEERS}

    def jobs_of(fragment: Fragment) -> MakeJob:
        current = Round(manifest, fragment, optimizer, Clipper(fragment), judge=judge, **roles)
        return lambda deltas, carry: MergeJob(current, 1, HOST, deltas, carry)

    return list(map(jobs_of, fragments))


class Host:
    """The part of a host that merges deltas and stores updates."""

    def __init__(self, folder: Path, blobs: BlobStore, num_guests: int, num_threads: int) -> None:
        manifest = Manifest.model_validate_json((folder / "manifest.json").read_text())
        self.fragments = read_fragments(folder)
        is_current = find_spec("decentra.deltas.outer.aggregator")
        make_jobs = current_jobs if is_current else previous_jobs
        self._make_job = make_jobs(manifest, self.fragments, PEERS[NUM_PEERS - num_guests :])
        self._stores = [
            replace(FragmentStore.empty(each, blobs), values_N=torch.ones(each.num_elements))
            for each in self.fragments
        ]
        self._carries = [b""] * len(self.fragments)
        self._blobs = blobs
        self._num_threads = num_threads

    def run_round(self, deltas: Sequence[Mapping[PeerId, ReceivedDelta]]) -> float:
        """Merges all fragments in batches, and returns the fraction of the tokens that counted."""
        threads = self._num_threads
        batch_size = 1 if threads == 1 else BATCHES_PER_THREAD * threads
        num_counted = 0
        for batch in batched(range(len(deltas)), batch_size, strict=False):
            jobs = [self._make_job[index](deltas[index], self._carries[index]) for index in batch]
            checks = []
            for index, result in zip(batch, merge_all(jobs, self._blobs, threads), strict=True):
                self._carries[index] = result.unstored_state
                num_counted += sum(result.report.tokens)
                store = self._stores[index]
                checks.append(update_checker._CheckJob(store, result.report, result.packet))
            update_checker._check_and_store(checks, self._blobs, threads)
        num_parts = sum(len(fragment.parts) for fragment in self.fragments)
        return num_counted / (num_parts * NUM_PEERS * TOKENS)


def read_fragments(folder: Path) -> list[Fragment]:
    fragments = []
    for fields in json.loads((folder / "fragments.json").read_text()):
        slots = tuple(
            Slot(
                **{
                    key: tuple(value) if type(value) is list else value
                    for key, value in slot.items()
                }
            )
            for slot in fields["slots"]
        )
        fragments.append(Fragment(**fields | {"slots": slots}))
    return fragments


def read_deltas(folder: Path, set_number: int) -> list[dict[PeerId, ReceivedDelta]]:
    deltas = []
    for index, fragment in enumerate(read_fragments(folder)):
        deltas.append({})
        for number, peer in enumerate(PEERS):
            packet = packet_path(folder, set_number, index, number).read_bytes()
            tokens = (TOKENS,) * len(fragment.parts)
            header = DeltaHeader(fragment.id, DeltaId(peer, 1), tokens, len(packet), num_steps=25)
            deltas[-1][peer] = ReceivedDelta(header, packet, 0.0)
    return deltas


def time_rounds(host: Host, sets: Sequence[Sequence[Mapping]]) -> dict[str, float]:
    """Returns the median times of a round, and the fraction of the last one's tokens that count."""
    cpu_s, wall_s = [], []
    while (
        len(cpu_s) < NUM_WARM_UP_ROUNDS + NUM_TIMED_ROUNDS
        or sum(cpu_s[NUM_WARM_UP_ROUNDS:]) < MIN_TIMED_S
    ):
        start_cpu_s, start_s = time.process_time(), time.perf_counter()
        counted_fraction = host.run_round(sets[len(cpu_s) % NUM_SETS])
        cpu_s.append(time.process_time() - start_cpu_s)
        wall_s.append(time.perf_counter() - start_s)
    return {
        "cpu_s": median(cpu_s[NUM_WARM_UP_ROUNDS:]),
        "wall_s": median(wall_s[NUM_WARM_UP_ROUNDS:]),
        "counted_fraction": counted_fraction,
    }


def measure_codec(fragment: Fragment) -> dict[str, Any]:
    """Returns the size of this release's packet for a seeded delta, and its relative error."""
    values_N = torch.randn(fragment.num_elements, generator=torch.Generator().manual_seed(0))
    packet = encode_packet(fragment, values_N, CODEC)
    error = (decode_packet(packet, fragment).dense() - values_N).norm() / values_N.norm()
    return {"delta_bytes": len(packet), "error": float(error)}


def main() -> None:
    folder, num_threads, *guest_counts = Path(sys.argv[1]), *map(int, sys.argv[2:])
    Worker().close()  # This configures the allocator as in a host.
    sets = [read_deltas(folder, number) for number in range(NUM_SETS)]
    groups = []
    for num_guests in guest_counts:
        with TemporaryDirectory(dir=folder) as blob_folder:
            host = Host(folder, BlobStore(Path(blob_folder)), num_guests, num_threads)
            groups.append(time_rounds(host, sets))
    largest = max(read_fragments(folder), key=lambda fragment: fragment.num_elements)
    print(json.dumps({"groups": groups, **measure_codec(largest)}))


if __name__ == "__main__":
    main()
