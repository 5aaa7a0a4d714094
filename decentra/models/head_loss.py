"""Computes a language model's next-token loss without storing the fp32 logits of a whole batch.

Compiled, the output head and the cross entropy are one graph, which stores only the 16-bit output
of the head. Otherwise, or to save memory, the tokens are split into chunks. On a CPU, torch's
`linear_cross_entropy` does that faster than the plain loss. Where it does not apply, each chunk's
logits are computed again in the backward pass.

Shapes: B batch, T tokens per row, N tokens, D hidden, V vocabulary.
"""

import math
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
lazy from transformers import PreTrainedModel

from decentra.models.compiler import EAGER, CompileError, Compiler
from decentra.models.output_head import IGNORE_INDEX, LogitTransform, chunk_rows, divert_head


class HeadLoss:
    """Runs a causal language model, and returns the cross entropy instead of the logits.

    Args:
        model: A transformers model, without wrappers such as DDP.
        compiler: Compiles the head with the loss.
        keeps_logits: Whether compiled code may store the 16-bit logits of the whole batch.
    """

    def __init__(
        self, model: PreTrainedModel, compiler: Compiler = EAGER, *, keeps_logits: bool = True
    ) -> None:
        self.model = model
        self.compiler = compiler
        self._keeps_logits = keeps_logits
        self._transform: LogitTransform | None = None
        self._is_prepared = False

    def prepare(self) -> None:
        """Runs the model on one token the first time that it is called. All ranks must call it."""
        if not self._is_prepared:
            self._transform = LogitTransform.measure(self.model)
            self._is_prepared = True

    def __call__(self, wrapped: nn.Module, inputs: Mapping[str, Any], targets_BT: Tensor) -> Tensor:
        """Returns the mean cross entropy for each B rows that reach the head.

        Args:
            wrapped: The model, optionally wrapped in DDP.
            inputs: The model's inputs, without labels.
            targets_BT: The token that follows each position, or `IGNORE_INDEX`.
        """
        self.prepare()
        transform = self._transform
        head = self.model.get_output_embeddings()
        losses: list[Tensor] = []

        def compute_losses(hidden_BTD: Tensor) -> None:
            assert transform is not None
            for part_BTD in torch.split(hidden_BTD, len(targets_BT)):
                hidden_ND = part_BTD.flatten(0, 1)
                losses.append(self._sum_losses(head, transform, hidden_ND, targets_BT.flatten()))

        def return_losses(_model: nn.Module, _inputs: Any, output: Any) -> Tensor:
            if transform is None:
                for logits_BTV in output.logits.split(len(targets_BT)):
                    losses.append(
                        _sum_cross_entropy(logits_BTV.flatten(0, 1), targets_BT.flatten())
                    )
            return torch.stack(losses) / targets_BT.ne(IGNORE_INDEX).sum()

        with ExitStack() as hooks:
            hooks.enter_context(self.model.register_forward_hook(return_losses, prepend=True))
            if transform is not None:
                hooks.enter_context(divert_head(head, compute_losses))
            mean_losses: Tensor = wrapped(**inputs, use_cache=False)
        return mean_losses

    def _sum_losses(
        self, head: nn.Module, transform: LogitTransform, hidden_ND: Tensor, targets_N: Tensor
    ) -> Tensor:
        is_plain = type(head) is nn.Linear  # FSDP2 changes the type, and adds untraceable hooks

        def compute(rows_ND: Tensor, row_targets_N: Tensor, run: Any = self.compiler.run) -> Tensor:
            traced, inputs = (head, rows_ND) if is_plain else (nn.Identity(), head(rows_ND))
            loss: Tensor = run(_head_loss, traced, transform, inputs, row_targets_N)
            return loss

        if self._keeps_logits and self.compiler.compiles(_head_loss):
            with suppress(CompileError):  # uncompiled, the logits of all rows would not fit
                return compute(hidden_ND, targets_N, self.compiler.run_compiled)
        is_compiled = self.compiler.compiles(_head_loss)
        chunk_size = chunk_rows(head, hidden_ND.device)
        is_fp32_cpu = hidden_ND.is_cpu and not torch.is_autocast_enabled("cpu")
        if is_fp32_cpu and is_plain and transform.cap is None and not is_compiled:
            assert isinstance(head, nn.Linear)
            return F.linear_cross_entropy(
                hidden_ND * transform.scale,
                head.weight,
                targets_N,
                linear_bias=None if head.bias is None else head.bias * transform.scale,
                reduction="sum",
                options=nn.LinearCrossEntropyOptions(
                    batch_chunk_size=min(chunk_size, len(targets_N)), chunking_method=None
                ),
            )
        if len(targets_N) <= chunk_size:
            return compute(hidden_ND, targets_N)
        num_chunks = math.ceil(len(targets_N) / chunk_size)
        chunks = zip(hidden_ND.chunk(num_chunks), targets_N.chunk(num_chunks), strict=True)
        sums = [checkpoint(compute, *chunk, use_reentrant=False) for chunk in chunks]
        return torch.stack(sums).sum()


def _head_loss(
    head: nn.Module, transform: LogitTransform, hidden_ND: Tensor, targets_N: Tensor
) -> Tensor:
    return _sum_cross_entropy(transform(head(hidden_ND).float()), targets_N)


def _sum_cross_entropy(logits_NV: Tensor, targets_N: Tensor) -> Tensor:
    """Computes in fp32 even under autocast, because bf16 is too coarse to compare losses."""
    return F.cross_entropy(logits_NV.float(), targets_N, reduction="sum")
