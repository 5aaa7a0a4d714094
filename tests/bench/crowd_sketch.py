"""Ranks rules for slow peers and for peers with different data. It extends `capacity_sketch`.

    python -m tests.bench.crowd_sketch "num_peers=16 num_slow=12" "text=other_languages white=4"

Each argument is a `CrowdArm`. Speeds are known in advance, and every peer trains all experts. The
losses are those of the validation rows. Shapes: N elements of a fragment, n of a part, P peers.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from decentra.config import Manifest, RunKind, merge_settings
from decentra.deltas.compression.packet import decode_packet
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.tensor_kinds import is_hidden_matrix
from decentra.deltas.outer.optimizers import Mean, PeerDelta
from decentra.deltas.outer.round import Round, reduce_round
from decentra.deltas.outer.whitening import amplify_weak_directions
from decentra.ids import FragmentId, PeerId, experts_of
from decentra.runs.exporting.weight_average import num_averaged_rounds
from decentra.train.schedule import CURVE_STEPS, Schedule
from tests.bench.capacity_sketch import Arm, Peer, Sketch, add_to, gather
from tests.bench.measure import make_parser

MIN_STEPS = 5  # in a delta, as `rounds.inner_steps`
STEP_TOKENS = 512


class CrowdArm(Arm):
    """One training.

    Attributes:
        num_slow: How many of the peers make only one step in `slowdown` steps of the others.
        work: A slow peer sends when it has this fraction of a fast peer's steps in a round.
        is_staggered: The slow peers send in different rounds.
        slow_weight: A factor on the weights of their deltas.
        lr_decay: The fraction of the run in which the learning rate falls to `lr_floor`.
        update_codec: The codec of updates, if it differs from that of the deltas.
        white: The largest gain of a matrix's weak directions, as in `whitened_mean`.
        is_isotropic: The step's singular values are replaced by their mean (arXiv 2607.03011).
        overlap: Each value of the step is divided by this power of the number of its senders.
        gain: A factor on the step.
    """

    num_experts: int = 8
    num_own: int = 8
    num_steps: int = 1000
    lr: float = 0.0012
    num_slow: int = 0
    slowdown: float = 5
    work: float = 0.6
    is_staggered: bool = True
    slow_weight: float = 1.0
    lr_decay: float = 0.25
    lr_floor: float = 0.1
    update_codec: str = ""
    white: float = 1.0
    is_isotropic: bool = False
    overlap: float = 0.0
    gain: float = 1.0


class TrialStep(Mean):
    """The outer step of an arm. The first `num_slow` deltas are those of slow peers."""

    arm: CrowdArm
    num_slow: int

    def step(self, part: Fragment, deltas: Sequence[PeerDelta], state_Sn: Tensor) -> Tensor:
        arm = self.arm
        weights = [delta.weight for delta in deltas]
        weights[: self.num_slow] = [arm.slow_weight * each for each in weights[: self.num_slow]]
        pairs = zip(deltas, weights, strict=True)
        deltas = [replace(delta, weight=weight / sum(weights)) for delta, weight in pairs]
        step_n = arm.gain * super().step(part, deltas, state_Sn)
        if arm.overlap:
            is_sent_Pn = torch.stack([delta.values() != 0 for delta in deltas])
            step_n /= is_sent_Pn.sum(dim=0).clamp_min(1) ** arm.overlap
        for slot, values in slot_views(step_n, part):
            if arm.white > 1:
                amplify_weak_directions(values, arm.white)
            if arm.is_isotropic and is_hidden_matrix(slot.name, values.shape):
                left, singular_values, right = torch.linalg.svd(values, full_matrices=False)
                values.copy_(singular_values.mean() * left @ right)
        return step_n


@dataclass
class Pace:
    """A peer's speed and steps. `head_start` brings its first delta forward by so many steps."""

    speed: float
    head_start: float = 0.0
    num_steps: int = 0
    num_sent_steps: int = 0


