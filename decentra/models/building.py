"""Builds a transformers model with one module per expert and loads it one tensor at a time.

transformers stacks all experts of an MoE layer in fused tensors. Separate modules let a peer train
a subset of the experts and keep the others frozen, optionally at reduced precision. The fused
tensors are never allocated, so peak memory during loading does not exceed the size of the loaded
model.
"""

import re
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
lazy from transformers import PreTrainedConfig, PreTrainedModel

from decentra.errors import ConfigError
from decentra.hub.files import CONFIG_FILE
from decentra.models.checkpoints import ReadTensor, write_model
from decentra.models.hf import transformers_internals
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.hf.portable import write_portable
from decentra.models.moe.experts import (
    fused_modules,
    fused_tensors,
    named_projections,
    separate_experts,
)
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.moe.layers import Projection

EXACT = FrozenStorage(bits=32)  # stores frozen experts in full precision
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
    """Builds a model with zero-initialised parameters and frozen experts.

    The model's `save_pretrained` method writes a standard Hugging Face checkpoint.

    Args:
        config: A transformers configuration for a dense or MoE model.
        storage: The storage format and location of frozen experts.
        device: The compute device. No memory is allocated on `META`.
        dtype: The dtype of the dense parameters.
        **arguments: Keyword arguments for `from_config`, such as `attn_implementation`.

    Raises:
        ConfigError: If transformers cannot build the model.
    """
    model = build_meta_model(config, dtype=dtype, **arguments)
    if fused_modules(model):
        model.save_pretrained = partial(_save_pretrained, model)  # type: ignore[method-assign]
        separate_experts(model, storage, device)
    if device != META:
        allocate_dense_tensors(model, device)
    return model


def replace_experts(model: PreTrainedModel, storage: FrozenStorage = EXACT) -> None:
    """Splits a loaded model's fused experts into separate modules, preserving their weights."""
    tensors = list(fused_tensors(model))
    stacks = {fused.name: model.get_parameter(fused.name) for fused in tensors}
    separate_experts(model, storage, device=None)
    for fused in tensors:
        for name, values in zip(fused.expert_names, stacks.pop(fused.name), strict=True):
            write_tensor(model, name, fused.orient(values.detach()))
    model.save_pretrained = partial(_save_pretrained, model)  # type: ignore[method-assign]


def load_tensors(model: nn.Module, names: Iterable[str], read: ReadTensor) -> None:
    """Loads tensors into a model one at a time, converting frozen experts to their storage format.

    Args:
        model: A model with one module per expert.
        names: The tensors to load, a subset of the names in `checkpoints.tensor_shapes`.
        read: A function that returns the tensor for a given name.
    """
    for name in names:
        write_tensor(model, name, read(name))


@torch.no_grad()
def write_tensor(model: nn.Module, name: str, values: Tensor) -> None:
    """Overwrites one model tensor, identified by its name in `checkpoints.tensor_shapes`."""
    path, _, key = name.rpartition(".")
    owner = model.get_submodule(path)
    if isinstance(owner, Projection) and key == "weight":
        owner.write(values)
    else:
        getattr(owner, key).copy_(values)


def read_tensor(model: nn.Module, name: str) -> Tensor:
    """Returns a tensor named in `checkpoints.tensor_shapes` on the CPU. Treat it as read-only."""
    path, _, key = name.rpartition(".")
    owner = model.get_submodule(path)
    if isinstance(owner, Projection) and key == "weight":
        return owner.read().cpu()
    tensor: Tensor = getattr(owner, key)
    return tensor.detach().cpu()


def check_savable(model: nn.Module, remedy: str = "") -> None:
    """Checks that `save_pretrained` would write the run's weights.

    Raises:
        ConfigError: It would include experts that are frozen copies in fewer bits.
    """
    if getattr(vars(model).get("save_pretrained"), "func", None) is not _save_pretrained:
        return  # such as an adapter, which is saved without its base model
    matrices = named_projections(model).values()
    if bits := [each.frozen_bits for each in matrices if each.is_frozen and each.frozen_bits < 32]:
        raise ConfigError(
            f"this peer has other peers' experts only in {min(bits)} bits, so it cannot save the "
            f"run's model. {remedy}'decentra pull INVITE FOLDER' exports it exactly"
        )


def _save_pretrained(model: PreTrainedModel, save_directory: str | Path, **_ignored: Any) -> None:
    """Saves the model as a standard Hugging Face checkpoint.

    This function replaces `save_pretrained`, which would write the per-expert tensor names.
    """
    check_savable(model)
    folder = Path(save_directory)
    folder.mkdir(parents=True, exist_ok=True)
    write_model(folder, model.config, partial(read_tensor, model))
    model.config.architectures = [type(model).__name__]
    write_portable(folder, {CONFIG_FILE: model.config.to_json_string().encode()})
    model.generation_config.save_pretrained(folder)


def allocate_dense_tensors(model: PreTrainedModel, device: torch.device) -> None:
    """Allocates all meta tensors on `device` and lets transformers initialise the buffers."""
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
    # Skip random initialisation, which takes minutes, because the weights will be overwritten.
    transformers_internals.mark_initialised(model.parameters(), is_initialised=True)
    model.initialize_weights()
