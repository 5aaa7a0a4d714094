"""Sorts out candidates for `capacity`: what should a peer do with the experts that it does not own?

    python -m tests.bench.capacity_sketch "num_own=4" "num_own=4 others=gradients gain=1"

Each argument is an `Arm`. Codecs, clipping, the outer step and late updates are the product's, and
a peer has only what a real one could hold. The loss is that of the validation rows.

Shapes: E experts, O outputs and I inputs of a matrix, R rank, N elements of a fragment.
"""

from __future__ import annotations

import json
import re
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Literal

import torch
from pydantic import BaseModel, ConfigDict
from torch import Tensor

from decentra.config import Manifest, merge_settings
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.deltas.fragments.tensor_kinds import is_hidden_matrix
from decentra.deltas.outer.clipping import Clipper, WeightedDelta
from decentra.deltas.outer.optimizers import Mean
from decentra.deltas.outer.round import Round, reduce_round
from decentra.ids import FragmentId, PeerId, experts_of
from decentra.models import optimizer
from decentra.models.moe.frozen import PackedStack, pack_rows
from decentra.runs.exporting.weight_average import num_averaged_rounds
from decentra.simulation.arms import read_initial_weights
from decentra.simulation.swarm import Weights
from decentra.train.schedule import Schedule
from tests.bench import capacity_sketch_model as model
from tests.bench import pretraining_trial
from tests.bench.measure import make_parser

WINDOW_TOKENS = 128
BATCH_WINDOWS = 4
BETAS = (0.9, 0.95)
WEIGHT_DECAY = 0.1
EXPERT_NUMBER = re.compile(r"(?<=experts\.)(\d+)\.")
ANGLES = model.rotary_angles(WINDOW_TOKENS)


class Arm(BaseModel):
    """One training.

    Attributes:
        others: What a peer sends for the experts that it does not own. `random` and `inputs` are
            adapters, by where their A comes from. `gradients` is the sum of the round's gradients.
            `steps` are those of RMSprop with a moment for each row. Both sums have eight bits.
        gain: A factor on the length of that.
        owner_weight: A factor on the owner's weight in the outer step.
        expert_lr: A factor on the learning rate of own experts.
        expert_decay: `codec.error_decay` for experts.
        is_orthogonal: The sum of the gradients is orthogonalised.
        kept_rest: The part of that sum which stays for the next round, where the codec left it out.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    width: int = 64
    num_peers: int = 8
    num_experts: int = 32
    num_own: int = 32
    num_steps: int = 1500
    inner_steps: int = 25
    seed: int = 7
    lr: float = 0.002
    bits: int = 4
    expert_lr: float = 1.0
    expert_decay: float = 0.2
    codec: str = "topk128"
    updates: str = ""
    clipping: bool = True
    others: Literal["nothing", "random", "inputs", "gradients", "steps"] = "nothing"
    rank: int = 4
    gain: float = 2.0
    owner_weight: float = 1.0
    is_orthogonal: bool = True
    kept_rest: float = 0.0


@cache
def create_run(width: int, num_experts: int, num_own: int) -> tuple[Manifest, Layout, Weights]:
    shape = {
        "hidden_size": width,
        "num_hidden_layers": model.NUM_LAYERS,
        "num_attention_heads": width // 32,
        "num_key_value_heads": width // 64,
        "moe_intermediate_size": 3 * width // 4,
        "num_experts": num_experts,
    }
    init = " ".join(f"--set model.config.{key}={value}" for key, value in shape.items())
    trial = pretraining_trial.Trial(25, f"{init} --num-experts {num_own}")
    with TemporaryDirectory(prefix="decentra-") as folder:
        run = pretraining_trial.create_run(trial, Path(folder) / "run")
        manifest = run.manifest()
        return manifest, run.layout(manifest), read_initial_weights(run, manifest)


def locate(name: str) -> tuple[str, int | None]:
    """Returns the name of a tensor's stack, and the number of its expert if it has one."""
    match = EXPERT_NUMBER.search(name)
    return EXPERT_NUMBER.sub("", name), int(match[1]) if match else None


