"""Tests whether an architecture keeps the rows of a packed sequence apart.

TRL marks the boundaries between rows in the model's inputs, and a model is free to ignore them.
The test runs the real layers with random weights, so it needs no download. A row is isolated if and
only if its outputs have no gradient with respect to the row before it. Unlike a difference between
outputs, that gradient is exactly zero in any precision.

Shapes: B batch, T tokens, D hidden size.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
lazy from transformers import PreTrainedConfig, PreTrainedModel
lazy from trl.trainer.sft_trainer import DataCollatorForLanguageModeling

from decentra.errors import ConfigError
from decentra.models.hf.meta_model import build_meta_model
from decentra.runtime.devices import is_out_of_memory

ROW_TOKENS = 8
WEIGHT_SCALE = 0.02


class _ReachedLastLayer(Exception):
    """Ends a forward pass early, with the hidden states as its argument."""


def check_can_pack(config: PreTrainedConfig, device: str, dtype: torch.dtype) -> None:
    """Raises ConfigError if packed rows would see each other on this device.

    Args:
        config: The model's configuration.
        device: The device to train on, which determines the kernels.
        dtype: The dtype that training computes in.
    """
    problem = _find_problem(config, "cpu", torch.float32)
    if problem and device.startswith("cuda"):  # Some layers stop at a boundary only in a kernel.
        problem = _find_problem(config, device, dtype)
    if problem:
        raise ConfigError(f"{problem}; pass --sft packing=false")


def _find_problem(config: PreTrainedConfig, device: str, dtype: torch.dtype) -> str | None:
    model = build_meta_model(config, dtype=dtype)
    name = type(model).__name__
    try:
        is_isolated = _isolates_rows(model, device, dtype)
    except Exception as error:  # A model can raise any exception for inputs that it does not take.
        if is_out_of_memory(error):
            raise
        return f"{name} fails on packed rows ({error!s:.400})"
    return None if is_isolated else f"{name} would let each packed row see the rows before it"


@torch.enable_grad()
@torch.random.fork_rng(devices=[])  # Dropout must not change the random state of training.
def _isolates_rows(model: PreTrainedModel, device: str, dtype: torch.dtype) -> bool:
    _fill_weights(model, device, dtype)
    model.set_experts_implementation("eager")  # Grouped kernels need a copy of each expert.
    collate = DataCollatorForLanguageModeling(pad_token_id=0, padding_free=True)
    row = {"input_ids": list(range(2 * ROW_TOKENS)), "seq_lengths": [ROW_TOKENS] * 2}
    batch = {
        key: value.to(device) if isinstance(value, Tensor) else value
        for key, value in collate([row]).items()
        if key != "labels"
    }
    embeddings: list[Tensor] = []

    def record_embeddings(_layer: nn.Module, _inputs: Any, output_BTD: Tensor) -> Tensor:
        embeddings.append(output_BTD.detach().requires_grad_())
        return embeddings[-1].clone()

    def stop(_layer: nn.Module, _inputs: Any, output: Any) -> None:
        raise _ReachedLastLayer(output if isinstance(output, Tensor) else output[0])

    model.get_input_embeddings().register_forward_hook(record_embeddings)
    for layer in _find_last_new_layer(model):
        layer.register_forward_hook(stop)
    with torch.autocast(torch.device(device).type, dtype, enabled=dtype != torch.float32):
        try:
            outputs = model.train()(**batch, use_cache=False).logits
        except _ReachedLastLayer as reached:
            (outputs,) = reached.args
    second_row = outputs.narrow(outputs.shape.index(2 * ROW_TOKENS), ROW_TOKENS, ROW_TOKENS)
    (gradient_BTD,) = torch.autograd.grad(second_row.float().sin().sum(), embeddings[0])
    if not gradient_BTD.isfinite().all():
        raise ArithmeticError("the gradient is not finite")
    return not gradient_BTD[:, :ROW_TOKENS].any()


def _find_last_new_layer(model: PreTrainedModel) -> Iterator[nn.Module]:
    """Yields the layer after which only known kinds of layers follow, if the layers are a list."""
    config = model.config.get_text_config()
    with suppress(AttributeError, StopIteration):
        layers = next(
            module
            for module in model.get_decoder().modules()
            if isinstance(module, nn.ModuleList) and len(module) == config.num_hidden_layers
        )
        layer_types = getattr(config, "layer_types", None) or [None] * len(layers)
        kinds = [
            (layer_type, set(map(type, layer.modules())))
            for layer_type, layer in zip(layer_types, layers, strict=False)
        ]
        # Some models alternate local and global attention without saying so in `layer_types`.
        yield layers[max(min(1, len(layers) - 1), *map(kinds.index, kinds))]


def _fill_weights(model: PreTrainedModel, device: str, dtype: torch.dtype) -> None:
    """Makes all weights views of one random vector, which is as long as the largest matrix."""
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, torch.zeros_like(buffer, device="cpu"))
    model.initialize_weights()  # Computes the buffers, such as RoPE frequencies.

    tables = [module for module in model.modules() if isinstance(module, nn.Embedding)]
    tables.append(model.get_output_embeddings())
    views = []
    for module in model.modules():
        for name, weight in module.named_parameters(recurse=False):
            shape = weight.shape
            strides = [*[0] * (weight.ndim - 2), *shape[-1:], 1][-weight.ndim :][: weight.ndim]
            if module in tables and weight.ndim == 2:
                strides = [1, 1]  # Overlapping rows, because only a few of them are read.
            views.append((module, name, shape, strides))
    length = max(1 + int(math.sumprod(shape, strides)) for *_, shape, strides in views)
    values = torch.empty(length, dtype=dtype, device=device)
    values.normal_(std=WEIGHT_SCALE, generator=torch.Generator(device).manual_seed(0))
    for module, name, shape, strides in views:
        view = values.as_strided(shape, strides)
        is_scale = len(shape) < 2 and "bias" not in name
        setattr(module, name, nn.Parameter(view + 1 if is_scale else view, requires_grad=False))
    model.to(device)
