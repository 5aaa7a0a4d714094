"""Builds a model of transformers with separated experts, and fills it one tensor at a time.

The fused tensors of transformers are never allocated, so loading needs no more memory than the
model takes afterwards.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from decentra.models.checkpoints import ReadTensor, write_model
from decentra.models.hf import transformers_internals
from decentra.models.hf.pretrained import build_meta_model
from decentra.models.moe.experts import (
    Projection,
    fused_modules,
    fused_tensors,
    named_projections,
    separate_experts,
)
from decentra.models.moe.frozen import FrozenStorage

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

EXACT = FrozenStorage(bits=32)  # frozen experts without rounding
CPU = torch.device("cpu")
META = torch.device("meta")


def build_empty(
    config: PreTrainedConfig,
    storage: FrozenStorage = EXACT,
    *,
    device: torch.device = CPU,
    dtype: torch.dtype = torch.float32,
    **arguments: Any,
) -> PreTrainedModel:
    """Returns the model of a configuration, with parameters that are zero and frozen experts.

    Its `save_pretrained` writes an ordinary checkpoint.

    Args:
        config: A configuration of transformers. The model need not be a mixture.
        storage: The format and place of frozen experts.
        device: Where the model computes. On `META` it takes no memory.
        dtype: The dtype of the dense parameters.
        **arguments: For `from_config`, such as `attn_implementation`.

    Raises:
        ConfigError: transformers cannot build this model.
    """
    model = build_meta_model(config, dtype=dtype, **arguments)
    if fused_modules(model):
        model.save_pretrained = partial(_save_pretrained, model)  # type: ignore[method-assign]
        separate_experts(model, storage, device)
    if device != META:
        _allocate_dense_tensors(model, device)
    return model


def replace_experts(model: PreTrainedModel, storage: FrozenStorage = EXACT) -> None:
    """Separates the fused experts of a loaded model, and keeps their values."""
    tensors = list(fused_tensors(model))
    stacks = {fused.name: model.get_parameter(fused.name) for fused in tensors}
    separate_experts(model, storage, device=None)
    for fused in tensors:
        for name, values in zip(fused.expert_names, stacks.pop(fused.name), strict=True):
            write_tensor(model, name, fused.orient(values.detach()))
    model.save_pretrained = partial(_save_pretrained, model)  # type: ignore[method-assign]


def load_tensors(model: nn.Module, names: Iterable[str], read: ReadTensor) -> None:
    """Reads tensors into a model one at a time, and packs frozen experts at once.

    Args:
        model: A model with separated experts.
        names: Some or all names of `checkpoints.tensor_shapes`.
        read: Returns the tensor with a name.
    """
    for name in names:
        write_tensor(model, name, read(name))


@torch.no_grad()
def write_tensor(model: nn.Module, name: str, values: Tensor) -> None:
    """Replaces the values of one tensor of `checkpoints.tensor_shapes`."""
    path, _, key = name.rpartition(".")
    owner = model.get_submodule(path)
    if isinstance(owner, Projection) and key == "weight":
        owner.write(values)
    else:
        getattr(owner, key).copy_(values)


def read_tensor(model: nn.Module, name: str) -> Tensor:
    """Returns one tensor of `checkpoints.tensor_shapes`, on the CPU. Do not write to it."""
    path, _, key = name.rpartition(".")
    owner = model.get_submodule(path)
    if isinstance(owner, Projection) and key == "weight":
        return owner.read().cpu()
    tensor: Tensor = getattr(owner, key)
    return tensor.detach().cpu()


def _save_pretrained(model: PreTrainedModel, save_directory: str | Path, **_ignored: Any) -> None:
    """Stands in for `save_pretrained`, which would write the names of separated experts.

    Frozen experts are written with the rounding of their format. `decentra pull` gives exact ones.
    """
    matrices = named_projections(model).values()
    if any(matrix.is_frozen and matrix.frozen_bits < 32 for matrix in matrices):
        warnings.warn(
            "other peers' experts are saved with the rounding of their frozen copies; "
            "'decentra pull' gives the exact model",
            stacklevel=2,
        )
    folder = Path(save_directory)
    folder.mkdir(parents=True, exist_ok=True)
    write_model(folder, model.config, partial(read_tensor, model))
    model.config.architectures = [type(model).__name__]
    model.config.save_pretrained(folder)
    model.generation_config.save_pretrained(folder)


def _allocate_dense_tensors(model: PreTrainedModel, device: torch.device) -> None:
    """Allocates the tensors that are on the meta device, and has transformers fill the buffers."""
    fp32_patterns = transformers_internals.fp32_patterns(model)
    for path, module in model.named_modules():
        parameters = list(module.named_parameters(recurse=False))
        buffers = list(module.named_buffers(recurse=False))
        for key, tensor in parameters + buffers:
            if not tensor.is_meta:
                continue
            is_fp32 = any(re.search(pattern, f"{path}.{key}") for pattern in fp32_patterns)
            dtype = torch.float32 if is_fp32 and tensor.is_floating_point() else tensor.dtype
            zeros = torch.zeros_like(tensor, dtype=dtype, device=device)
            if isinstance(tensor, nn.Parameter):
                zeros = nn.Parameter(zeros, tensor.requires_grad)
            setattr(module, key, zeros)
    model.tie_weights()
    # Drawing values that are replaced would take minutes.
    transformers_internals.mark_initialised(model.parameters(), is_initialised=True)
    model.initialize_weights()
