"""Trains a small Qwen3-MoE with the loss and the inner optimizer of a peer, in compiled PyTorch.

On a model this small, a peer's own step is mostly overhead. This one has the same arithmetic, with
fixed shapes and the tensors of one kind stacked. `test_links.py` compares the two. It supports
neither frozen experts nor padding.

Shapes: N all parameters, S steps, B rows, T tokens per row, M tokens per step, L layers, E experts,
K experts per token, D hidden size, G tiles, R rows per tile.
"""

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.config.sections import InnerSpec
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.deltas.fragments.tensor_kinds import is_hidden_matrix
from decentra.ids import DENSE, FragmentId
from decentra.models import muon
from decentra.models.moe.experts import expert_layers
from decentra.models.moe.routers import balancing_weight
from decentra.models.optimizer import GATE_AND_UP, MuonWithAdamW
from decentra.models.scratch import Z_LOSS_WEIGHT
from decentra.simulation.swarm import SimulatedModel, Weights
from decentra.train.schedule import Schedule

TILE_ROWS = 64  # Each expert's tokens are padded to a multiple of this.
ATTENTION = ("q_proj", "k_proj", "v_proj")

Stacks = dict[str, Tensor]  # By the name of a module: its weights, [L, E, ...], [L, ...] or [...].


class SmallMoe(SimulatedModel):
    """A model whose weights are trained in one flat vector. Its module is only for evaluation.

    Args:
        module: The transformers model.
        layout: The run's fragments.
        dtype: The type of the matmuls' operands. The weights stay in fp32, as on a GPU.

    Attributes:
        whole: All parameters as one fragment, which describes `weights_N`.
        stacks: The views of `weights_N` that are trained.
    """

    def __init__(self, module: Any, layout: Layout, dtype: torch.dtype) -> None:
        super().__init__(module, layout)
        self._config = module.config
        self._dtype = dtype
        self._balancing_weight = balancing_weight(module.config)
        slots = [slot for fragment in layout.fragments for slot in fragment.slots]
        slots.sort(key=lambda slot: (_kind_of(slot.name), _indices_of(slot.name)))
        *offsets, size = accumulate((slot.size for slot in slots), initial=0)
        slots = [replace(slot, offset=at) for slot, at in zip(slots, offsets, strict=True)]
        self.whole = Fragment(FragmentId("dense/0"), DENSE, tuple(slots), size)
        self.weights_N = torch.zeros(size)

        self.stacks: Stacks = {}
        for kind, last in {_kind_of(slot.name): slot for slot in slots}.items():
            shape = (*(index + 1 for index in _indices_of(last.name)), *last.shape)
            end = last.offset + last.size
            self.stacks[kind] = self.weights_N[end - math.prod(shape) : end].view(shape)
        spans = {slot.name: torch.arange(slot.size) + slot.offset for slot in slots}
        self._positions = {
            fragment.id: torch.cat([spans[slot.name] for slot in fragment.slots])
            for fragment in layout.fragments
        }
        layers = expert_layers(module).values()
        self._routed_LE = torch.stack([layer.num_tokens_E for layer in layers])
        for layer, routed_E in zip(layers, self._routed_LE, strict=True):
            layer.num_tokens_E = routed_E
        self._compiled_losses = torch.compile(self._losses, dynamic=False, fullgraph=True)

    def split(self, values_N: Tensor) -> dict[FragmentId, Tensor]:
        """Returns the values of each of the run's fragments."""
        return {key: values_N.index_select(0, index) for key, index in self._positions.items()}

    def load(self, weights: Weights, trained: Collection[FragmentId] | None = None) -> None:
        assert len(trained or weights) == len(self._positions), "a peer must train all experts"
        for fragment, values in weights.items():
            self.weights_N.scatter_(0, self._positions[fragment], values)

    def copy_to(self, weights: Weights) -> None:
        for fragment, values in weights.items():
            torch.index_select(self.weights_N, 0, self._positions[fragment], out=values)

    def load_module(self, weights: Weights) -> None:
        """Loads weights into the transformers model."""
        super().load(weights)

    def backpropagate(self, tokens_BT: Tensor) -> tuple[float, Stacks]:
        """Returns the cross entropy of a batch, and the gradients of its training loss."""
        leaves = {kind: stack.detach().requires_grad_() for kind, stack in self.stacks.items()}
        loss, cross_entropy, routed_LE = self._compiled_losses(leaves, tokens_BT.long())
        self._routed_LE += routed_LE
        gradients = torch.autograd.grad(loss, list(leaves.values()))
        return cross_entropy.item(), dict(zip(leaves, gradients, strict=True))

    def _losses(self, stacks: Stacks, tokens_BT: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Returns the training loss, the cross entropy, and the tokens of each expert."""
        config = self._config
        x_BTD = F.embedding(tokens_BT, stacks["embed_tokens"], config.pad_token_id)
        router_losses, counts = [], []
        for layer in range(config.num_hidden_layers):
            outside = ("embed_tokens", "norm", "lm_head")
            weights = {kind: stack[layer] for kind, stack in stacks.items() if kind not in outside}
            x_BTD = x_BTD + self._attend(self._norm(x_BTD, weights["input_layernorm"]), weights)
            normed_MD = self._norm(x_BTD, weights["post_attention_layernorm"]).flatten(0, 1)
            mixed_MD, router_loss, counts_E = self._mix_experts(normed_MD, weights)
            x_BTD = x_BTD + mixed_MD.view_as(x_BTD)
            router_losses.append(router_loss)
            counts.append(counts_E)
        logits_BTV = self._linear(self._norm(x_BTD, stacks["norm"]), stacks["lm_head"]).float()
        targets_BT = F.pad(tokens_BT[:, 1:], (0, 1), value=-100)
        loss = F.cross_entropy(logits_BTV.flatten(0, 1), targets_BT.flatten())
        return loss + torch.stack(router_losses).mean(), loss.detach(), torch.stack(counts)

    def _norm(self, x: Tensor, gain: Tensor) -> Tensor:
        x = x.float()
        return x * torch.rsqrt(x.square().mean(-1, keepdim=True) + self._config.rms_norm_eps) * gain

    def _linear(self, x: Tensor, weight: Tensor) -> Tensor:
        return x.to(self._dtype) @ weight.to(self._dtype).mT

    def _attend(self, x_BTD: Tensor, weights: Stacks) -> Tensor:
        config = self._config
        num_rows, length, _ = x_BTD.shape
        size, num_kv = config.head_dim, config.num_key_value_heads
        projected = self._linear(x_BTD, torch.cat([weights[name] for name in ATTENTION]))
        heads = projected.view(num_rows, length, -1, size).transpose(1, 2)
        queries, keys, values = heads.split([config.num_attention_heads, num_kv, num_kv], dim=1)
        frequencies = config.rope_parameters["rope_theta"] ** -(torch.arange(0, size, 2) / size)
        angles = torch.outer(torch.arange(length), frequencies).repeat(1, 2)

        def rotate(x: Tensor) -> Tensor:
            first, second = x.chunk(2, dim=-1)
            return x * angles.cos() + torch.cat([-second, first], dim=-1) * angles.sin()

        # The heads that share their keys are one matrix.
        queries = rotate(self._norm(queries, weights["q_norm"])).reshape(num_rows, num_kv, -1, size)
        scores = self._linear(queries, rotate(self._norm(keys, weights["k_norm"]))).float()
        is_later = torch.arange(length) > (torch.arange(scores.shape[2]) % length)[:, None]
        attention = (scores / math.sqrt(size)).masked_fill(is_later, -math.inf).softmax(-1)
        mixed = self._linear(attention, values.mT).view(num_rows, -1, length, size)
        return self._linear(mixed.transpose(1, 2).flatten(2), weights["o_proj"])

    def _mix_experts(self, x_MD: Tensor, weights: Stacks) -> tuple[Tensor, Tensor, Tensor]:
        """Returns the experts' output, the router's losses, and the tokens of each expert."""
        num_experts, top_k = self._config.num_experts, self._config.num_experts_per_tok
        logits_ME = x_MD @ weights["gate"].T
        probabilities_ME = logits_ME.softmax(-1)
        gates_MK, chosen_MK = probabilities_ME.topk(top_k)
        gates_MK = gates_MK / gates_MK.sum(-1, keepdim=True)

        # Each expert gets whole tiles, and each of its tokens one row in them.
        experts = chosen_MK.flatten()
        ranks = (experts == torch.arange(num_experts)[:, None]).cumsum(dim=1)
        counts_E = ranks[:, -1]
        num_tiles_E = (counts_E + TILE_ROWS - 1) // TILE_ROWS
        ends_E = num_tiles_E.cumsum(0)
        rows = TILE_ROWS * (ends_E - num_tiles_E)[experts] + ranks.gather(0, experts[None])[0] - 1
        num_tiles = len(experts) // TILE_ROWS + num_experts
        owners_G = (torch.arange(num_tiles)[:, None] >= ends_E[:-1]).sum(dim=1)

        inputs = x_MD.to(self._dtype).repeat_interleave(top_k, dim=0)
        padded = inputs.new_zeros(num_tiles * TILE_ROWS, x_MD.shape[1]).index_put((rows,), inputs)
        x_GRD = padded.view(num_tiles, TILE_ROWS, -1)
        gate, up = self._linear(x_GRD, weights["gate_up_proj"][owners_G]).chunk(2, dim=-1)
        y_GRD = self._linear(F.silu(gate.float()) * up, weights["down_proj"][owners_G])
        y_MKD = y_GRD.flatten(0, 1).float()[rows].view(len(x_MD), top_k, -1)

        balancing = num_experts * (counts_E / len(x_MD) * probabilities_ME.mean(dim=0)).sum()
        z_loss = logits_ME.logsumexp(-1).square().mean()
        loss = self._balancing_weight * balancing + Z_LOSS_WEIGHT * z_loss
        return (gates_MK[..., None] * y_MKD).sum(dim=1), loss, counts_E


def _kind_of(name: str) -> str:
    return name.split(".")[-2]


def _indices_of(name: str) -> tuple[int, ...]:
    """Returns the layer and the expert in a parameter's name, as far as it has them."""
    return tuple(map(int, re.findall(r"\.(\d+)", name)))


@dataclass(frozen=True)
class ExpertSettings:
    """Settings of Muon for the experts alone. The product has none; these are for the search.

    Attributes:
        lr_factor: Multiplies their learning rate.
        momentum: Their momentum, if it differs from that of the other matrices.
        interval_steps: They are updated once in this many steps, with the sum of the gradients.
    """

    lr_factor: float = 1.0
    momentum: float | None = None
    interval_steps: int = 1


class SmallTrainer:
    """One peer's rows and optimizer state. It trains the weights that the model holds.

    Args:
        model: The model, which all peers share.
        tokens_SBT: The rows of each step.
        arguments: The `SFTConfig` values of the optimizer and the schedule.
        inner: The run's settings of the schedule.
        experts: Changes to the experts' optimizer.
    """

    def __init__(
        self,
        model: SmallMoe,
        tokens_SBT: Tensor,
        arguments: Mapping[str, Any],
        inner: InnerSpec,
        experts: ExpertSettings = ExpertSettings(),
    ) -> None:
        self._model = model
        self._tokens_SBT = tokens_SBT
        self._arguments = arguments
        self._schedule = Schedule(arguments, inner)
        self._experts = experts
        slots = {_kind_of(slot.name): slot for slot in model.whole.slots}
        stacks = model.stacks
        hidden = [kind for kind, slot in slots.items() if is_hidden_matrix(slot.name, slot.shape)]
        self._momenta = {kind: torch.zeros_like(stacks[kind]) for kind in hidden}
        self._sums: dict[str, Tensor | float] = {}
        self._num_fused = {kind: 1 + slots[kind].name.endswith(GATE_AND_UP) for kind in hidden}
        vectors = [kind for kind, slot in slots.items() if len(slot.shape) < 2]
        tables = [kind for kind in slots if kind not in (*hidden, *vectors, "lm_head")]
        self._adamw = MuonWithAdamW(
            [
                {"params": [stacks["lm_head"]], "is_head": True},
                {"params": [stacks[kind] for kind in tables]},
                {"params": [stacks[kind] for kind in vectors], "weight_decay": 0.0},
            ],
            lr=arguments["learning_rate"],
            betas=(arguments["adam_beta1"], arguments["adam_beta2"]),
            eps=arguments["adam_epsilon"],
            weight_decay=arguments["weight_decay"],
        )

    def step(self, number: int) -> float:
        """Runs the step with this zero-based index, and returns its loss."""
        loss, gradients = self._model.backpropagate(self._tokens_SBT[number])
        norm = float(torch.nn.utils.get_total_norm(gradients.values(), foreach=True))
        if norm > self._arguments["max_grad_norm"]:
            torch._foreach_mul_(list(gradients.values()), self._arguments["max_grad_norm"] / norm)
        factor = self._schedule.factor(number, number / len(self._tokens_SBT))
        lr = self._arguments["learning_rate"] * factor
        for kind, gradient in gradients.items():
            if kind not in self._momenta:
                self._model.stacks[kind].grad = gradient.contiguous()
            elif gradient.ndim == 4:
                self._step_experts(kind, gradient, lr, number)
            else:
                self._step_muon(kind, gradient, lr, self._arguments["adam_beta1"])
        for group in self._adamw.param_groups:
            group["lr"] = lr
        self._adamw.step()
        return loss

    def _step_experts(self, kind: str, gradient: Tensor, lr: float, number: int) -> None:
        experts = self._experts
        if kind in self._sums:
            gradient += self._sums.pop(kind)
        if (number + 1) % experts.interval_steps:
            self._sums[kind] = gradient
            return
        momentum = self._arguments["adam_beta1"] if experts.momentum is None else experts.momentum
        self._step_muon(kind, gradient, lr * experts.lr_factor, momentum)

    def _step_muon(self, kind: str, gradient: Tensor, lr: float, momentum: float) -> None:
        """Applies `muon_step` to a stack."""
        weights = self._model.stacks[kind]
        average = self._momenta[kind].lerp_(gradient, 1 - momentum)
        shape = (weights.shape[-2] // self._num_fused[kind], weights.shape[-1])
        update = muon.orthogonalize(gradient.lerp_(average, momentum).reshape(-1, *shape))
        step_size = lr * muon.UPDATE_RMS * math.sqrt(max(shape))
        weights.mul_(1 - lr * self._arguments["weight_decay"])
        weights.sub_(update.view_as(weights), alpha=step_size)
