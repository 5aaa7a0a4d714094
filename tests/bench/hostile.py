"""How much one hostile trainer of four costs the others, and what the defence costs honest runs.

    python -m tests.bench.hostile [--json] [--seeds 3] [--only attacks,honest,fast,robust]

The peers are those of `tests.bench.lab`: real training, codecs, clipping, limits and outer steps in
one process. The model is small, the other settings are the defaults, and all peers train all
fragments from the first step on. Each figure is the held-out loss over that of a baseline, less 1,
as the mean over the seeds.

worst_over_honest   the worst of the attacks in `tests.attacks`; baseline: three honest peers
clipping_cost       the worst of four honest peers with the same text, with a text each, with
                    batches of 4, 8, 8 and 16, and with a text each of which one finishes half-way;
                    baseline: `outer.merge = "mean"`
fast_peer_cost      four honest peers, one of which makes ten times the steps; the same baseline
robust_over_honest  three hostile peers of eight with `outer.merge = "robust"`; baseline: five
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from decentra.compression.packet import decode_packet, encode_packet
from decentra.config import Manifest, PeerConfig, parse_config
from decentra.data.domains import embedded_domain
from decentra.data.windows import source_for
from decentra.fragments.flatten import gather
from decentra.ids import FragmentId, PeerId
from decentra.models.evaluate import evaluate
from decentra.outer.clipping import Weighted
from decentra.outer.step import codec_of_deltas
from tests.attacks import ATTACKS, Attack
from tests.bench.lab import DOMAINS, Peer, model_with, rounds, start_weights
from tests.bench.measure import arguments, machine, show

SHAPE = {
    "hidden_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "moe_intermediate_size": 64,
    "num_experts": 2,
}
SEQ_LEN = 64
NUM_ROUNDS = 48
NUM_WINDOWS = 128  # of each held-out text
GROUPS = ("attacks", "honest", "fast", "robust")


@dataclass(frozen=True)
class PeerSetting:
    domain: str | None = None  # None: all texts
    batch_size: int = 8
    speed: int = 1
    num_rounds: int = NUM_ROUNDS  # after these it sends reminders
    attack: Attack | None = None


@dataclass(frozen=True)
class Setting:
    peers: tuple[PeerSetting, ...]
    merge: str = "clipped"
    num_rounds: int = NUM_ROUNDS


class LabPeer(Peer):
    """A hostile peer trains and follows the run like any other. Only what it sends is forged."""

    def __init__(
        self, manifest: Manifest, number: int, peer: PeerSetting, start: Mapping[str, Tensor]
    ) -> None:
        super().__init__(manifest, peer.domain, start)
        self.peer = PeerId(f"peer-{number}")
        config = PeerConfig(domain=peer.domain, shared_fraction=0.0 if peer.domain else 1.0)
        self.source = source_for(manifest, config, self.peer)
        self.batch_size = peer.batch_size
        self._spec = peer
        self._honest: dict[FragmentId, Weighted | None] = {}
        self._is_finished = False

    def train(self, num_steps: int) -> None:
        if not self._is_finished:
            super().train(self._spec.speed * num_steps)

    def offer(self, fragment: FragmentId, weights_N: Tensor, number: int) -> Weighted | None:
        self._is_finished = number >= self._spec.num_rounds
        if self._is_finished:
            return self._reminder(fragment, weights_N)
        honest = super().offer(fragment, weights_N, number)
        self._honest[fragment] = honest
        if honest is None or self._spec.attack is None:
            return honest
        return self._spec.attack.forge(self.progress[fragment].fragment, honest)

    def apply(
        self, fragment: FragmentId, update_N: Tensor, own: Weighted | None, step_share: float = 1.0
    ) -> None:
        if not self._is_finished:
            super().apply(fragment, update_N, self._honest[fragment], step_share)

    def _reminder(self, fragment: FragmentId, weights_N: Tensor) -> Weighted:
        """Returns the way back to its last weights, as `Progress.encode` does."""
        layout = self.progress[fragment].fragment
        way_back_N = gather(self.parameters, layout) - weights_N
        packet = encode_packet(layout, way_back_N, codec_of_deltas(layout, self.manifest))
        return Weighted(decode_packet(packet, layout), self._honest[fragment].tokens, True)


def held_out_loss(setting: Setting, seed: int) -> float:
    """Returns the mean over the four texts after the last round, in nats per byte."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    rules = {
        "name": "hostile",
        "seed": seed,
        "model": {"config": SHAPE, "num_experts": SHAPE["num_experts"]},
        "data": {"seq_len": SEQ_LEN},
        "outer": {"merge": setting.merge},
    }
    manifest = parse_config(Manifest, rules, "hostile")
    start = start_weights(manifest)
    peers = [LabPeer(manifest, number, peer, start) for number, peer in enumerate(setting.peers)]
    weights = next(islice(rounds(manifest, peers, start), setting.num_rounds - 1, None))
    model = model_with(manifest, weights)
    texts = [embedded_domain(name, manifest.data).held_out for name in DOMAINS]
    return statistics.mean(
        evaluate(model, text, SEQ_LEN, max_windows=NUM_WINDOWS) for text in texts
    )