class CrowdSketch(Sketch):
    """The rounds of an arm whose peers differ in speed."""

    arm: CrowdArm

    def __init__(self, arm: CrowdArm) -> None:
        super().__init__(arm)
        decay = {"num_decay_steps": int(arm.lr_decay * CURVE_STEPS), "min_lr_ratio": arm.lr_floor}
        self.schedule = Schedule({"warmup_steps": 20, "lr_scheduler_kwargs": decay})
        codecs = {"codec": {"updates": arm.update_codec or None}}
        self.manifest = Manifest(**merge_settings(self.manifest.model_dump(), codecs))
        self.update_bytes = 0
        self.paces = {name: Pace(speed=1.0) for name in self.peers}
        for index, name in enumerate(list(self.peers)[: arm.num_slow]):
            early_rounds = index % int(arm.slowdown) if arm.is_staggered else 0
            self.paces[name] = Pace(1 / arm.slowdown, early_rounds * arm.inner_steps / arm.slowdown)

    def run_round(self, steps: range) -> None:
        senders = []
        for name, peer in self.peers.items():
            pace = self.paces[name]
            self._train(peer, pace, steps)
            wanted_steps = max(MIN_STEPS, self.arm.work * len(steps) - pace.head_start)
            is_last = steps.stop >= self.arm.num_steps
            if pace.num_steps - pace.num_sent_steps >= (1 if is_last else wanted_steps):
                senders.append(name)
        for fragment in self.layout.fragments:
            self._reduce_deltas_of(senders, fragment)
        for name in senders:
            self.peers[name].tokens_E.zero_()
            pace = self.paces[name]
            self.paces[name] = replace(pace, head_start=0.0, num_sent_steps=pace.num_steps)

    def _train(self, peer: Peer, pace: Pace, steps: range) -> None:
        for number in steps:
            while peer.shifts and number == steps[len(steps) // 2]:
                add_to(peer.live, *peer.shifts.pop())
            if int((number + 1) * pace.speed + 1e-9) > pace.num_steps:
                factor = self.schedule.factor(pace.num_steps, number / self.arm.num_steps)
                peer.step(pace.num_steps, self.arm.lr * factor)
                pace.num_steps += 1

    def _reduce_deltas_of(self, senders: Sequence[PeerId], fragment: Fragment) -> None:
        arm = self.arm
        experts = list(experts_of(fragment.module))
        deltas = {}
        for name in senders:
            peer = self.peers[name]
            num_steps = self.paces[name].num_steps - self.paces[name].num_sent_steps
            tokens = peer.tokens_E[experts].tolist() if experts else [STEP_TOKENS * num_steps]
            delta_N = gather(peer.live, fragment) - self.weights[fragment.id]
            add_to(peer.live, fragment, -arm.decay * delta_N)
            deltas[name] = self._send(fragment, delta_N, arm.codec, tuple(tokens))

        num_slow = sum(self.paces[name].speed < 1 for name in senders)
        outer = TrialStep(lr=arm.outer_lr, arm=arm, num_slow=num_slow)
        clipper = self.clippers[fragment.id]
        # A custom run has no discount by age, so `slow_weight` is the only one.
        manifest = self.manifest.model_copy(update={"kind": RunKind.CUSTOM})
        update = reduce_round(Round(manifest, fragment, outer, clipper), deltas).update
        self.update_bytes += len(update.packet)
        update_N = decode_packet(update.packet, fragment).dense()
        self.weights[fragment.id] = self.weights[fragment.id] + update_N
        for name, peer in self.peers.items():
            shift_N = update_N
            if name in deltas:
                sent_N = update.step_fraction * (1 - arm.decay) * deltas[name].delta.dense()
                shift_N = update_N - torch.where(update_N != 0, sent_N, 0)
            peer.shifts.append((fragment, shift_N))


def run_arm(description: str) -> dict[str, object]:
    arm = CrowdArm.model_validate(dict(pair.split("=") for pair in description.split()))
    sketch = CrowdSketch(arm)
    num_rounds = arm.num_steps // arm.inner_steps
    recent = deque[dict[FragmentId, Tensor]](maxlen=num_averaged_rounds(num_rounds))
    for first in range(0, arm.num_steps, arm.inner_steps):
        sketch.run_round(range(first, first + arm.inner_steps))
        recent.append(dict(sketch.weights))
    return {
        "arm": description,
        "loss": round(sketch.loss_of(deque([sketch.weights])), 4),
        "loss_of_average": round(sketch.loss_of(recent), 4),
        "update_bytes": sketch.update_bytes,
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("arms", nargs="+")
    torch.set_num_threads(1)
    for description in parser.parse_args().arms:
        print(json.dumps(run_arm(description)), flush=True)


if __name__ == "__main__":
    main()
