"""Per-expert LoRA adapters, with conversion to and from the PEFT file format.

In an MoE model, a peer may train only a subset of the experts. transformers stacks all experts of a
layer in one fused tensor. PEFT can adapt such a tensor only as a whole (`target_parameters`), and
it materialises the adapted tensor in every forward pass. Peers therefore train MoE models with this
module's LoRA implementation, and the result is exported in PEFT format.

Only B is trained (FFA-LoRA, arXiv 2403.12313). A is seeded by the layer name, so it is identical
on all peers, and averaging the B matrices is equivalent to averaging the weight updates `B @ A`.
All experts in a layer share one A per projection.

Shapes: T tokens, E experts, R rank, O outputs, I inputs.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
import torch.nn.functional as F
from torch import Tensor, nn
lazy from peft import LoraConfig, get_peft_model
lazy from peft.tuners.lora.layer import LoraLayer, ParamWrapper
lazy from transformers import Conv1D, PreTrainedConfig, PreTrainedModel

from decentra.errors import ConfigError
from decentra.hub.files import save_tensors
from decentra.hub.sanitiser import ADAPTER_WEIGHTS, MAX_RANK
from decentra.models.building import META, build_empty
from decentra.models.checkpoints import ChangeTensor
from decentra.models.hf.adapter_config import add_lora, check_adapter_size, peft_loader_settings
from decentra.models.hf.adapter_loading import check_tensors_fit
from decentra.models.hf.architecture import adapter_targets
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.moe.experts import (
    fused_modules,
    projection_names,
    projection_stacks,
)
from decentra.models.moe.layers import ProjectionStack
from decentra.models.new_adapter import draw_lora_a
from decentra.models.size import find_unsplittable_reason
lazy from decentra.models.hf.types import Model

# A fixed alpha lets one learning rate work for all ranks (LoRA, arXiv 2106.09685, section 4.1).
DENSE_ALPHA = 16

_EXPERT_NUMBER = re.compile(r"\.\d+(?=\.(gate_up|up|down)_proj$)")


class LoRA(nn.Module):
    """A LoRA adapter for a non-expert linear layer, computing `x @ A.T @ B.T`."""

    A: Tensor

    def __init__(self, a_RI: Tensor, num_outputs: int) -> None:
        super().__init__()
        self.register_buffer("A", a_RI, persistent=False)
        self.B = nn.Parameter(a_RI.new_zeros(num_outputs, len(a_RI)))
        self.is_enabled = True

    def forward(self, x_TI: Tensor, y_TO: Tensor) -> Tensor:
        """Returns the base layer output `y_TO` plus the adapter output."""
        if not self.is_enabled:
            return y_TO
        low_rank_TR = F.linear(x_TI.to(self.A.dtype), self.A)
        return y_TO + F.linear(low_rank_TR, self.B).to(y_TO.dtype)


def make_lora_config(
    meta_model: PreTrainedModel,
    rank: int,
    targets: Collection[str] = (),
    *,
    with_dense: bool = False,
) -> LoraConfig:
    """Returns the `peft.LoraConfig` for a new adapter.

    In a dense model, the adapter can target the linear layers of the transformer blocks. In an MoE
    model, it can target the expert projections and the attention projections.

    Args:
        meta_model: The model with fused experts, usually on the meta device.
        rank: The LoRA rank. The scale is 1 for MoE models and `DENSE_ALPHA / rank` otherwise.
        targets: Name suffixes of the layers to adapt. Defaults to all supported layers.
        with_dense: If True, the targets must include a non-expert layer. If False, non-expert
            layers are excluded from the default targets.

    Raises:
        ConfigError: If the rank is out of range or the targets do not match the model.
    """
    if not 1 <= rank <= MAX_RANK:
        raise ConfigError(f"--lora-rank: expected 1 to {MAX_RANK}, got {rank}")
    has_experts = find_unsplittable_reason(meta_model) is None
    projections = _expert_projections(meta_model) if has_experts else []
    layers = _attention_layers(meta_model) if has_experts else adapter_targets(meta_model)
    if targets:
        for target in targets:
            _require_match([*projections, *layers], [target], "layers of this model")
        if has_experts:
            _require_match(projections, targets, "at least one expert projection")
        if with_dense:
            _require_match(layers, targets, "at least one non-expert layer")
        projections = _matching(projections, targets)
        layers = _matching(layers, targets)
    elif not with_dense:
        layers = []
    is_transposed = any(isinstance(meta_model.get_submodule(name), Conv1D) for name in layers)
    return LoraConfig(
        r=rank,
        lora_alpha=rank if has_experts else DENSE_ALPHA,
        target_modules=layers,
        target_parameters=projections or None,
        fan_in_fan_out=is_transposed,
        task_type="CAUSAL_LM",
    )


def _matching(names: Collection[str], targets: Collection[str]) -> list[str]:
    suffixes = tuple(f".{target}" for target in targets)
    return [name for name in names if f".{name}".endswith(suffixes)]


def _require_match(names: Collection[str], targets: Collection[str], expected: str) -> None:
    if not _matching(names, targets):
        choices = sorted({name.rpartition(".")[2] for name in names})
        raise ConfigError(
            f"--lora-targets: expected {expected}, got {','.join(targets)!r:.80}; "
            f"choose from {', '.join(choices)}"
        )


def _expert_projections(meta_model: PreTrainedModel) -> list[str]:
    """Returns the expert projection names without a layer prefix, such as "experts.down_proj"."""
    names = set()
    for path, fused in fused_modules(meta_model).items():
        module_name = path.rpartition(".")[2]
        for projection in projection_names(fused):
            names.add(f"{module_name}.{projection}")
    return sorted(names)


def build_adapted_meta_model(model_config: PreTrainedConfig, config: LoraConfig) -> Model:
    """Builds the model on the meta device and adds the adapter defined by `make_lora_config`.

    Raises:
        ConfigError: If the adapter is not compatible with the model.
    """
    if config.target_parameters:
        model = build_empty(model_config, device=META)
        add_adapters(model, config)
        return model
    try:
        return add_lora(build_meta_model(model_config), config)
    except ValueError as error:
        raise ConfigError(
            "PEFT cannot add an adapter to this model; use --full to train all of its weights: "
            f"{error!s:.300}"
        ) from None


def _attention_layers(model: PreTrainedModel) -> list[str]:
    """Returns the names of the linear layers in the text decoder's attention modules."""
    linear_layers: set[nn.Module] = set()
    for module in model.get_decoder().modules():
        if type(module).__name__.endswith("Attention"):
            # Match the exact type, because a subclass may override `forward`.
            linear_layers.update(layer for layer in module.children() if type(layer) is nn.Linear)
    return [name for name, module in model.named_modules() if module in linear_layers]