def comparisons(group: str) -> dict[str, tuple[Setting, Setting]]:
    """Returns the settings of a group, each with its baseline."""
    honest = (PeerSetting(),)
    if group == "attacks":
        return {
            name: (Setting((*honest * 3, PeerSetting(attack=attack))), Setting(honest * 3))
            for name, attack in ATTACKS.items()
        }
    if group == "robust":
        hostile = (PeerSetting(attack=ATTACKS["reversed, scaled, false tokens"]),)
        attacked = Setting(honest * 5 + hostile * 3, "robust")
        return {"three hostile of eight": (attacked, Setting(honest * 5, "robust"))}
    settings = {
        "the same text": Setting(honest * 4),
        "a text each": Setting(tuple(PeerSetting(domain) for domain in DOMAINS)),
        "unequal batches": Setting(tuple(PeerSetting(batch_size=size) for size in (4, 8, 8, 16))),
        "one finishes early": Setting(
            (PeerSetting(DOMAINS[0], num_rounds=NUM_ROUNDS // 2), *map(PeerSetting, DOMAINS[1:]))
        ),
    }
    if group == "fast":
        settings = {
            "one ten times as fast": Setting((PeerSetting(speed=10), *honest * 3), num_rounds=24)
        }
    return {name: (setting, replace(setting, merge="mean")) for name, setting in settings.items()}


def main(options: argparse.Namespace) -> dict[str, Any]:
    seeds = range(1, 2 if options.quick else 1 + options.seeds)
    groups = {group: comparisons(group) for group in options.only.split(",")}
    settings = {setting for pairs in groups.values() for pair in pairs.values() for setting in pair}
    losses = {}
    with ProcessPoolExecutor(options.jobs) as pool:
        futures = {
            (setting, seed): pool.submit(
                held_out_loss, replace(setting, num_rounds=2) if options.quick else setting, seed
            )
            for seed in seeds
            for setting in settings
        }
        for key, future in futures.items():
            losses[key] = future.result()
            print(f"{len(losses)} of {len(futures)} runs", file=sys.stderr, flush=True)

    rows = []
    for group, pairs in groups.items():
        for name, (setting, baseline) in pairs.items():
            excesses = [losses[setting, seed] / losses[baseline, seed] - 1 for seed in seeds]
            row = {
                "group": group,
                "what": name,
                "loss": statistics.mean(losses[setting, seed] for seed in seeds),
                "baseline": statistics.mean(losses[baseline, seed] for seed in seeds),
                "over_baseline": statistics.mean(excesses),
                "worst_seed": max(excesses),
            }
            rows.append(row)

    def worst(group: str) -> float | None:
        return max((row["over_baseline"] for row in rows if row["group"] == group), default=None)

    return {
        "worst_over_honest": worst("attacks"),
        "clipping_cost": worst("honest"),
        "fast_peer_cost": worst("fast"),
        "robust_over_honest": worst("robust"),
        "seeds": len(seeds),
        "rows": rows,
        "machine": machine(),
    }


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--only", default=",".join(GROUPS), help="some of the groups")
    parser.add_argument("--jobs", type=int, default=2)


if __name__ == "__main__":
    given = arguments(str(__doc__), None, add_options)
    show(main(given), given.json)
