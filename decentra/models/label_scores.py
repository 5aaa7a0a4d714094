"""Scores the labels of a fine-tuning batch in plain torch, for devices without Triton.

TRL's trainer derives its losses and metrics from three values per label: the log-probability, the
entropy of the prediction, and whether the label is the most likely token. Without Triton, TRL also
computes them for prompts and padding, and projects each position three times. `LabelScorer` skips
those positions, and needs two projections if the output head is frozen.

Shapes: B batch, T tokens per row, N labels, n labels per chunk, D hidden, V vocabulary.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
lazy from transformers.models.mixtral.modeling_mixtral import load_balancing_loss_func
lazy from trl.trainer.utils import FusedCausalLMOutput

from decentra.models.output_head import IGNORE_INDEX, LogitTransform, chunk_rows, divert_head


class LabelScorer:
    """Replaces the fused head that TRL adds to a model.

    Args:
        model: A causal language model of transformers or PEFT, without wrappers such as DDP.
    """

    def __init__(self, model: Any) -> None:
        self._model = model

    @cached_property
    def _transform(self) -> LogitTransform | None:
        is_plain = type(self._model.get_output_embeddings()) is nn.Linear
        return LogitTransform.measure(self._model) if is_plain else None

    def prepare(self) -> None:
        """Runs the model on one token the first time that it is called. All ranks must call it."""
        _ = self._transform

    def __call__(self, wrapped: nn.Module, *, fused_lm_head: bool = False, **inputs: Any) -> Any:
        """Returns what `wrapped` returns for these arguments, without the output's `loss`.

        TRL's own code runs for a head that is sharded, quantized or adapted, or whose logits are
        transformed in an unknown way.
        """
        transform = self._transform
        if not fused_lm_head:
            return wrapped(**inputs)
        if transform is None:
            return wrapped(**inputs, fused_lm_head=True)
        head = self._model.get_output_embeddings()
        targets_BT = inputs.pop("labels")[:, 1:]
        is_label_BT = targets_BT != IGNORE_INDEX
        scores: list[Tensor] = []
        backbone_outputs: list[Any] = []

        def score(hidden_BTD: Tensor) -> None:
            hidden_ND, targets_N = hidden_BTD[:, :-1][is_label_BT], targets_BT[is_label_BT]
            scores.extend(score_labels(hidden_ND, targets_N, head, transform))

        def return_scores(*_: Any) -> FusedCausalLMOutput:
            log_probs_BT, entropy_BT, is_top1_BT = (
                values_N.new_zeros(targets_BT.shape).masked_scatter(is_label_BT, values_N)
                for values_N in scores
            )
            return FusedCausalLMOutput(
                log_probs=log_probs_BT,
                entropy=entropy_BT,
                is_top1=is_top1_BT,
                label_mask=is_label_BT,
                aux_loss=self._balancing_loss(backbone_outputs, inputs.get("attention_mask")),
            )

        with (
            self._model.get_decoder().register_forward_hook(
                lambda _decoder, _inputs, output: backbone_outputs.append(output)
            ),
            divert_head(head, score),
            self._model.register_forward_hook(return_scores),
        ):
            return wrapped(**inputs)

    def _balancing_loss(self, outputs: list[Any], mask_BT: Tensor | None) -> Any:
        """Returns the loss that TRL computes for all families. Some compute none themselves."""
        router_logits = getattr(outputs[0], "router_logits", None) if outputs else None
        if not router_logits:
            return torch.zeros((), device=self._model.device)
        top_k = self._model.config.get_text_config().num_experts_per_tok
        return load_balancing_loss_func(router_logits, router_logits[0].shape[-1], top_k, mask_BT)


def score_labels(
    hidden_ND: Tensor, targets_N: Tensor, head: nn.Linear, transform: LogitTransform
) -> tuple[Tensor, Tensor, Tensor]:
    """Returns each label's log-probability and entropy in fp32, and whether it is the top token.

    Only the log-probabilities are differentiable.
    """
    device_type = hidden_ND.device.type
    is_autocast = torch.is_autocast_enabled(device_type)
    dtype = torch.get_autocast_dtype(device_type) if is_autocast else head.weight.dtype
    bias_V = None if head.bias is None else head.bias.to(dtype)
    operands = (hidden_ND.to(dtype), head.weight.to(dtype), bias_V)
    chunk_size = chunk_rows(head, hidden_ND.device)
    scores: tuple[Tensor, Tensor, Tensor] = _Scores.apply(
        *operands, targets_N, transform, chunk_size, torch.is_grad_enabled()
    )
    return scores


class _Softmax:
    """The prediction for one chunk of labels. Passes over the logits are in place if possible."""

    def __init__(self, logits_nV: Tensor, targets_n: Tensor, transform: LogitTransform) -> None:
        self._dtype = logits_nV.dtype
        self._targets_n1 = targets_n[:, None]
        logits_nV = transform(logits_nV.float())
        self._slope: Tensor | float = transform.scale
        if transform.cap is not None:
            self._slope = transform.scale * (1 - (logits_nV / transform.cap).square())
        self._shifted_nV = logits_nV.sub_(logits_nV.amax(dim=1, keepdim=True))
        self._exp_nV = self._shifted_nV.exp()
        self._sum_n1 = self._exp_nV.sum(dim=1, keepdim=True)

    def take_scores(self) -> tuple[Tensor, Tensor, Tensor]:
        """Returns the results of `score_labels`. Call it at most once."""
        target_n = self._shifted_nV.gather(1, self._targets_n1)[:, 0]
        sum_n = self._sum_n1[:, 0]
        mean_logit_n = self._shifted_nV.mul_(self._exp_nV).sum(dim=1) / sum_n
        return target_n - sum_n.log(), sum_n.log() - mean_logit_n, target_n == 0

    def take_gradient(self, weights_n1: Tensor | float = 1.0) -> Tensor:
        """Returns the weighted gradient of the log-probabilities by the head's output, [n, V].

        The label's probability is subtracted in fp32, because it may be very close to one.
        """
        gradient_nV = self._exp_nV.scatter_add_(1, self._targets_n1, -self._sum_n1)
        return gradient_nV.mul_(-weights_n1 / self._sum_n1 * self._slope).to(self._dtype)


class _Scores(torch.autograd.Function):
    """Computes the scores in chunks.

    For a frozen head, the forward pass also computes each label's gradient by its hidden state,
    which the backward pass only scales. A trained head needs the logits again.
    """

    @staticmethod
    def forward(
        ctx: Any,
        hidden_ND: Tensor,
        weight_VD: Tensor,
        bias_V: Tensor | None,
        targets_N: Tensor,
        transform: LogitTransform,
        chunk_size: int,
        is_training: bool,
    ) -> tuple[Tensor, ...]:
        ctx.is_frozen = is_training and not any(ctx.needs_input_grad[1:3])
        ctx.settings = (transform, chunk_size)
        operands = (hidden_ND, weight_VD, bias_V, targets_N)
        scores, gradients = [], []
        for _, softmax in _predict(*operands, transform, chunk_size):
            scores.append(softmax.take_scores())
            if ctx.is_frozen:
                gradients.append(softmax.take_gradient() @ weight_VD)
        ctx.save_for_backward(*([torch.cat(gradients)] if ctx.is_frozen else operands))
        log_probs_N, entropy_N, is_top1_N = map(torch.cat, zip(*scores, strict=True))
        ctx.mark_non_differentiable(entropy_N, is_top1_N)
        return log_probs_N, entropy_N, is_top1_N

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        grad_N1 = grads[0][:, None]
        unused = (None,) * 4
        if ctx.is_frozen:
            (gradient_ND,) = ctx.saved_tensors
            return grad_N1 * gradient_ND, None, None, *unused
        hidden_ND, weight_VD, bias_V, targets_N = ctx.saved_tensors
        grad_ND = torch.empty_like(hidden_ND)
        grad_VD = torch.zeros_like(weight_VD, dtype=torch.float32)
        grad_V = None if bias_V is None else torch.zeros_like(bias_V, dtype=torch.float32)
        for rows, softmax in _predict(hidden_ND, weight_VD, bias_V, targets_N, *ctx.settings):
            grad_nV = softmax.take_gradient(grad_N1[rows])
            grad_ND[rows] = grad_nV @ weight_VD
            grad_VD += grad_nV.T @ hidden_ND[rows]
            if grad_V is not None:
                grad_V += grad_nV.sum(dim=0)
        return grad_ND, grad_VD, grad_V, *unused


def _predict(
    hidden_ND: Tensor,
    weight_VD: Tensor,
    bias_V: Tensor | None,
    targets_N: Tensor,
    transform: LogitTransform,
    chunk_size: int,
) -> Iterator[tuple[slice, _Softmax]]:
    """Yields the rows and the prediction of each chunk. Without labels, there is an empty chunk."""
    for start in range(0, max(1, len(targets_N)), chunk_size):
        rows = slice(start, start + chunk_size)
        yield (
            rows,
            _Softmax(F.linear(hidden_ND[rows], weight_VD, bias_V), targets_N[rows], transform),
        )