def add_adapters(
    model: PreTrainedModel, config: LoraConfig, max_parameters: int | None = None
) -> None:
    """Freezes a model with per-expert modules and adds adapters with a trainable, all-zero B.

    As in PEFT, `model.save_pretrained` then saves only the adapter, and `model.disable_adapter()`
    is a context manager that temporarily restores the base model's behaviour.

    Args:
        model: A model created by `building.build_empty` or converted by `building.replace_experts`.
        config: The configuration returned by `make_lora_config`.
        max_parameters: The maximum number of adapter parameters. Set this limit when the
            configuration is untrusted.

    Raises:
        ConfigError: If the configuration does not match the model.
        IntegrityError: If the adapters would have more than `max_parameters` parameters.
    """
    if not isinstance(config.r, int) or not 1 <= config.r <= MAX_RANK:
        raise ConfigError(f"expected an adapter of rank 1 to {MAX_RANK}, got {config.r!r:.40}")
    targets = [name.rpartition(".")[2] for name in config.target_parameters or ()]
    all_stacks = projection_stacks(model)
    stacks = {name: all_stacks[name] for name in _matching(all_stacks, targets)}
    linears = _linear_layers(model, config.target_modules or ())
    if max_parameters is not None:
        widths = [len(stack.matrices) * sum(stack.shape) for stack in stacks.values()]
        widths += [linear.out_features + linear.in_features for linear in linears.values()]
        check_adapter_size(config.r * sum(widths), max_parameters)

    model.requires_grad_(False)
    for name, stack in stacks.items():
        stack.add_adapter(
            _get_matrix_a_like(stack.matrices[0].weight, name, config.r, stack.shape[1])
        )
    for name, linear in linears.items():
        a_RI = _get_matrix_a_like(linear.weight, name, config.r, linear.in_features)
        linear.lora = LoRA(a_RI, linear.out_features)
        linear.register_forward_hook(_apply_lora)
    model.save_pretrained = partial(_save_adapter, model, config)  # type: ignore[method-assign]
    model.disable_adapter = partial(_adapters_disabled, model)  # type: ignore[assignment]


def _linear_layers(model: PreTrainedModel, names: Collection[str]) -> dict[str, nn.Linear]:
    modules = dict(model.named_modules())
    for name in names:
        if not isinstance(modules.get(name), nn.Linear):
            raise ConfigError(
                f"the adapter targets a linear layer that is not in the model: {name:.200}"
            )
    return {name: modules[name] for name in names}


