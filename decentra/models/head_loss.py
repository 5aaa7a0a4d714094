"""Computes a language model's next-token loss without storing the fp32 logits of a whole batch.

Compiled, the output head and the cross entropy are one graph, which stores only the 16-bit output
of the head. Otherwise, or to save memory, the tokens are split into chunks. On a CPU, torch's
`linear_cross_entropy` does that faster than the plain loss. Where it does not apply, each chunk's
logits are computed again in the backward pass.

Shapes: B batch, T tokens per row, N tokens, D hidden, V vocabulary.
"""

import math
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
lazy from transformers import PreTrainedModel

from decentra.models.compiler import EAGER, Compiler
from decentra.models.hf.architecture import get_embedding

IGNORE_INDEX = -100  # the label that `cross_entropy` ignores
CPU_CHUNK_LOGITS = 1 << 24
DEVICE_CHUNK_LOGITS = 1 << 26  # enough tokens to keep a GPU busy with any vocabulary
# Outputs of the head from which `_LogitTransform.measure` reads the scale and the cap, and on which
# it checks them. They are powers of two, and exact in fp16.
_PROBES = (2.0**-10, 2.0**15, -32.0, -1.0, 4.0, 16.0)


@dataclass(frozen=True)
class _LogitTransform:
    """What a model does to the output x of its head: `cap * tanh(scale * x / cap)`."""

    scale: float = 1.0
    cap: float | None = None

    def __call__(self, logits: Tensor) -> Tensor:
        if self.scale != 1:
            logits = logits * self.scale
        return logits if self.cap is None else (logits / self.cap).tanh() * self.cap

    @classmethod
    @torch.no_grad()
    def measure(cls, model: PreTrainedModel) -> _LogitTransform | None:
        """Returns a model's transform, or None if it has another form.

        Model families give these settings many names, so they are read from the logits that the
        model returns for known outputs of its head.
        """
        device = get_embedding(model).device
        if device.type == "meta":  # there are no values to read
            return cls()
        probes = []

        def replace_output(_head: nn.Module, _inputs: Any, output_BTV: Tensor) -> Tensor:
            probes_V = torch.tensor(_PROBES, device=device).repeat(output_BTV.shape[-1])
            probes.append(probes_V[: output_BTV.shape[-1]].expand(output_BTV.shape))
            return probes[0].clone()

        with model.get_output_embeddings().register_forward_hook(replace_output):
            tokens_BT = torch.zeros(1, 1, dtype=torch.int64, device=device)
            logits_BTV = model(input_ids=tokens_BT, use_cache=False).logits.float()
        if len(probes) != 1 or probes[0].shape != logits_BTV.shape:
            return None
        small, large = logits_BTV.flatten()[:2].tolist()
        scale = small / _PROBES[0]
        transform = cls(scale, large if large < scale * _PROBES[1] / 2 else None)
        return transform if torch.allclose(transform(probes[0]), logits_BTV, 1e-4) else None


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
        self._transform: _LogitTransform | None = None
        self._is_prepared = False

    def prepare(self) -> None:
        """Runs the model on one token the first time that it is called. All ranks must call it."""
        if not self._is_prepared:
            self._transform = _LogitTransform.measure(self.model)
            self._is_prepared = True

    def __call__(self, wrapped: nn.Module, inputs: Mapping[str, Any], targets_BT: Tensor) -> Tensor:
        """Returns the mean cross entropy for each B rows that reach the head.

        The loss is computed inside the model's forward pass, where DDP, FSDP2 and autocast expect
        it. The model itself then computes the logits of only one position.

        Args:
            wrapped: The model, optionally wrapped in DDP.
            inputs: The model's inputs, without labels.
            targets_BT: The token that follows each position, or `IGNORE_INDEX`.
        """
        self.prepare()
        transform = self._transform
        losses: list[Tensor] = []

        def compute_losses(head: nn.Module, arguments: tuple[Tensor]) -> Tensor:
            assert transform is not None
            head_hook.remove()
            (hidden_BTD,) = arguments
            for part_BTD in torch.split(hidden_BTD, len(targets_BT)):
                hidden_ND = part_BTD.flatten(0, 1)
                losses.append(self._sum_losses(head, transform, hidden_ND, targets_BT.flatten()))
            return hidden_BTD[:1, :1].detach()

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
                head = self.model.get_output_embeddings()
                head_hook = head.register_forward_pre_hook(compute_losses, prepend=True)
                hooks.enter_context(head_hook)
            mean_losses: Tensor = wrapped(**inputs, use_cache=False)
        return mean_losses

    def _sum_losses(
        self, head: nn.Module, transform: _LogitTransform, hidden_ND: Tensor, targets_N: Tensor
    ) -> Tensor:
        is_plain = type(head) is nn.Linear  # FSDP2 changes the type, and adds untraceable hooks

        def compute(rows_ND: Tensor, row_targets_N: Tensor) -> Tensor:
            traced, inputs = (head, rows_ND) if is_plain else (nn.Identity(), head(rows_ND))
            return self.compiler.run(_head_loss, traced, transform, inputs, row_targets_N)

        is_compiled = self.compiler.compiles(_head_loss)
        max_logits = CPU_CHUNK_LOGITS if hidden_ND.is_cpu else DEVICE_CHUNK_LOGITS
        chunk_size = max(1, max_logits // self.model.get_output_embeddings().weight.shape[0])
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
        if (is_compiled and self._keeps_logits) or len(targets_N) <= chunk_size:
            return compute(hidden_ND, targets_N)
        num_chunks = math.ceil(len(targets_N) / chunk_size)
        chunks = zip(hidden_ND.chunk(num_chunks), targets_N.chunk(num_chunks), strict=True)
        sums = [checkpoint(compute, *chunk, use_reentrant=False) for chunk in chunks]
        return torch.stack(sums).sum()


def _head_loss(
    head: nn.Module, transform: _LogitTransform, hidden_ND: Tensor, targets_N: Tensor
) -> Tensor:
    return _sum_cross_entropy(transform(head(hidden_ND).float()), targets_N)


def _sum_cross_entropy(logits_NV: Tensor, targets_N: Tensor) -> Tensor:
    """Computes in fp32 even under autocast, because bf16 is too coarse to compare losses."""
    return F.cross_entropy(logits_NV.float(), targets_N, reduction="sum")