def stack(layout: Layout, weights: Weights) -> dict[str, Tensor]:
    """Returns copies of the weights, with the matrices of a layer's experts in one tensor."""
    tensors = {}
    experts = defaultdict[str, dict[int, Tensor]](dict)
    for fragment in layout.fragments:
        for slot, values in slot_views(weights[fragment.id], fragment):
            name, number = locate(slot.name)
            if number is None:
                tensors[name] = values.clone()
            else:
                experts[name][number] = values
    for name, by_number in experts.items():
        tensors[name] = torch.stack([by_number[number] for number in sorted(by_number)])
    return tensors


def views_of(tensors: model.Tensors, fragment: Fragment) -> Iterator[Tensor]:
    for slot in fragment.slots:
        name, number = locate(slot.name)
        yield tensors[name].detach() if number is None else tensors[name].detach()[number]


def gather(tensors: model.Tensors, fragment: Fragment) -> Tensor:
    return torch.cat([view.flatten() for view in views_of(tensors, fragment)])


def add_to(tensors: model.Tensors, fragment: Fragment, values_N: Tensor) -> None:
    pairs = zip(views_of(tensors, fragment), slot_views(values_N, fragment), strict=True)
    for view, (_, values) in pairs:
        view.add_(values)


def rounded(exact_EOI: Tensor, bits: int) -> Tensor:
    values, scales = pack_rows(exact_EOI.flatten(0, 1), bits)
    packed = PackedStack(values[None], scales[None], bits, exact_EOI.shape[-1])
    return packed.unpack(0, torch.float32).reshape(exact_EOI.shape)


def windows_of(text: str) -> Tensor:
    tokens = torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
    num_windows = len(tokens) // WINDOW_TOKENS
    return tokens[: num_windows * WINDOW_TOKENS].view(num_windows, WINDOW_TOKENS)