def _get_matrix_a_like(weight: Tensor, path: str, rank: int, num_inputs: int) -> Tensor:
    """Returns the fixed A matrix for the layer at `path`, on the same device as `weight`."""
    if weight.is_meta:
        return torch.empty(rank, num_inputs, device=META)
    return _matrix_a(path, rank, num_inputs).to(weight.device)


def _matrix_a(path: str, rank: int, num_inputs: int) -> Tensor:
    """Returns the fixed A matrix (fp32 [R, I]) for the layer or expert projection at `path`."""
    return draw_lora_a(f"{_EXPERT_NUMBER.sub('', path)}.lora.A", (rank, num_inputs))


def _apply_lora(linear: Any, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    adapted_output: Tensor = linear.lora(inputs[0], output)
    return adapted_output


@contextmanager
def _adapters_disabled(model: nn.Module) -> Iterator[None]:
    adapters = [module for module in model.modules() if isinstance(module, LoRA | ProjectionStack)]
    for adapter in adapters:
        adapter.is_enabled = False
    try:
        yield
    finally:
        for adapter in adapters:
            adapter.is_enabled = True


def _save_adapter(
    model: PreTrainedModel, config: LoraConfig, save_directory: str | Path, **_ignored: Any
) -> None:
    """Saves the adapter in PEFT format. Replaces `save_pretrained` for `Trainer.save_model`."""
    folder = Path(save_directory)
    replace(config, **peft_loader_settings(model.config.to_dict())).save_pretrained(str(folder))
    b_matrices = {}
    for name, parameter in model.named_parameters():
        if name.endswith(".lora.B"):
            b_matrices[name] = parameter.detach().cpu()
    write_adapter(folder, model.config, config, b_matrices)


def write_adapter(
    folder: Path,
    model_config: PreTrainedConfig,
    config: LoraConfig,
    b_matrices: Mapping[str, Tensor],
) -> None:
    """Writes the adapter weights in PEFT format, without adapter_config.json.

    Args:
        folder: The output folder, which must exist.
        model_config: The base model's configuration.
        config: The configuration returned by `make_lora_config`.
        b_matrices: The B matrices [O, R], keyed by the parameter names from `add_adapters`.
    """
    tensors = {}
    for layer in peft_layers(model_config, config):
        a_RI = _matrix_a(layer.paths[0], config.r, layer.num_inputs)
        b_ORE = torch.stack([b_matrices[f"{path}.lora.B"].float() for path in layer.paths], dim=-1)
        # In PEFT's layout, the expert index varies slowest in A and fastest in B.
        tensors[f"{layer.name}.lora_A.weight"] = a_RI.repeat(len(layer.paths), 1)
        tensors[f"{layer.name}.lora_B.weight"] = b_ORE.flatten(1, 2)
    save_tensors(folder / ADAPTER_WEIGHTS, tensors)


def read_b_matrices(
    tensors: Mapping[str, Tensor], model_config: PreTrainedConfig, config: LoraConfig
) -> dict[str, Tensor] | None:
    """Extracts the B matrices from PEFT adapter tensors (the inverse of `write_adapter`).

    Args:
        tensors: The tensors in the adapter file, in fp32.
        model_config: The base model's configuration.
        config: The adapter's `peft.LoraConfig`.

    Returns:
        The B matrices [O, R], keyed by the parameter names from `add_adapters`. Returns None if the
        adapter's A matrices, ranks or scale differ from what `add_adapters` would create.

    Raises:
        ConfigError: If an adapter tensor is missing or does not match the model.
    """
    layers = list(peft_layers(model_config, config))
    if config.rank_pattern or any(layer.scale != 1 for layer in layers):
        return None
    check_peft_tensors(tensors, layers, "the adapter")
    b_matrices = {}
    for layer in layers:
        num_experts = len(layer.paths)
        a_RI = _matrix_a(layer.paths[0], config.r, layer.num_inputs)
        if not torch.equal(tensors[f"{layer.name}.lora_A.weight"], a_RI.repeat(num_experts, 1)):
            return None
        b_ORE = tensors[f"{layer.name}.lora_B.weight"].view(-1, config.r, num_experts)
        for number, path in enumerate(layer.paths):
            b_matrices[f"{path}.lora.B"] = b_ORE[..., number]
    return b_matrices


@torch.no_grad()
def load_adapter(model: PreTrainedModel, config: LoraConfig, folder: Path) -> None:
    """Loads an adapter saved by `write_adapter` or PEFT into a model.

    Args:
        model: A model on which `add_adapters` has been called.
        config: The configuration returned by `make_lora_config`.
        folder: The adapter's folder.

    Raises:
        ConfigError: If an adapter tensor is missing or does not match the model.
    """
    # `add_adapters` uses the same rank for all layers.
    layers = [replace(layer, rank=config.r) for layer in peft_layers(model.config, config)]
    tensors = safetensors.torch.load_file(folder / ADAPTER_WEIGHTS)
    check_peft_tensors(tensors, layers, str(folder))

    stacks = projection_stacks(model)
    for layer in layers:
        num_experts = len(layer.paths)
        a_ERI = tensors[f"{layer.name}.lora_A.weight"].view(num_experts, config.r, layer.num_inputs)
        b_ORE = tensors[f"{layer.name}.lora_B.weight"].view(-1, config.r, num_experts)
        first = layer.paths[0]
        owner: Any = stacks.get(_EXPERT_NUMBER.sub("", first))
        owner = owner or model.get_submodule(f"{first}.lora")
        is_a_shared = bool((a_ERI == a_ERI[0]).all())
        owner.A = (a_ERI[0] if is_a_shared else a_ERI).to(owner.A, copy=True)
        for number, path in enumerate(layer.paths):
            model.get_parameter(f"{path}.lora.B").copy_(layer.scale * b_ORE[..., number])


@dataclass(frozen=True)
class PeftLayer:
    """Describes one adapted layer in PEFT's layout.

    Attributes:
        name: The layer's name in the PEFT file.
        paths: The corresponding decentra module paths: one per expert, or a single linear layer.
        num_inputs: The number of input features per module, I.
        num_outputs: The number of output features per module, O.
        rank: The LoRA rank per module, R.
        scale: The factor by which PEFT multiplies `B @ A`.
        is_transposed: Whether the weight has shape [I, O], as in GPT-2.
    """

    name: str
    paths: list[str]
    num_inputs: int
    num_outputs: int
    rank: int
    scale: float
    is_transposed: bool


def peft_layers(model_config: PreTrainedConfig, config: LoraConfig) -> Iterator[PeftLayer]:
    """Yields the layers that PEFT adapts for this configuration.

    PEFT's layer names depend on the order in which it wraps the layers. To get the exact names,
    this function applies PEFT to a model on the meta device.
    """
    with torch.device("meta"):
        peft_model = get_peft_model(build_meta_model(model_config), deepcopy(config))
    for name, layer in peft_model.named_modules():
        if not isinstance(layer, LoraLayer):
            continue
        path = name.removeprefix("base_model.model.").replace(".base_layer", "")
        paths = [path]
        if isinstance(layer, ParamWrapper):
            numbers = range(layer.num_experts)
            paths = [f"{path}.{number}.{layer.parameter_name}" for number in numbers]
        yield PeftLayer(
            name=name,
            paths=paths,
            num_inputs=layer.in_features or 0,
            num_outputs=layer.out_features or 0,
            rank=layer.r["default"],
            scale=layer.scaling["default"],
            is_transposed=getattr(layer, "fan_in_fan_out", False),
        )


def check_peft_tensors(
    tensors: Mapping[str, Tensor], layers: Collection[PeftLayer], origin: str
) -> None:
    """Raises ConfigError unless `tensors` holds exactly one correctly shaped A and B per layer."""
    expected = {}
    for layer in layers:
        total_rank = len(layer.paths) * layer.rank
        expected[f"{layer.name}.lora_A.weight"] = (total_rank, layer.num_inputs)
        expected[f"{layer.name}.lora_B.weight"] = (layer.num_outputs, total_rank)
    actual = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    check_tensors_fit(actual, expected, origin)


def b_matrix_changes(b_matrices: Mapping[str, Tensor]) -> dict[str, ChangeTensor]:
    """Maps the name of each adapted weight W to a function that computes `W + B @ A`.

    Args:
        b_matrices: The B matrices [O, R], keyed by the parameter names from `add_adapters`.
    """

    def merge(path: str, weight_OI: Tensor) -> Tensor:
        b_OR = b_matrices[f"{path}.lora.B"]
        a_RI = _matrix_a(path, b_OR.shape[1], weight_OI.shape[1])
        return add_product(b_OR, a_RI, weight_OI)

    paths = [name.removesuffix(".lora.B") for name in b_matrices]
    return {f"{path}.weight": partial(merge, path) for path in paths}


def add_product(left: Tensor, right: Tensor, weight: Tensor) -> Tensor:
    """Returns `weight + left @ right` in fp32."""
    return weight.to(torch.float32, copy=True).addmm_(left, right)
