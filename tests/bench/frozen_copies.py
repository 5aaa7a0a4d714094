"""What it costs a run from scratch that peers keep other peers' experts in fewer bits.

    python -m tests.bench.frozen_copies [--json] [--bits 32,8] [--steps 320]

The demo's run in one process: four peers with a domain each, and each trains four of eight experts.
All arms have the same first weights and the same text.

loss        mean held-out loss over the four domains, nats per byte, by number of bits
over_exact  that loss over the one with 32 bits, less 1
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from decentra.config import Manifest, parse_config
from decentra.fragments.flatten import gather, scatter
from decentra.ids import FragmentId, is_trained
from decentra.models.frozen import Storage
from decentra.outer.clipping import Weighted
from tests.bench.lab import DOMAINS, Peer, mean_loss, model_with, rounds, start_weights
from tests.bench.measure import arguments, machine, show

SHARES = ((0, 1, 2, 3), (4, 5, 6, 7), (0, 2, 4, 6), (1, 3, 5, 7))
INNER_STEPS = 10


class SharingPeer(Peer):
    """Trains its share, and packs the exact weights of the other experts after each round."""

    def __init__(
        self, manifest: Manifest, number: int, start: Mapping[str, Tensor], bits: int
    ) -> None:
        super().__init__(manifest, DOMAINS[number], start)
        self._exact: dict[FragmentId, Tensor] = {}
        for fragment in (progress.fragment for progress in self.progress.values()):
            if is_trained(fragment.module, SHARES[number]):
                continue
            self._exact[fragment.id] = gather(start, fragment)
            for slot in fragment.slots:
                matrix = self.model.get_submodule(slot.name.removesuffix(".weight"))
                matrix.storage = Storage(bits)
                matrix.freeze()

    def offer(self, fragment: FragmentId, weights_N: Tensor, number: int) -> Weighted | None:
        return None if fragment in self._exact else super().offer(fragment, weights_N, number)

    def apply(
        self, fragment: FragmentId, update_N: Tensor, own: Weighted | None, step_share: float = 1.0
    ) -> None:
        if fragment not in self._exact:
            super().apply(fragment, update_N, own, step_share)
            return
        exact_N = self._exact[fragment].add_(update_N)
        for slot, values in scatter(exact_N, self.progress[fragment].fragment):
            self.model.get_submodule(slot.name.removesuffix(".weight")).write(values)


def held_out_loss(bits: int, num_steps: int, seed: int) -> float:
    num_rounds = num_steps // INNER_STEPS
    rules = {
        "name": "frozen",
        "seed": seed,
        "rounds": {"up": "1gbit", "inner_steps": INNER_STEPS},
        "stop": {"rounds": num_rounds},
    }
    manifest = parse_config(Manifest, rules, "frozen copies")
    start = start_weights(manifest)
    peers = [SharingPeer(manifest, number, start, bits) for number in range(len(SHARES))]
    last = next(islice(rounds(manifest, peers, start), num_rounds - 1, None))
    return mean_loss(manifest, model_with(manifest, last))


def main(options: argparse.Namespace) -> dict[str, Any]:
    num_steps = INNER_STEPS if options.quick else options.steps
    arms = dict.fromkeys([32, *map(int, options.bits.split(","))])
    losses = {bits: held_out_loss(bits, num_steps, options.seed) for bits in arms}
    return {
        "loss": losses,
        "over_exact": {bits: loss / losses[32] - 1 for bits, loss in losses.items()},
        "steps": num_steps,
        "machine": machine(),
    }


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--bits", default="32,8")
    parser.add_argument("--steps", type=int, default=320)
    parser.add_argument("--seed", type=int, default=1)


if __name__ == "__main__":
    given = arguments(str(__doc__), None, add_options)
    torch.set_num_threads(1)
    show(main(given), given.json)