class Peer:
    """A trainer. `live` has the weights that it computes with, also those of others' experts."""

    def __init__(self, arm: Arm, index: int, initial: model.Tensors) -> None:
        self.arm = arm
        first = index * arm.num_own % arm.num_experts
        self.own = slice(first, first + arm.num_own)
        self.is_other_E11 = torch.ones(arm.num_experts, 1, 1, dtype=torch.bool)
        self.is_other_E11[self.own] = False
        self.live = {name: values.clone().requires_grad_() for name, values in initial.items()}
        self.trained = {name: self._own_part(values.detach()) for name, values in self.live.items()}
        self.stacks = [name for name, values in initial.items() if values.ndim == 3]
        self.sums = {name: torch.zeros_like(initial[name]) for name in self.stacks}
        self.frozen: dict[str, Tensor] = {}
        self.adapters: dict[str, tuple[Tensor, Tensor, torch.optim.Adam]] = {}
        self.squares = {name: torch.zeros_like(initial[name][..., :1]) for name in self.stacks}
        self.tokens_E = torch.zeros(arm.num_experts, dtype=torch.int64)
        self.shifts: list[tuple[model.Tensors, Fragment, Tensor]] = []
        groups = []
        for ndim in (1, 2, 3):
            tensors = [values for values in self.trained.values() if values.ndim == ndim]
            groups.append({"params": tensors, "weight_decay": WEIGHT_DECAY * (ndim > 1)})
        self.optimizer = torch.optim.AdamW(groups, betas=BETAS, fused=True)

        documents = pretraining_trial.read_documents()[pretraining_trial.NUM_HELD_OUT_DOCUMENTS :]
        num_windows = round(1.1 * arm.num_steps * BATCH_WINDOWS)
        windows = windows_of("\0".join(documents[index :: arm.num_peers]))[:num_windows]
        self.batches = windows[torch.randperm(len(windows))].long().split(BATCH_WINDOWS)

    def _own_part(self, values: Tensor) -> Tensor:
        return values[self.own] if values.ndim == 3 else values

    def owns(self, fragment: Fragment) -> bool:
        return not any(self.is_other_E11[number] for number in experts_of(fragment.module))

    def load_frozen(self, frozen: model.Tensors) -> None:
        """Takes the frozen copies of the others' experts, and adds its adapters to them."""
        self.frozen = dict(frozen)
        for name, values_EOI in frozen.items():
            if name in self.adapters:
                a_ERI, b_EOR, _ = self.adapters[name]
                values_EOI = torch.baddbmm(values_EOI, b_EOR, a_ERI)
            if self.arm.others == "steps":
                values_EOI = values_EOI + self.sums[name]
            live_EOI = self.live[name].detach()
            live_EOI[: self.own.start] = values_EOI[: self.own.start]
            live_EOI[self.own.stop :] = values_EOI[self.own.stop :]

    def step(self, number: int, lr: float) -> None:
        total, _, counts_E = model.losses(self.live, self.batches[number], ANGLES)
        all_gradients = torch.autograd.grad(total, list(self.live.values()))
        gradients = dict(zip(self.live, all_gradients, strict=True))
        self.tokens_E += counts_E // model.NUM_LAYERS
        for name, values in self.trained.items():
            values.grad = self._own_part(gradients[name])
        torch.nn.utils.clip_grad_norm_(self.trained.values(), 1.0, foreach=True)
        for group, factor in zip(
            self.optimizer.param_groups, (1, 1, self.arm.expert_lr), strict=True
        ):
            group["lr"] = factor * lr
        self.optimizer.step()
        self._orthogonalize(number + 1, lr)
        if self.arm.others == "gradients":
            for name in self.stacks:
                model.add_in_int8(self.sums[name], gradients[name], torch.tensor(-1.0))
        elif self.arm.others == "steps":
            for name in self.stacks:
                self._step_without_moments(name, gradients[name], number + 1, lr)
            self.load_frozen(self.frozen)
        elif self.arm.others != "nothing":
            for name in self.stacks:
                self._step_adapter(name, gradients[name], lr)
            self.load_frozen(self.frozen)

    def _orthogonalize(self, num_steps: int, lr: float) -> None:
        turn = num_steps % optimizer.PERIOD_STEPS
        correction = (1 - BETAS[1] ** num_steps) ** 0.5 / (1 - BETAS[0] ** num_steps)
        matrices = [
            item for item in self.trained.items() if is_hidden_matrix(item[0], item[1].shape[-2:])
        ]
        for name, values in matrices[turn :: optimizer.PERIOD_STEPS]:
            state = self.optimizer.state[values]
            step = correction * state["exp_avg"] / (state["exp_avg_sq"].sqrt() + 1e-8)
            change = optimizer.STEP_LENGTH_FACTOR * model.orthogonal(step) - step
            factor = self.arm.expert_lr if name in self.stacks else 1.0
            values.sub_(change, alpha=factor * lr * optimizer.PERIOD_STEPS)

    def _step_without_moments(
        self, name: str, gradient_EOI: Tensor, num_steps: int, lr: float
    ) -> None:
        squares_EO1 = self.squares[name]
        squares_EO1.lerp_(gradient_EOI.square().mean(-1, keepdim=True), 1 - BETAS[1])
        rms_EO1 = (squares_EO1 / (1 - BETAS[1] ** num_steps)).sqrt() + 1e-8
        model.add_in_int8(self.sums[name], gradient_EOI, -self.arm.gain * lr / rms_EO1)

    def _step_adapter(self, name: str, gradient_EOI: Tensor, lr: float) -> None:
        """A real peer gets these products of the gradient without ever having all of it."""
        num_experts, num_outputs, num_inputs = gradient_EOI.shape
        if name not in self.adapters:
            directions_ERI = torch.randn(num_experts, self.arm.rank, num_inputs)
            if self.arm.others == "inputs":  # random combinations of the first batch's inputs
                mixing_ERO = torch.randn(num_experts, self.arm.rank, num_outputs)
                directions_ERI = 1e-12 * directions_ERI + mixing_ERO @ gradient_EOI
            a_ERI = torch.linalg.qr(directions_ERI.mT).Q.mT
            b_EOR = torch.zeros(num_experts, num_outputs, self.arm.rank)
            self.adapters[name] = a_ERI, b_EOR, torch.optim.Adam([b_EOR], betas=BETAS, fused=True)
        a_ERI, b_EOR, adam = self.adapters[name]
        b_EOR.grad = gradient_EOI @ a_ERI.mT
        adam.param_groups[0]["lr"] = self.arm.gain * lr
        adam.step()

    def take_changes(self, lr: float) -> dict[str, Tensor]:
        """Returns the round's changes of the others' experts, and begins anew."""
        changes = {name: b_EOR @ a_ERI for name, (a_ERI, b_EOR, _) in self.adapters.items()}
        self.adapters = {}
        if self.arm.others == "steps":
            return self.sums
        if self.arm.others == "gradients":
            rms = self.arm.gain * lr * self.arm.inner_steps**0.5
            for name, sum_EOI in self.sums.items():
                step_EOI = _with_unit_rms(_with_unit_rms(sum_EOI, -2), -1)
                if self.arm.is_orthogonal:
                    step_EOI = _with_unit_rms(model.orthogonal(step_EOI), (-2, -1))
                changes[name] = rms * step_EOI
                sum_EOI.mul_(self.arm.kept_rest)
        return changes


