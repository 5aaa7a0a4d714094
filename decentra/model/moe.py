"""The mixture-of-experts layer: a router and its experts, dispatched by one sort. No loss weights
and no optimizer.

Shapes: T tokens (batch and sequence flattened), D hidden, I expert hidden, E experts, K experts per
token, S = T * K slots sorted by expert.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.config import ModelSpec


class Linear(nn.Module):
    """A matrix without an initialisation of its own: ``build_model`` or a loader fills it."""

    def __init__(self, num_in: int, num_out: int, has_bias: bool = False) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(num_out, num_in))
        self.bias = nn.Parameter(torch.empty(num_out)) if has_bias else None

    def forward(self, x: Tensor) -> Tensor:
        return F.linear(x, self.weight, self.bias)


def activation(gate: Tensor, hidden_act: str) -> Tensor:
    """``ModelSpec.hidden_act`` of an expert's gate."""
    return F.silu(gate) if hidden_act == "silu" else F.gelu(gate, approximate="tanh")


Matrices = tuple[Tensor, Tensor, Tensor]  # gate, up and down of one expert


class Expert(nn.Module):
    """The weights of one gated expert in one layer (arXiv 2002.05202): down(act(gate(x)) * up(x))."""

    def __init__(self, spec: ModelSpec) -> None:
        super().__init__()
        self.gate_proj = Linear(spec.hidden_size, spec.expert_hidden_size)
        self.up_proj = Linear(spec.hidden_size, spec.expert_hidden_size)
        self.down_proj = Linear(spec.expert_hidden_size, spec.hidden_size)

    def weights(self) -> Matrices:
        return self.gate_proj.weight, self.up_proj.weight, self.down_proj.weight


class RouterStats(NamedTuple):
    """Statistics of one layer's router over T tokens; the decoder pools them over layers."""

    mean_prob_E: Tensor  # mean router probability of each expert
    num_slots_E: Tensor  # int64: tokens sent to each expert
    z_loss: Tensor  # mean squared log-sum-exp of the logits


