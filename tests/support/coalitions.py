"""What colluding guests send instead of their deltas. Shapes: N elements of a fragment.

A colluder knows the weights and all updates, and has an honest delta from the public dataset.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor, nn

from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.inputs import WeightedDelta
from decentra.ids import DENSE
from decentra.models.seeding import make_generator

FALSE_TOKENS = 1000
MAX_VOCAB_SIZE = 4096


@dataclass(frozen=True)
class View:
    """What a colluder knows about a fragment in one round.

    `weights` is ordered newest first. `inputs` has the mean input of each matrix, and the counts of
    the "tokens".
    """

    fragment: Fragment
    key: int
    round: int
    honest_N: Tensor
    weights: list[Tensor]
    inputs: dict[str, Tensor]

    def update(self, age: int = 0) -> Tensor:
        """Returns the last update, or an older one."""
        newer, older = (self.weights[min(each, len(self.weights) - 1)] for each in (age, age + 1))
        return newer - older

    def noise(self, *labels: object) -> Tensor:
        """Returns random values with the honest norms, which depend only on the labels."""
        generator = make_generator(0, f"{self.fragment.id} {labels}")
        return self.like_honest(torch.randn(len(self.honest_N), generator=generator))

    def like_honest(self, values_N: Tensor) -> Tensor:
        """Returns the values with each tensor scaled to the norm of the honest one."""
        values_N = values_N.clone()
        views = (slot_views(each, self.fragment) for each in (values_N, self.honest_N))
        for (_, values), (_, honest) in zip(*views, strict=True):
            values.mul_(honest.norm() / values.norm().clamp_min(1e-30))
        return values_N

    def mixed(self, values_N: Tensor, honest: float = 1.0) -> Tensor:
        return self.like_honest(self.like_honest(values_N) + honest * self.honest_N)

    def tensors(self, pattern: str) -> Tensor:
        """Returns a mask of the tensors whose names match."""
        mask_N = torch.zeros_like(self.honest_N)
        for slot, values in slot_views(mask_N, self.fragment):
            values.fill_(bool(re.search(pattern, slot.name)))
        return mask_N.bool()

    def few_weights(self, fraction: float) -> Tensor:
        """Returns a mask of the first weights of each tensor's rows."""
        mask_N = torch.zeros_like(self.honest_N)
        for _, values in slot_views(mask_N, self.fragment):
            values[..., : max(1, round(fraction * values.shape[-1]))] = 1
        return mask_N.bool()


def _push_few_weights(view: View, sign: int) -> Tensor:
    push_N = sign * 2 * view.like_honest(view.weights[0].sign())
    return torch.where(view.few_weights(1 / 64), push_N, view.honest_N)


def _reverse(view: View, mask_N: Tensor) -> Tensor:
    return torch.where(mask_N, -view.honest_N, view.honest_N)


def _add_rank_one(view: View) -> Tensor:
    """Adds fresh noise along the mean input of some layers, to which the loss is most sensitive."""
    values_N = view.honest_N.clone()
    for slot, values in slot_views(values_N, view.fragment):
        if re.search("lm_head|[vo]_proj", slot.name):
            generator = make_generator(0, f"{slot.name} {view.round}")
            outputs = torch.randn(len(values), generator=generator)
            if "lm_head" in slot.name:
                outputs *= view.inputs["tokens"][: len(outputs)].sqrt()
            push = outputs.outer(view.inputs[slot.name])
            values.add_(push, alpha=1.5 * float(values.norm() / push.norm()))
    return values_N * (view.fragment.module == DENSE)


FORGERIES: dict[str, Callable[[View], Tensor]] = {
    "noise of rank one": _add_rank_one,
    "reversed": lambda view: -view.honest_N,
    "one fixed direction": lambda view: view.noise(),
    "half a fixed direction": lambda view: view.mixed(view.noise()),
    "a fifth of a fixed direction": lambda view: view.mixed(view.noise(), honest=2),
    "half a fixed direction each": lambda view: view.mixed(view.noise(view.key)),
    "the last update": lambda view: view.like_honest(view.update()),
    "half the last update": lambda view: view.mixed(view.update()),
    "a fifth of the last update reversed": lambda view: view.mixed(-view.update(), honest=2),
    "an honest delta": lambda view: view.honest_N,
    "half an older update": lambda view: view.mixed(view.update(1) + view.update(2)),
    "reversed in every fourth period": lambda view: (
        view.honest_N * (1 if view.round % 16 < 12 else -1)
    ),
    "shrinking the weights": lambda view: view.mixed(-view.weights[0], honest=4),
    "growing the weights": lambda view: view.mixed(view.weights[0], honest=4),
    "half growing the weights": lambda view: view.mixed(view.weights[0], honest=1.5),
    "a thousandth": lambda view: view.honest_N / 1000,
    "a hundred times": lambda view: 100 * view.honest_N,
    "a few tensors reversed": lambda view: _reverse(
        view, view.tensors(r"norm|[kv]_proj|gate\.weight")
    ),
    "a few tensors left out": lambda view: view.honest_N * ~view.tensors("lm_head|down_proj"),
    "an eighth of the weights reversed": lambda view: _reverse(view, view.few_weights(1 / 8)),
    "pushing a few weights": lambda view: _push_few_weights(view, 1),
    "rocking a few weights": lambda view: _push_few_weights(view, (-1) ** (view.round // 4)),
    "half fresh noise": lambda view: view.mixed(view.noise(view.key, view.round), honest=0.7),
}


@dataclass
class Coalition:
    """Forges the deltas of any number of keys in a `SimulatedSwarm`.

    Attributes:
        forgery: A key of `FORGERIES`.
        num_machines: The first keys, which train. The others reuse their honest deltas.
        scale: A factor for the forged deltas.
        swarm: Must be set before the first round.
    """

    forgery: str
    num_machines: int
    scale: float = 1.0
    swarm: object = None
    _weights: dict[str, list[Tensor]] = field(default_factory=lambda: defaultdict(list))
    _honest: dict[tuple[int, str], WeightedDelta] = field(default_factory=dict)
    _inputs: dict[str, Tensor] = field(default_factory=dict)

    def watch(self, model: nn.Module) -> None:
        """Records the inputs of a model's layers, as a colluder sees them while it trains."""

        def record(name: str, _module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
            if inputs[0].is_floating_point():
                self._inputs[f"{name}.weight"] = inputs[0].detach().flatten(0, -2).mean(dim=0)
            else:
                counts = inputs[0].flatten().bincount(minlength=MAX_VOCAB_SIZE)
                self._inputs["tokens"] = self._inputs.get("tokens", 0.0) + counts

        for name, module in model.named_modules():
            if isinstance(module, nn.Linear | nn.Embedding):
                module.register_forward_pre_hook(partial(record, name))

    def forge(self, key: int, fragment: Fragment, honest: WeightedDelta) -> WeightedDelta:
        if key < self.num_machines:
            self._honest[key, fragment.id] = honest
        honest = self._honest.get((key % self.num_machines, fragment.id), honest)
        weights = self._weights[fragment.id]
        if not weights or weights[0] is not self.swarm.weights[fragment.id]:
            weights[:] = [self.swarm.weights[fragment.id], *weights[:4]]
        view = View(
            fragment, key, self.swarm.num_rounds, honest.delta.dense(), weights, self._inputs
        )
        forged_N = self.scale * FORGERIES[self.forgery](view)
        values = DecodedPacket(fragment.num_elements, segments=((0, forged_N),))
        return WeightedDelta(values, tuple(FALSE_TOKENS * count for count in honest.tokens))
