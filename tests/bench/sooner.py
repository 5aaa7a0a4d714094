"""How much sooner several machines reach the loss that the best single one reaches alone.

    python -m tests.bench.sooner [--json] [--quick] [--seeds 1,2,3] [--picture FILE]

The peers are real training code in one process: ``tests.bench.lab``. All read the same texts, 50
MB from installed packages, in windows of 128 bytes. A single machine gets the same outer step,
applied to itself, and the same mean of the last weights. Of its batches the best one counts, for
each loss anew.

rows    ``times_sooner``: seconds until a single machine has a loss, over those of the peers: the lowest loss that both reach
        ``behind_union``: loss over that of one machine which has all their batches, after about as many steps, less 1
        ``loss_at``: held-out loss in nats per byte by steps of each peer; ``late``: steps of a peer until an update of a round arrives

Seconds are steps times those of a step, measured here with nothing else to do. A line's upload
decides how far merges are apart, as with ``init --upload``, and how late updates are: ROUND_S, and
what a peer sends, over the line. A single machine merges with itself as often as the defaults
say, and that takes it no time.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import statistics
import sys
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from functools import cache, partial
from importlib.util import find_spec
from itertools import pairwise
from math import ceil, inf
from pathlib import Path
from typing import Any

import torch

from decentra.config import Manifest, bytes_per_s, parse_config
from decentra.data.windows import WindowSource
from decentra.doctor.forecast import for_home_lines, up_bytes_per_round
from decentra.models.evaluate import window_losses
from decentra.runs.weight_average import num_averaged
from tests.bench.lab import Peer, described, model_with, rounds, start_weights
from tests.bench.measure import arguments, machine, median_s, show

BATCH = 4  # windows in a step of a peer
SINGLE_STEPS = {2: 2000, 4: 1250, 8: 750, 16: 600, 32: 400}  # by windows in a step
ROUND_S = 0.1  # with almost nothing to send: tests.bench.control
LINES = {"50 Mbit/s": "50mbit", "10 Mbit/s": "10mbit"}
# of each peer, by their number: as many as a single machine takes with all their batches
NUM_STEPS = {2: 750, 4: 600, 8: 400}
EVERY, NUM_WINDOWS = 40, 128
HELD_OUT = 5 / 256  # of the files

Curve = list[tuple[float, float]]  # steps of each peer or seconds, held-out loss


@cache
def texts() -> tuple[bytes, bytes]:
    """Source files of Python, torch and sympy: to train on, and held out."""
    train, held_out = list[bytes](), list[bytes]()
    sympy, of_torch = (Path(str(find_spec(name).origin)).parent for name in ("sympy", "torch"))  # type: ignore[union-attr]
    for root, suffix in (
        (Path(os.__file__).parent, ".py"),
        (of_torch, ".py"),
        (of_torch / "include/torch", ".h"),
        (sympy, ".py"),
    ):
        for path in sorted(root.rglob(f"*{suffix}")):
            name = path.relative_to(root).as_posix()
            if (
                "site-packages" in name
                or "test" in name
                or b"\0" in (data := path.read_bytes()[:60_000])
            ):
                continue
            (
                held_out if hashlib.sha256(name.encode()).digest()[0] / 256 < HELD_OUT else train
            ).append(data)
    return b"\n".join(train), b"\n".join(held_out)


def curve(
    settings: Mapping[str, Any],
    seed: int,
    num_peers: int,
    num_steps: int,
    late: int = 0,
    nesterov: tuple[float, float] | None = None,
) -> Curve:
    """The held-out loss of the model that people get: the mean of the last weights."""
    torch.set_num_threads(1)
    raw = {"name": "sooner", "seed": seed, "placement": {"experts_per_peer": 8}, **settings}
    manifest, (train, held_out) = parse_config(Manifest, raw, "sooner"), texts()
    start = start_weights(manifest)
    peers: list[Peer] = []
    for number in range(num_peers):
        peers.append(peer := Peer(manifest, None, start))
        peer.peer = f"peer-{number}"  # type: ignore[assignment]
        peer.source = WindowSource([train], manifest.data.seq_len, seed, peer.peer)
    windows = WindowSource([held_out], manifest.data.seq_len, 0, "held out").next_batch(NUM_WINDOWS)
    every, last, found = (
        manifest.rounds.inner_steps,
        deque[Any](maxlen=num_averaged(10**6)),
        Curve(),
    )
    for number, weights in enumerate(rounds(manifest, peers, start, late, nesterov), 1):
        last.append(dict(weights))
        if number * every % EVERY < every:
            some = list(last)[-num_averaged(number) :]
            model = model_with(
                manifest, {f: torch.stack([one[f] for one in some]).mean(0) for f in weights}
            ).eval()
            with torch.no_grad():
                losses = torch.cat([window_losses(model, part) for part in windows.split(32)])
            found.append((number * every, losses.mean().item()))
        if number * every >= num_steps:
            return found
    raise AssertionError


def times_sooner(alone: Sequence[Curve], together: Curve) -> float:
    """Of curves over seconds, at the lowest loss that both reach."""
    loss = max(min(loss for one in found for _, loss in one) for found in (alone, [together]))
    return min(reached_at(loss, one) for one in alone) / reached_at(loss, together)


def reached_at(loss: float, found: Curve) -> float:
    """Where the curve first comes down to ``loss``, between two of its points; infinity where it
    does not.
    """
    for (before, above), (after, below) in pairwise(found):
        if below <= loss:
            return before + (after - before) * min(1.0, max(0.0, (above - loss) / (above - below)))
    return inf


def step_s(batch_sizes: Sequence[int], num_turns: int = 20) -> dict[int, float]:
    """Median seconds of a peer's step by batch size, with nothing else to do.

    The sizes take turns, and are compared within each turn: the results depend on their ratios, and
    the speed of a shared machine changes within seconds.
    """
    torch.set_num_threads(1)
    peers, times = dict[int, Peer](), {size: list[float]() for size in batch_sizes}
    for size in batch_sizes:
        manifest = parse_config(
            Manifest, {"name": "sooner", "train": {"batch_size": size}}, "sooner"
        )
        peers[size] = Peer(manifest, None, start_weights(manifest))
    for _ in range(num_turns):
        for size, peer in peers.items():
            times[size].append(median_s(partial(peer.train, 1), 3))
    first = times[batch_sizes[0]]
    ratios = {
        size: statistics.median(one / other for one, other in zip(found, first, strict=True))
        for size, found in times.items()
    }
    return {size: ratio * statistics.median(first) for size, ratio in ratios.items()}


def merge_timing(num_peers: int, line: str, seconds: float) -> tuple[int, int]:
    """Steps from merge to merge, and until an update arrives: deltas leave for their reducers, and
    updates for the peers.
    """
    manifest = parse_config(
        Manifest,
        {"name": "sooner", "placement": {"experts_per_peer": 8}, "rounds": {"up": line}},
        "sooner",
    )
    manifest = for_home_lines(*described(manifest))
    rounds = manifest.rounds
    every = max(rounds.inner_steps, ceil((rounds.every_s or 0) / seconds))
    sent_s = up_bytes_per_round(manifest) * (1 - 1 / num_peers) / bytes_per_s(line)
    return every, min(every, ceil((ROUND_S + sent_s) / seconds))


def main(options: argparse.Namespace) -> dict[str, Any]:
    seeds = [int(seed) for seed in options.seeds.split(",")][: 1 if options.quick else None]
    sizes, singles = ((4, 8), (8, 16, 32)) if options.quick else ((2, 4, 8), (2, 4, 8, 16, 32))
    seconds = step_s(sorted({BATCH, *singles}))
    print(f"seconds of a step by batch size: {seconds}", file=sys.stderr, flush=True)
    # one machine sends nothing
    train, exact = {"train": {"batch_size": BATCH}}, {"codec": {"name": "fp32"}}
    jobs = dict[Any, tuple[Any, ...]]()
    for seed in seeds:
        for size in reversed(sizes):
            for line, up in LINES.items():
                every, late = merge_timing(size, up, seconds[BATCH])
                jobs[size, line, seed] = (
                    train | {"rounds": {"inner_steps": every, "up": up}},
                    seed,
                    size,
                    NUM_STEPS[size],
                    late,
                )
        for batch in reversed(singles):
            jobs["single", batch, seed] = (
                exact | {"train": {"batch_size": batch}},
                seed,
                1,
                SINGLE_STEPS[batch],
            )
        if not options.quick:
            diloco = {"rounds": {"inner_steps": 50}, "outer": {"rule": "average", "merge": "mean"}}
            jobs["DiLoCo", 4, seed] = exact | train | diloco, seed, 4, NUM_STEPS[4], 0, (0.7, 0.9)
    with ProcessPoolExecutor(os.cpu_count()) as pool:
        waiting = {pool.submit(curve, *job): name for name, job in jobs.items()}
        curves = dict[Any, Curve]()
        for one in as_completed(waiting):
            curves[waiting[one]] = one.result()
            print(
                f"{len(curves)} of {len(jobs)}: {waiting[one]} ends with a loss of {one.result()[-1][1]:.3f}",
                file=sys.stderr,
                flush=True,
            )
    timed = {
        name: [
            (steps * seconds[name[1] if name[0] == "single" else BATCH], loss)
            for steps, loss in found
        ]
        for name, found in curves.items()
    }
    rows = []
    for size in sizes:
        for line in LINES:
            times = [
                times_sooner(
                    [timed["single", batch, seed] for batch in singles], timed[size, line, seed]
                )
                for seed in seeds
            ]
            behind = [
                curves[size, line, seed][-1][1] / curves["single", size * BATCH, seed][-1][1] - 1
                for seed in seeds
            ]
            rows.append(
                {
                    "peers": size,
                    "line": line,
                    "seeds": seeds,
                    "times_sooner": statistics.mean(times),
                    "least": min(times),
                    "behind_union": statistics.mean(behind),
                    "loss_at": dict(curves[size, line, seeds[0]]),
                    "inner_steps": jobs[size, line, seeds[0]][0]["rounds"]["inner_steps"],
                    "late": jobs[size, line, seeds[0]][4],
                }
            )
    if options.picture:
        draw(options.picture, timed, seeds[0], sizes, singles)
    others = {
        " ".join(map(str, name)): found
        for name, found in curves.items()
        if name[0] in ("single", "DiLoCo")
    }
    return {
        "rows": rows,
        "others": others,
        "step_s": seconds,
        "num_bytes": len(texts()[0]),
        "machine": machine(),
    }


def draw(
    path: Path, timed: Mapping[Any, Curve], seed: int, sizes: Sequence[int], singles: Sequence[int]
) -> None:
    """Held-out loss by seconds for several machines, and for one with the batch that gets it
    soonest to where the fewest of them end.
    """
    from matplotlib.figure import Figure

    figure = Figure((7, 3.6), layout="constrained")
    axes = figure.subplots()
    line = next(iter(LINES))
    loss = timed[sizes[0], line, seed][-1][1]
    single = min(
        (timed["single", batch, seed] for batch in singles),
        key=lambda found: reached_at(loss, found),
    )
    for size, found in [(1, single), *((size, timed[size, line, seed]) for size in sizes)]:
        axes.plot(*zip(*found, strict=True), label=f"{size} machine{'s' * (size > 1)}")
    axes.axhline(loss, color="grey", linewidth=0.8, linestyle=":")
    axes.set(
        xlabel="seconds of training", ylabel="held-out loss, nats per byte", ylim=(loss - 0.1, 2.6)
    )
    axes.legend(frameon=False)
    figure.savefig(path, dpi=120)


if __name__ == "__main__":

    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--seeds", default="1,2,3,4,5")
        parser.add_argument("--picture", type=Path)

    given = arguments(str(__doc__), None, extra, quick="4 and 8 machines, one seed")
    show(main(given), given.json)
