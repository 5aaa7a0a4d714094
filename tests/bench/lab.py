"""A swarm in one process, without a network: real deltas, merges and updates between the steps of
several peers. For questions about learning.

    python -m tests.bench.lab [--json] [--steps 400] [--set outer.lr=2 ...]

rows    mean held-out loss over the four embedded domains, nats per byte: each peer alone with a domain of its own (mean), the peers together, and one
        that has all domains and their batches
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import count, islice
from typing import Any

import torch
from torch import Tensor

from decentra.compression.packet import decode_packet
from decentra.config import Manifest, PeerConfig, parse_config
from decentra.data.domains import embedded_domain
from decentra.data.windows import source_for
from decentra.fragments.flatten import gather, scatter, view_of
from decentra.fragments.layout import Fragment, Layout
from decentra.hf.pretrained import without_values
from decentra.ids import Digest, FragmentId, PeerId, experts_of
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.models.building import build_empty, load_tensors, read_tensor
from decentra.models.checkpoints import tensor_shapes
from decentra.models.evaluate import evaluate
from decentra.models.experts import unfreeze_experts
from decentra.models.scratch import build_model, make_config
from decentra.models.size import size_of
from decentra.outer.clipping import Clipped, Clipper, Weighted
from decentra.outer.step import make_update
from decentra.peer.delta_tracker import DeltaTracker
from decentra.protocol.limits import limit_of, next_limit
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import Stamp
from decentra.recipes.pretrain import backward, learning_rate, optimizer_for, update
from decentra.runs.create import describe
from decentra.runs.create_pretraining import first_weights
from decentra.runs.weight_average import state_of
from tests.bench.measure import arguments, machine, show

DOMAINS = ("code", "prose", "headers", "math")


def described(manifest: Manifest) -> tuple[Manifest, Layout]:
    """Returns the manifest with what `decentra init` computes from the model, and its layout."""
    config = make_config(manifest.model.config)
    weights = first_weights(config, lambda _name: torch.empty(0))
    manifest, layout, _ = describe(manifest, weights, size_of(without_values(config)))
    return manifest, layout


def layout_for(manifest: Manifest) -> Layout:
    return described(manifest)[1]


def start_weights(manifest: Manifest) -> dict[str, Tensor]:
    """Returns the first weights of a run from scratch, by name."""
    config = make_config(manifest.model.config)
    model = build_model(config, manifest.seed)
    return {name: read_tensor(model, name) for name in tensor_shapes(without_values(config))}


def trainable_model(manifest: Manifest, state: Mapping[str, Tensor]) -> Any:
    """Returns the run's model with these weights, all of them trainable."""
    model = build_empty(make_config(manifest.model.config))
    unfreeze_experts(model)
    load_tensors(model, state, state.__getitem__)
    return model


class Peer:
    """A model that trains on one domain, and what of its progress is in merges."""

    def __init__(
        self,
        manifest: Manifest,
        domain: str | None,
        start: Mapping[str, Tensor],
        batch_factor: int = 1,
    ) -> None:
        config = PeerConfig(domain=domain, shared_fraction=0.0 if domain else 1.0)
        self.manifest, self.peer = manifest, PeerId(domain or "all")
        self.source = source_for(manifest, config, self.peer)
        self.model = trainable_model(manifest, start).train()
        self.parameters = dict(self.model.named_parameters())
        self.optimizer, self.batch_size, self.num_steps = (
            optimizer_for(self.model, manifest),
            manifest.train.batch_size * batch_factor,
            0,
        )
        self.progress = {f.id: DeltaTracker(f, manifest) for f in layout_for(manifest).fragments}

    def train(self, num_steps: int) -> None:
        for _ in range(num_steps):
            lr = learning_rate(
                self.manifest, self.num_steps, self.num_steps / self.manifest.rounds.inner_steps, 0
            )
            batch_BT1 = self.source.next_batch(self.batch_size)
            if backward(self.model, batch_BT1, self.manifest.train) is not None:
                update(self.optimizer, lr)
            self.num_steps += 1

    def offer(self, fragment: FragmentId, weights_N: Tensor, number: int) -> Weighted | None:
        one = self.progress[fragment]
        taken = TrainerProgress(
            self.num_steps,
            (self.num_steps * self.batch_size,) * (len(experts_of(one.fragment.module)) or 1),
        )
        delta = one.encode(
            gather(self.parameters, one.fragment),
            weights_N,
            taken,
            Stamp("lab", number),
            is_last=False,
        )
        return None if delta is None else Weighted(delta.decoded(one.fragment), delta.tokens)

    @torch.no_grad()
    def apply(
        self, fragment: FragmentId, update_N: Tensor, own: Weighted | None, step_share: float = 1.0
    ) -> None:
        one = self.progress[fragment]
        shift_N = update_N.clone()
        if own is not None and one.delta is not None:
            own.delta.add_to(shift_N, -step_share)
            one.num_steps = one.delta.num_steps
            one.counted, one.delta = (
                tuple(
                    map(sum, zip(one.counted or (0,) * len(own.tokens), own.tokens, strict=True))
                ),
                None,
            )
        for slot, values in scatter(shift_N, one.fragment):
            view_of(self.parameters[slot.name], slot).add_(values)