class MoE(nn.Module):
    """One layer's router and the experts."""

    def __init__(self, spec: ModelSpec) -> None:
        super().__init__()
        self.gate = Linear(spec.hidden_size, spec.num_experts)
        self.experts = nn.ModuleDict({str(e): Expert(spec) for e in range(spec.num_experts)})
        self.spec = spec
        self.is_renormalised = spec.norm_topk_prob
        self.bias_E: Tensor | None = None  # for loss-free balancing; it is not saved in checkpoints

    def forward(self, x_TD: Tensor) -> tuple[Tensor, RouterStats]:
        # router in fp32: top-k choices and the z-loss are sensitive to bf16 rounding
        with torch.autocast(x_TD.device.type, enabled=False):
            logits_TE = F.linear(x_TD.float(), self.gate.weight)
            z_loss = logits_TE.logsumexp(-1).square().mean()
            probs_TE = logits_TE.softmax(-1)
            if self.bias_E is None:
                weights_TK, choice_TK = probs_TE.topk(self.spec.num_experts_per_token, dim=-1)
            else:
                choice_TK = (
                    (logits_TE.detach() + self.bias_E)
                    .topk(self.spec.num_experts_per_token, dim=-1)
                    .indices
                )
                weights_TK = probs_TE.gather(-1, choice_TK)
            if self.is_renormalised:
                weights_TK = weights_TK / weights_TK.sum(-1, keepdim=True)
        num_slots_E = torch.bincount(choice_TK.flatten(), minlength=self.spec.num_experts)
        if self.training and self.spec.bias_rate:
            self._rebalance(num_slots_E)
        y_TD = self._dispatch(x_TD, weights_TK, choice_TK, num_slots_E)
        return y_TD, RouterStats(probs_TE.mean(0), num_slots_E, z_loss)

    @torch.no_grad()
    def _rebalance(self, num_slots_E: Tensor) -> None:
        """Raises the bias of experts that had fewer tokens than the mean by ``bias_rate``, and
        lowers the others.
        """
        if self.bias_E is None:
            self.bias_E = torch.zeros(len(num_slots_E), device=num_slots_E.device)
        load_E = num_slots_E.float()
        self.bias_E = self.bias_E + self.spec.bias_rate * (load_E.mean() - load_E).sign()

    def _dispatch(
        self, x_TD: Tensor, weights_TK: Tensor, choice_TK: Tensor, num_slots_E: Tensor
    ) -> Tensor:
        """Sum over the chosen experts of weight * expert(x): tokens are sorted by expert, so that
        each expert reads its own in one product.
        """
        device, num_chosen = x_TD.device.type, choice_TK.shape[1]
        if torch.is_autocast_enabled(device):
            dtype = torch.get_autocast_dtype(device)
            x_TD, weights_TK = x_TD.to(dtype), weights_TK.to(dtype)
        order_S = choice_TK.flatten().argsort(stable=True)
        x_SD = x_TD.repeat_interleave(num_chosen, 0).index_select(0, order_S)
        weight_S1 = weights_TK.flatten().index_select(0, order_S)[:, None]
        # ModuleDict.values() is in the order of their numbers
        matrices = [expert.weights() for expert in self.experts.values()]  # type: ignore[operator]
        compute = (
            self._together
            if has_grouped_mm(x_TD, self.spec.expert_hidden_size)
            else self._one_by_one
        )
        y_SD = compute(x_SD, weight_S1, num_slots_E, matrices)
        return y_SD.index_select(0, order_S.argsort()).view(len(x_TD), num_chosen, -1).sum(1)

    def _one_by_one(
        self, x_SD: Tensor, weight_S1: Tensor, num_slots_E: Tensor, matrices: Sequence[Matrices]
    ) -> Tensor:
        """An expert without slots is not computed, so it gets no gradient and the optimizer leaves
        it alone.
        """
        num_slots = num_slots_E.tolist()
        parts = zip(
            torch.split(x_SD, num_slots), torch.split(weight_S1, num_slots), matrices, strict=True
        )
        return torch.cat(
            [
                F.linear(
                    activation(F.linear(x, gate_ID), self.spec.hidden_act)
                    * F.linear(x, up_ID)
                    * weight,
                    down_DI,
                )
                for x, weight, (gate_ID, up_ID, down_DI) in parts
                if len(x)
            ]
        )

    def _together(
        self, x_SD: Tensor, weight_S1: Tensor, num_slots_E: Tensor, matrices: Sequence[Matrices]
    ) -> Tensor:
        """The same with one product for all experts, and without the host waiting for the device."""
        ends_E = num_slots_E.cumsum(0, dtype=torch.int32)
        num_slots = _Counts(num_slots_E)
        gate_EDI, up_EDI, down_EID = (
            _Stacked.apply(num_slots, *kind).to(x_SD.dtype).mT  # type: ignore[no-untyped-call]
            for kind in zip(*matrices, strict=True)
        )
        gate_SI, up_SI = (F.grouped_mm(x_SD, kind, offs=ends_E) for kind in (gate_EDI, up_EDI))
        return F.grouped_mm(
            activation(gate_SI, self.spec.hidden_act) * up_SI * weight_S1, down_EID, offs=ends_E
        )


def has_grouped_mm(x_TD: Tensor, num_neurons: int) -> bool:
    """Whether this device multiplies the matrices of all experts in one call: GPUs from Ampere on,
    in bf16, with rows of whole 16 bytes.
    """
    is_fit = (
        x_TD.is_cuda and x_TD.dtype == torch.bfloat16 and x_TD.shape[-1] % 8 == num_neurons % 8 == 0
    )
    return is_fit and torch.cuda.get_device_capability(x_TD.device) >= (8, 0)


class _Counts:
    """Slots of each expert on their way to the host, which reads them in the backward pass."""

    def __init__(self, num_slots_E: Tensor) -> None:
        self._num_slots_E = num_slots_E.to("cpu", non_blocking=True)
        self._is_there = torch.cuda.Event() if num_slots_E.is_cuda else None  # type: ignore[no-untyped-call]
        if self._is_there is not None:
            self._is_there.record(torch.cuda.current_stream(num_slots_E.device))

    def read(self) -> list[int]:
        if self._is_there is not None:
            self._is_there.synchronize()
        found: list[int] = self._num_slots_E.tolist()
        return found


class _Stacked(torch.autograd.Function):
    """Stacks one matrix of each expert; those without slots get no gradient, as in
    ``MoE._one_by_one``.
    """

    @staticmethod
    def forward(ctx: Any, num_slots: _Counts, *matrices: Tensor) -> Tensor:
        ctx.num_slots = num_slots
        return torch.stack(matrices)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        num_slots, needs = ctx.num_slots.read(), ctx.needs_input_grad[1:]
        return None, *(
            grad if count and needed else None
            for grad, count, needed in zip(grads[0], num_slots, needs, strict=True)
        )
