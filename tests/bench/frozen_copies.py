"""Measures what a run from scratch loses when peers keep others' experts in fewer bits.

    python -m tests.bench.frozen_copies [--json] [--bits 32,8] [--steps 320]

It runs the demo's swarm in one process: four peers have one domain each, and each trains four of
the eight experts. All arms have the same initial weights and the same text.

Figures, by number of bits:
    loss        The mean held-out loss over the four domains, in nats per byte.
    over_exact  That loss over the loss with 32 bits, minus 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from decentra.config import Manifest
from decentra.deltas.fragments.flatten import flatten, slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.clipping import WeightedDelta
from decentra.ids import FragmentId, is_trained
from decentra.models.frozen import FrozenStorage
from tests.bench.lab import (
    DOMAINS,
    Peer,
    layout_for,
    mean_loss,
    model_after,
    scratch_manifest,
    start_weights,
)
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.unit.mixtures import frozen_matrix

SHARES = ((0, 1, 2, 3), (4, 5, 6, 7), (0, 2, 4, 6), (1, 3, 5, 7))
INNER_STEPS = 10
EXACT_BITS = 32


class SharingPeer(Peer):
    """Trains its share, and quantises the exact weights of the other experts after each round."""

    def __init__(
        self, manifest: Manifest, index: int, start: Mapping[str, Tensor], bits: int
    ) -> None:
        super().__init__(manifest, DOMAINS[index], start)
        self._storage = FrozenStorage(bits)
        self._exact_weights: dict[FragmentId, Tensor] = {}  # of the frozen fragments
        for fragment in layout_for(manifest).fragments:
            if is_trained(fragment.module, SHARES[index]):
                continue
            self._exact_weights[fragment.id] = flatten(start, fragment)
            for slot in fragment.slots:
                self._matrix(slot.name).freeze()
                self._write_rounded(slot.name, start[slot.name])

    def offer(
        self, fragment: Fragment, weights_N: Tensor, round_number: int
    ) -> WeightedDelta | None:
        if fragment.id in self._exact_weights:
            return None
        return super().offer(fragment, weights_N, round_number)

    def apply(
        self, fragment: Fragment, update_N: Tensor, own: WeightedDelta | None, step_fraction: float
    ) -> None:
        if fragment.id not in self._exact_weights:
            super().apply(fragment, update_N, own, step_fraction)
            return
        exact_N = self._exact_weights[fragment.id].add_(update_N)
        for slot, values in slot_views(exact_N, fragment):
            self._write_rounded(slot.name, values)

    def _write_rounded(self, name: str, exact: Tensor) -> None:
        rounded = frozen_matrix(exact.shape, self._storage)
        rounded.write(exact)
        self._matrix(name).write(rounded.read())

    def _matrix(self, tensor_name: str) -> Any:
        return self.model.get_submodule(tensor_name.removesuffix(".weight"))


def held_out_loss(bits: int, num_steps: int, seed: int) -> float:
    num_rounds = num_steps // INNER_STEPS
    settings = {
        "name": "frozen",
        "seed": seed,
        "rounds": {"up": "1gbit", "inner_steps": INNER_STEPS},
        "stop": {"rounds": num_rounds},
    }
    manifest = scratch_manifest(settings)
    start = start_weights(manifest)
    peers = [SharingPeer(manifest, index, start, bits) for index in range(len(SHARES))]
    return mean_loss(manifest, model_after(num_rounds, manifest, peers, start))


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--bits", default="32,8")
    parser.add_argument("--steps", type=int, default=320)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()

    torch.set_num_threads(1)
    num_steps = INNER_STEPS if args.quick else args.steps
    arms = dict.fromkeys([EXACT_BITS, *map(int, args.bits.split(","))])
    losses = {bits: held_out_loss(bits, num_steps, args.seed) for bits in arms}
    result = {
        "loss": losses,
        "over_exact": {bits: loss / losses[EXACT_BITS] - 1 for bits, loss in losses.items()},
        "steps": num_steps,
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