class OuterLoop:
    """One fragment at its reducer and in the log: clipping, the outer step, and the next limit."""

    def __init__(self, manifest: Manifest, fragment: Fragment) -> None:
        self.manifest = manifest
        self.fragment = fragment
        self.clipped_peers = Counter[PeerId]()
        self._clipper = Clipper(fragment)
        self._standing = FragmentState(fragment.id, Digest(""))
        self._left = b""

    def step(self, deltas: Mapping[PeerId, Weighted]) -> tuple[Tensor, float]:
        """Returns the decoded update, and the share of each delta that it has."""
        clipped = Clipped(dict(deltas))
        if self.manifest.outer.merge != "mean":
            clipped = self._clipper.clip(deltas)
        self.clipped_peers.update(peer for peer in deltas if clipped.deltas[peer].is_clipped)
        made = make_update(
            self.fragment,
            self.manifest,
            clipped.deltas,
            left=self._left,
            step_share=clipped.step_share,
            limit=limit_of(self.manifest, self._standing),
        )
        self._left = made.left
        limit = next_limit(self.manifest, self._standing, made.magnitude)
        self._standing = replace(self._standing, limit=limit)
        return decode_packet(made.packet, self.fragment).dense(), made.step_share


def rounds(
    manifest: Manifest,
    peers: Sequence[Peer],
    start: Mapping[str, Tensor],
    late: int = 0,
    nesterov: tuple[float, float] | None = None,
) -> Iterator[dict[FragmentId, Tensor]]:
    """The run's weights after each round. Updates reach the peers ``late`` steps after these
    encoded their deltas.

    ``nesterov``: rate and momentum of the outer step, as in DiLoCo (arXiv 2311.08105, alg. 1): m' =
    mu m + g, update = lr (g + mu m').
    """
    momentum = dict[FragmentId, Tensor]()
    loops = {part.id: OuterLoop(manifest, part) for part in layout_for(manifest).fragments}
    weights = {name: gather(dict(start), loop.fragment) for name, loop in loops.items()}
    updates: dict[FragmentId, tuple[Tensor, dict[PeerId, Weighted], float]] = {}
    for number in count():
        for member in peers:
            member.train(late)
            for name, (update_N, sent, step_share) in updates.items():
                member.apply(name, update_N, sent.get(member.peer), step_share)
            member.train(manifest.rounds.inner_steps - late)
        for name, loop in loops.items():
            offers = {member.peer: member.offer(name, weights[name], number) for member in peers}
            sent = {peer: delta for peer, delta in offers.items() if delta is not None}
            update_N, step_share = loop.step(sent)
            if nesterov is not None:
                momentum[name] = nesterov[1] * momentum.get(name, 0.0) + update_N
                update_N = nesterov[0] * (update_N + nesterov[1] * momentum[name])
            weights[name] = weights[name] + update_N
            updates[name] = update_N, sent, step_share
        yield weights


def model_with(manifest: Manifest, weights: Mapping[FragmentId, Tensor]) -> Any:
    return trainable_model(manifest, state_of(layout_for(manifest), weights))


def together(
    manifest: Manifest,
    domains: Sequence[str],
    num_steps: int,
    start: Mapping[str, Tensor] | None = None,
) -> Any:
    """The model of a run with a peer for each domain, after so many steps of each."""
    start = start_weights(manifest) if start is None else start
    run = rounds(manifest, [Peer(manifest, domain, start) for domain in domains], start)
    return model_with(
        manifest, next(islice(run, num_steps // manifest.rounds.inner_steps - 1, None))
    )


def mean_loss(manifest: Manifest, model: Any) -> float:
    losses = [
        evaluate(model, embedded_domain(name, manifest.data).held_out, manifest.data.seq_len)
        for name in DOMAINS
    ]
    return sum(losses) / len(losses)


def main(options: argparse.Namespace) -> dict[str, Any]:
    raw: dict[str, Any] = {
        "name": "lab",
        "placement": {"experts_per_peer": 8},
        "rounds": {"up": "1gbit"},
    }
    for setting in options.set or ():
        path, _, value = setting.partition("=")
        section, _, key = path.partition(".")
        raw.setdefault(section, {})[key] = value if value[:1].isalpha() else json.loads(value)
    manifest, steps = parse_config(Manifest, raw, "--set"), 20 if options.quick else options.steps
    start = start_weights(manifest)
    alone = []
    for name in DOMAINS:
        peer = Peer(manifest, name, start)
        peer.train(steps)
        alone.append(mean_loss(manifest, peer.model))
    whole = Peer(manifest, None, start, batch_factor=len(DOMAINS))
    whole.train(steps)
    rows = [
        {"model": "each alone", "loss": sum(alone) / len(alone)},
        {"model": "together", "loss": mean_loss(manifest, together(manifest, DOMAINS, steps))},
        {"model": "one with all texts and batches", "loss": mean_loss(manifest, whole.model)},
    ]
    return {"rows": rows, "steps": steps, "machine": machine()}


if __name__ == "__main__":

    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--steps", type=int, default=400)
        parser.add_argument("--set", action="append")

    given = arguments(str(__doc__), None, extra)
    torch.set_num_threads(1)
    show(main(given), given.json)