def _with_unit_rms(values: Tensor, dims: int | tuple[int, int]) -> Tensor:
    return values / values.square().mean(dims, keepdim=True).sqrt().clamp_min(1e-15)


class Sketch:
    """The rounds of an arm, as in `decentra.simulation.swarm`."""

    def __init__(self, arm: Arm) -> None:
        self.arm = arm
        manifest, self.layout, weights = create_run(arm.width, arm.num_experts, arm.num_own)
        overrides = {
            "codec": {"experts": arm.codec, "updates": arm.updates or None},
            "outer": {"clipping": arm.clipping},
        }
        self.manifest = Manifest(**merge_settings(manifest.model_dump(), overrides))
        self.weights = dict(weights)
        torch.manual_seed(arm.seed)
        initial = stack(self.layout, weights)
        self.peers = {PeerId(f"peer-{i}"): Peer(arm, i, initial) for i in range(arm.num_peers)}
        self.clippers = {fragment.id: Clipper(fragment) for fragment in self.layout.fragments}
        self.frozen = self._frozen_copies()
        self.schedule = Schedule({"warmup_steps": 20})
        self.num_bytes = 0

    def _frozen_copies(self) -> dict[str, Tensor]:
        if self.arm.num_own == self.arm.num_experts:
            return {}
        stacks = stack(self.layout, self.weights).items()
        return {name: rounded(values, self.arm.bits) for name, values in stacks if values.ndim == 3}

    def run_round(self, steps: range) -> None:
        previous, self.frozen = self.frozen, self._frozen_copies()
        changes = {}
        for name, peer in self.peers.items():
            peer.load_frozen(previous)
            for number in steps:
                if number == steps[len(steps) // 2]:
                    while peer.shifts:
                        add_to(*peer.shifts.pop())
                    peer.load_frozen(self.frozen)
                lr = self.arm.lr * self.schedule.factor(number, number / self.arm.num_steps)
                peer.step(number, lr)
            changes[name] = peer.take_changes(lr)
        for fragment in self.layout.fragments:
            self._reduce(fragment, changes)
        for peer in self.peers.values():
            peer.tokens_E.zero_()

    def _reduce(self, fragment: Fragment, changes: Mapping[PeerId, model.Tensors]) -> None:
        numbers = list(experts_of(fragment.module))
        decay = self.arm.expert_decay if numbers else self.manifest.codec.error_decay
        codec = self.manifest.codec_of(fragment.module)
        deltas = {}
        for name, peer in self.peers.items():
            tokens = tuple(peer.tokens_E[numbers].tolist()) if numbers else (1,)
            if peer.owns(fragment):
                delta_N = gather(peer.live, fragment) - self.weights[fragment.id]
                add_to(peer.live, fragment, -decay * delta_N)
                tokens = tuple(round(self.arm.owner_weight * count) for count in tokens)
                deltas[name] = self._send(fragment, delta_N, codec, tokens)
            elif changes[name]:
                deltas[name] = self._send_change(peer, fragment, changes[name], tokens)
        outer = Mean(lr=self.manifest.outer.lr or 1.0)
        current = Round(self.manifest, fragment, outer, self.clippers[fragment.id])
        update = reduce_round(current, deltas).update
        self.num_bytes += len(update.packet) * len(self.peers)
        update_N = decode_packet(update.packet, fragment).dense()
        self.weights[fragment.id] = self.weights[fragment.id] + update_N
        for name, peer in self.peers.items():
            if name not in deltas:
                continue
            sent_N = update.step_fraction * (1 - decay) * deltas[name].delta.dense()
            merged_N = torch.where(update_N != 0, sent_N, 0)
            if peer.owns(fragment):
                peer.shifts.append((peer.live, fragment, update_N - merged_N))
            elif self.arm.others == "steps":
                peer.shifts.append((peer.sums, fragment, -merged_N))

    def _send(
        self, fragment: Fragment, delta_N: Tensor, codec: str, tokens: tuple[int, ...]
    ) -> WeightedDelta:
        packet = encode_packet(fragment, delta_N, codec)
        self.num_bytes += len(packet)
        return WeightedDelta(decode_packet(packet, fragment), tokens, packet=packet)

    def _send_change(
        self, peer: Peer, fragment: Fragment, changes: model.Tensors, tokens: tuple[int, ...]
    ) -> WeightedDelta:
        change_N = gather(changes, fragment)
        if self.arm.others == "steps":
            add_to(peer.sums, fragment, -self.arm.expert_decay * change_N)
            return self._send(fragment, change_N, self.arm.codec, tokens)
        if self.arm.others == "gradients":
            delta = self._send(fragment, change_N, self.arm.codec, tokens)
            if self.arm.kept_rest:
                sent_N = gather(peer.sums, fragment) * (delta.delta.dense() != 0)
                add_to(peer.sums, fragment, -sent_N)
            return delta
        # The factors count with four bits, and are not rounded. A random A follows from a seed.
        for slot in fragment.slots:
            num_outputs, num_inputs = slot.shape
            num_rows = num_outputs + num_inputs * (self.arm.others == "inputs")
            self.num_bytes += num_rows * self.arm.rank // 2
        exact = decode_packet(encode_packet(fragment, change_N, "fp32"), fragment)
        return WeightedDelta(replace(exact, codec=self.arm.codec), tokens)

    def loss_of(self, recent: deque[dict[FragmentId, Tensor]]) -> float:
        """Returns the validation loss of the mean of some weights."""
        mean = {key: torch.stack([each[key] for each in recent]).mean(0) for key in self.weights}
        tensors = {name: each.requires_grad_() for name, each in stack(self.layout, mean).items()}
        documents = pretraining_trial.read_documents()[: pretraining_trial.NUM_HELD_OUT_DOCUMENTS]
        windows = torch.cat([windows_of(text[len(text) * 3 // 4 :])[:2] for text in documents])
        batches = windows.long().split(BATCH_WINDOWS)
        return fmean(float(model.losses(tensors, batch, ANGLES)[1]) for batch in batches)


def run_arm(description: str) -> dict[str, object]:
    arm = Arm.model_validate(dict(pair.split("=") for pair in description.split()))
    began_s = time.process_time()
    sketch = Sketch(arm)
    num_rounds = arm.num_steps // arm.inner_steps
    recent = deque[dict[FragmentId, Tensor]](maxlen=num_averaged_rounds(num_rounds))
    for first in range(0, arm.num_steps, arm.inner_steps):
        sketch.run_round(range(first, first + arm.inner_steps))
        recent.append(dict(sketch.weights))
    return {
        "arm": description,
        "loss": round(sketch.loss_of(recent), 4),
        "num_bytes": sketch.num_bytes,
        "cpu_s": round(time.process_time() - began_s),
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("arms", nargs="+")
    torch.set_num_threads(1)
    for description in parser.parse_args().arms:
        print(json.dumps(run_arm(description)), flush=True)


if __name__ == "__main__":
    main()
