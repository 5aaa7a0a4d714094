"""Runs a swarm in one process, without a network, for questions about learning.

The loss, optimizer, schedule, codecs, clipping, limits and outer steps are those of the product.
A plain loop stands in for the `Trainer`, so that the peers can take turns.

Shapes: N values of a fragment, B windows, T1 tokens of a window with its last target.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count, islice
from typing import Any

import torch
from torch import Tensor

from decentra.config import Manifest, parse_config
from decentra.config.sft import PRETRAINING_DEFAULTS
from decentra.data.domains import read_embedded_domain
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.flatten import flatten, rows_of_slot, slot_views
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.deltas.outer.clipping import ClippedDeltas, Clipper, WeightedDelta
from decentra.deltas.outer.step import make_update
from decentra.ids import Digest, FragmentId, PeerId, experts_of
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.models.building import build_empty, load_tensors, read_tensor
from decentra.models.checkpoints import tensor_shapes
from decentra.models.experts import unfreeze_experts
from decentra.models.hf.pretrained import build_meta_model
from decentra.models.optimizer import make_optimizer
from decentra.models.scratch import build_model, make_config
from decentra.models.size import measure_model_size
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.protocol.limits import limit_of, next_limit
from decentra.protocol.log import FragmentState
from decentra.protocol.messages import DeltaId
from decentra.runs.initial_checkpoint import add_layout
from decentra.runs.initial_weights import full_weights
from decentra.runs.weight_average import to_state_dict
from decentra.train.schedule import Schedule
from tests.training import ARGUMENTS, WindowSampler, backward, optimizer_step

DOMAINS = ("code", "prose", "headers", "math")

FragmentWeights = dict[FragmentId, Tensor]


def scratch_manifest(settings: Mapping[str, Any]) -> Manifest:
    """Returns a manifest with these tables, and the training settings of a run from scratch."""
    sft = {**PRETRAINING_DEFAULTS, **settings.get("sft", {})}
    return parse_config(Manifest, {**settings, "sft": sft}, "settings")


def optimizer_for(model: Any, manifest: Manifest) -> torch.optim.Optimizer:
    is_orthogonal = manifest.outer.rule == "orthogonal"
    return make_optimizer(model, ARGUMENTS | manifest.sft, is_orthogonal=is_orthogonal)


def domain_windows(manifest: Manifest, domain: str | None, peer_key: str) -> WindowSampler:
    """Returns the windows of one embedded domain, or for None those of all."""
    names = DOMAINS if domain is None else [domain]
    texts = [read_embedded_domain(name).train for name in names]
    return WindowSampler(texts, manifest.max_length, manifest.seed, peer_key)


def describe_run(manifest: Manifest) -> tuple[Manifest, Layout]:
    """Returns the manifest with what `decentra init` computes from the model, and its layout."""
    config = make_config(manifest.model.config)
    weights = full_weights(config, lambda _name: torch.empty(0))
    manifest, layout, _ = add_layout(
        manifest, weights, measure_model_size(build_meta_model(config))
    )
    return manifest, layout


def layout_for(manifest: Manifest) -> Layout:
    return describe_run(manifest)[1]


def start_weights(manifest: Manifest) -> dict[str, Tensor]:
    """Returns the initial weights of a run from scratch, by name."""
    config = make_config(manifest.model.config)
    model = build_model(config, manifest.seed)
    return {name: read_tensor(model, name) for name in tensor_shapes(build_meta_model(config))}


def trainable_model(manifest: Manifest, state: Mapping[str, Tensor]) -> Any:
    """Returns the run's model with these weights, all of them trainable."""
    model = build_empty(make_config(manifest.model.config))
    unfreeze_experts(model)
    load_tensors(model, state, state.__getitem__)
    return model


def model_with(manifest: Manifest, weights: Mapping[FragmentId, Tensor]) -> Any:
    """Returns the run's model with the weights of these fragments."""
    return trainable_model(manifest, to_state_dict(layout_for(manifest), weights))


