"""RegMean for LoRA adapters on a dense model (arXiv 2212.09849, equation 2).

Each adapter comes with a sample of its training data. Each merged layer is fitted by least squares
to reproduce every adapter's layer outputs on that adapter's sample. If G is the Gram matrix of an
adapter's layer inputs, its weight update B A becomes B A G inverse(sum of all G). Only the A
factors change, so the result is also a LoRA adapter.

All samples pass through the base model in one batch, each with its own adapter applied. Layers are
loaded from disk and merged during the forward pass, so memory use does not grow with model depth.

Shapes: M adapters, W windows per adapter, T tokens per window, N = W * T, I input features,
O output features, R rank.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import cycle
from typing import Any

import accelerate
import torch
from torch import Tensor, nn
lazy from transformers import PreTrainedModel

from decentra.errors import ConfigError, IntegrityError
from decentra.models.checkpoints import CheckpointReader
from decentra.models.evaluate import check_tokens
from decentra.models.hf.architecture import count_positions
from decentra.models.hf.meta_model import build_without_weights
from decentra.models.lora_factors import LoraFactors, LowRankChange, add_changes
from decentra.runtime import activity

MAX_TOKENS = 12_288  # total over all adapters, but each adapter gets at least one window
MIN_WINDOW_TOKENS = 256
MAX_WINDOW_TOKENS = 2048
OFF_DIAGONAL_FACTOR = 0.95  # the paper's alpha; keeps the Gram matrix invertible with few tokens
MIN_ENERGY = 1e-12  # ridge term; always-zero input features fall back to a weighted mean

Rows = Sequence[Sequence[int]]  # token ids


@activity.step("merging layer by layer")
@torch.no_grad()
def regmean(
    base: CheckpointReader,
    adapters: Sequence[LoraFactors],
    samples: Sequence[Rows],
    weights: Sequence[float],
) -> LoraFactors:
    """Returns the merged adapter, whose rank is the sum of the input adapters' ranks.

    Args:
        base: The checkpoint of the dense base model.
        adapters: The adapters to merge.
        samples: Each adapter's tokenized examples, shuffled. They are used in order until the token
            budget is reached.
        weights: The positive weight of each adapter's squared error.

    Raises:
        ConfigError: If an adapter targets a layer outside the decoder.
        IntegrityError: If the activations are not finite.
    """
    model = _load_lazily(base)
    merger = _LayerMerger(adapters, weights)
    for name in merger.names:
        layer = model.get_submodule(name.removesuffix(".weight"))
        layer.register_forward_hook(partial(merger.merge_and_adapt, name))
    tokens_MWT, positions_MWT = _pack(samples, count_positions(base.config) or MAX_WINDOW_TOKENS)
    check_tokens(model, tokens_MWT)
    model.base_model(
        input_ids=tokens_MWT.flatten(0, 1),
        position_ids=positions_MWT.flatten(0, 1),
        use_cache=False,
    )
    if unreached := merger.names - merger.merged.keys():
        raise ConfigError(f"regmean cannot merge {min(unreached)}; use another method")
    return merger.merged


class _LayerMerger:
    """Computes the merged low-rank update of each layer during the forward pass."""

    def __init__(self, adapters: Sequence[LoraFactors], weights: Sequence[float]) -> None:
        self.names = {name for adapter in adapters for name in adapter}
        self.merged: dict[str, LowRankChange] = {}
        self._adapters = adapters
        self._weights = weights

    def merge_and_adapt(
        self, name: str, _layer: nn.Module, inputs: tuple[Tensor, ...], output: Tensor
    ) -> None:
        """Forward hook that merges one layer and applies each adapter to its slice of the batch."""
        activity.set_progress(f"{len(self.merged)} of {len(self.names)}")
        x_MNI = inputs[0].reshape(len(self._adapters), -1, inputs[0].shape[-1])
        y_MNO = output.view(len(self._adapters), -1, output.shape[-1])
        changes = [adapter.get(name) for adapter in self._adapters]
        self.merged[name] = merge_layer(changes, x_MNI, self._weights)
        for change, x_NI, y_NO in zip(changes, x_MNI, y_MNO, strict=True):
            if change is not None:
                y_NO.addmm_(x_NI @ change.a_RI.T, change.b_OR.T)


def merge_layer(
    changes: Sequence[LowRankChange | None], x_MNI: Tensor, weights: Sequence[float]
) -> LowRankChange:
    """Returns the merged low-rank update of one layer.

    Only the sum of the Gram matrices is materialized, not the per-adapter matrices.

    Args:
        changes: Each adapter's update, or None for adapters that do not target this layer.
        x_MNI: The layer inputs for each adapter.
        weights: The weight of each adapter.

    Raises:
        IntegrityError: If the inputs are not finite.
    """
    num_inputs = x_MNI.shape[2]
    total_II = torch.zeros(num_inputs, num_inputs)
    weighted = []
    for change, x_NI, weight in zip(changes, x_MNI, weights, strict=True):
        energy_I = torch.linalg.vector_norm(x_NI, dim=0).square()
        diagonal_I = (1 - OFF_DIAGONAL_FACTOR) * energy_I + MIN_ENERGY
        total_II.addmm_(x_NI.T, x_NI, alpha=weight * OFF_DIAGONAL_FACTOR)
        total_II.diagonal().add_(diagonal_I, alpha=weight)
        if change is not None:
            projected_RI = (change.a_RI @ x_NI.T) @ x_NI
            a_times_gram_RI = OFF_DIAGONAL_FACTOR * projected_RI + change.a_RI * diagonal_I
            weighted.append(replace(change, a_RI=weight * a_times_gram_RI))
    factor_II, failure = torch.linalg.cholesky_ex(total_II)
    del total_II
    if failure:
        raise IntegrityError(
            "regmean got non-finite activations; evaluate each adapter to find the cause"
        )
    summed = add_changes(weighted)
    return replace(summed, a_RI=torch.cholesky_solve(summed.a_RI.T, factor_II).T)


def _pack(samples: Sequence[Rows], num_positions: int) -> tuple[Tensor, Tensor]:
    """Packs examples into windows and returns token IDs and position IDs, both [M, W, T]."""
    budget = max(MIN_WINDOW_TOKENS, MAX_TOKENS // len(samples))
    longest = max(len(row) for rows in samples for row in rows)
    length = min(max(MIN_WINDOW_TOKENS, longest), MAX_WINDOW_TOKENS, num_positions, budget)
    max_tokens = max(sum(map(len, rows)) for rows in samples)
    num_windows = min(budget // length, math.ceil(max_tokens / length))
    activity.print_line(f"regmean uses {num_windows * length:,} tokens per adapter")

    tokens_MWT = torch.empty(len(samples), num_windows, length, dtype=torch.int64)
    positions_MWT = torch.empty_like(tokens_MWT)
    for owner, rows in enumerate(map(cycle, samples)):
        for window in range(num_windows):
            start = 0
            while start < length:
                row = next(rows)[: length - start]
                position = (owner, window, slice(start, start + len(row)))
                tokens_MWT[position] = torch.tensor(row)
                positions_MWT[position] = torch.arange(len(row))
                start += len(row)
    return tokens_MWT, positions_MWT


class _LazyState(Mapping[str, Tensor]):
    """Exposes a checkpoint as a lazily loaded `state_dict` for accelerate."""

    def __init__(self, checkpoint: CheckpointReader) -> None:
        self._checkpoint = checkpoint

    def __getitem__(self, name: str) -> Tensor:
        return self._checkpoint(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._checkpoint.shapes)

    def __len__(self) -> int:
        return len(self._checkpoint.shapes)


def _load_lazily(checkpoint: CheckpointReader) -> PreTrainedModel:
    """Returns an fp32 model that loads each block's weights only for that block's forward pass."""
    model = build_without_weights(checkpoint.config)
    model.eval()
    for name, buffer in model.named_buffers():
        if name in checkpoint.shapes:
            buffer.copy_(checkpoint(name))
    stacks = [module for module in model.modules() if isinstance(module, nn.ModuleList)]
    block_classes = {type(block).__name__ for stack in stacks for block in stack}
    state: Any = _LazyState(checkpoint)
    accelerate.cpu_offload(
        model, torch.device("cpu"), state_dict=state, preload_module_classes=list(block_classes)
    )
    return model