class Peer:
    """A trainer with its own model, data and optimizer.

    Args:
        manifest: The run's settings.
        domain: The embedded domain to train on, or None for all of them.
        start: The initial weights, by name.
    """

    def __init__(self, manifest: Manifest, domain: str | None, start: Mapping[str, Tensor]) -> None:
        self.manifest = manifest
        self.peer_id = PeerId(domain or "all")
        self.source = domain_windows(manifest, domain, self.peer_id)
        self.batch_size = manifest.batch_size
        self.model = trainable_model(manifest, start).train()
        self.parameters = dict(self.model.named_parameters())
        self.optimizer = optimizer_for(self.model, manifest)
        self.schedule = Schedule(manifest.sft)
        self.num_steps = 0
        self.trackers = {
            fragment.id: DeltaTracker(fragment, manifest)
            for fragment in layout_for(manifest).fragments
        }

    def train(self, num_steps: int) -> None:
        for _ in range(num_steps):
            num_rounds = self.num_steps / self.manifest.rounds.inner_steps
            progress = self.manifest.stop.progress(num_rounds, 0)
            lr = self.manifest.inner_lr * self.schedule.factor(self.num_steps, progress)
            backward(self.model, self.source.next_batch(self.batch_size))
            optimizer_step(self.optimizer, lr)
            self.num_steps += 1

    def offer(
        self, fragment: Fragment, weights_N: Tensor, round_number: int
    ) -> WeightedDelta | None:
        """Returns the delta from the run's weights as a reducer decodes it, if there is one."""
        num_counters = len(experts_of(fragment.module)) or 1
        progress = TrainerProgress(
            self.num_steps, (self.num_steps * self.batch_size,) * num_counters
        )
        live_N = flatten(self.parameters, fragment)
        delta_id = DeltaId("lab", round_number)
        delta = self.trackers[fragment.id].encode(
            live_N, weights_N, progress, delta_id, is_last=False
        )
        if delta is None:
            return None
        return WeightedDelta(delta.decoded(fragment), delta.tokens, packet=delta.packet)

    @torch.no_grad()
    def apply(
        self, fragment: Fragment, update_N: Tensor, own: WeightedDelta | None, step_fraction: float
    ) -> None:
        """Adds an update to the live weights, less the share of the peer's own delta in it."""
        tracker = self.trackers[fragment.id]
        shift_N = update_N.clone()
        if own is not None and tracker.delta is not None:
            own.delta.add_to(shift_N, -step_fraction)
            counted = tracker.counted_tokens or (0,) * len(own.tokens)
            tracker.counted_tokens = tuple(map(sum, zip(counted, own.tokens, strict=True)))
            tracker.num_steps = tracker.delta.num_steps
            tracker.delta = None
        for slot, values in slot_views(shift_N, fragment):
            rows_of_slot(self.parameters[slot.name], slot).add_(values)


@dataclass(frozen=True)
class FragmentUpdate:
    """A decoded update, the deltas that went into it, and the share of each that it applies."""

    fragment: Fragment
    update_N: Tensor
    deltas: Mapping[PeerId, WeightedDelta]
    step_fraction: float


class OuterLoop:
    """Plays the reducer and the log of one fragment."""

    def __init__(self, manifest: Manifest, fragment: Fragment, weights_N: Tensor) -> None:
        self.fragment = fragment
        self.weights_N = weights_N
        self._manifest = manifest
        self._clipper = Clipper(fragment)
        self._state = FragmentState(fragment.id, Digest(""))
        self._residual = b""

    def step(self, deltas: Mapping[PeerId, WeightedDelta]) -> FragmentUpdate:
        """Clips the deltas, takes the outer step, and advances the weights and the limit."""
        clipped = ClippedDeltas(dict(deltas))
        if self._manifest.outer.merge != "mean":
            clipped = self._clipper.clip(deltas)
        encoded = make_update(
            self.fragment,
            self._manifest,
            clipped.deltas,
            residual=self._residual,
            step_fraction=clipped.step_fraction,
            limit=limit_of(self._manifest, self._state),
        )
        self._residual = encoded.residual
        limit = next_limit(self._manifest, self._state, encoded.magnitude)
        self._state = replace(self._state, limit=limit)

        update_N = decode_packet(encoded.packet, self.fragment).dense()
        self.weights_N = self.weights_N + update_N
        return FragmentUpdate(self.fragment, update_N, deltas, encoded.step_fraction)


def run_rounds(
    manifest: Manifest,
    peers: Sequence[Peer],
    start: Mapping[str, Tensor],
    delay_steps: int = 0,
) -> Iterator[FragmentWeights]:
    """Yields the run's weights after each round, without end.

    Args:
        manifest: The run's settings.
        peers: The trainers.
        start: The initial weights, by name.
        delay_steps: The steps that a peer makes between sending a delta and receiving the update.
    """
    loops = [
        OuterLoop(manifest, fragment, flatten(dict(start), fragment))
        for fragment in layout_for(manifest).fragments
    ]
    updates: list[FragmentUpdate] = []
    for round_number in count():
        for peer in peers:
            peer.train(delay_steps)
            for pending in updates:
                own_delta = pending.deltas.get(peer.peer_id)
                peer.apply(pending.fragment, pending.update_N, own_delta, pending.step_fraction)
            peer.train(manifest.rounds.inner_steps - delay_steps)
        updates = [loop.step(_collect_deltas(peers, loop, round_number)) for loop in loops]
        yield {loop.fragment.id: loop.weights_N for loop in loops}


def _collect_deltas(
    peers: Sequence[Peer], loop: OuterLoop, round_number: int
) -> dict[PeerId, WeightedDelta]:
    deltas = {}
    for peer in peers:
        delta = peer.offer(loop.fragment, loop.weights_N, round_number)
        if delta is not None:
            deltas[peer.peer_id] = delta
    return deltas


def model_after(
    num_rounds: int, manifest: Manifest, peers: Sequence[Peer], start: Mapping[str, Tensor]
) -> Any:
    """Trains for a number of rounds, and returns the run's model."""
    weights = next(islice(run_rounds(manifest, peers, start), num_rounds - 1, None))
    return model_with(manifest, weights)
