"""Upcycles dense models into a mixture-of-experts (MoE) model, or MoE models into a larger one.

Experts are initialized as copies of the source's feed-forward layers (sparse upcycling,
arXiv 2212.05055). With several sources, each source contributes experts and the dense parameters
are averaged (Branch-Train-MiX, arXiv 2403.07816).

Tensor names follow `models.checkpoints.tensor_shapes`. This module does no I/O.

Shapes: E experts, D hidden size.
"""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor
lazy from transformers import CONFIG_MAPPING
lazy from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from decentra.errors import ConfigError
from decentra.ids import MAX_EXPERTS
from decentra.models.checkpoints import ReadTensor
from decentra.models.moe.routers import BALANCING_WEIGHT
from decentra.models.seeding import make_generator

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

# Maps a dense model type to the transformers MoE type that differs from it only in the experts.
MIXTURE_TYPE_BY_DENSE_TYPE = {"qwen3": "qwen3_moe", "llama": "mixtral", "mistral": "mixtral"}
# Maps each supported MoE type to its config key for the number of experts. These types use softmax
# top-k routing, so the copies of an expert split the original expert's routing weight.
NUM_EXPERTS_KEY = {
    "qwen3_moe": "num_experts",
    "qwen2_moe": "num_experts",
    "olmoe": "num_experts",
    "mixtral": "num_local_experts",
    "granitemoe": "num_local_experts",
    "gpt_oss": "num_local_experts",
}
DEFAULT_TOP_K = 2  # for a dense source
# Noise breaks symmetry: identical experts with identical router rows get identical gradients.
DUPLICATE_NOISE = 0.01
# The router initialization scale if routing weights are not normalized (top-1 routing). The experts
# are then scaled by E, which assumes a routing probability near 1 / E, so the logits must be small.
NEAR_UNIFORM_ROUTER_STD = 0.02

_EXPERT = re.compile(r"(?P<block>.+)\.experts\.(?P<number>\d+)\.(?P<tensor>.+)")
_ROUTER = re.compile(r"\.(gate|router)\.(\w+\.)?(weight|bias)$")


@dataclass(frozen=True)
class UpcyclingPlan:
    """The architecture and initialization settings of an upcycled model.

    Attributes:
        config: The upcycled model's configuration.
        is_exact: Whether the upcycled model has the same outputs as the source, up to rounding.
        noise: The noise scale to pass to `UpcycledReader`.
    """

    config: PreTrainedConfig
    is_exact: bool
    noise: float


def plan_upcycling(
    config: PreTrainedConfig,
    num_experts: int,
    top_k: int | None = None,
    *,
    num_models: int = 1,
    noise: float | None = None,
) -> UpcyclingPlan:
    """Validates the upcycling settings and returns the plan for the upcycled model.

    Args:
        config: The configuration of the source models.
        num_experts: The number of experts per layer in the upcycled model.
        top_k: The number of active experts per token. Defaults to 2 for a dense source. For an
            MoE source, defaults to the source's top-k times the growth factor of the expert count.
        num_models: The number of source models.
        noise: The relative standard deviation of the noise added to copied tensors. Defaults to
            `DUPLICATE_NOISE` if the experts of an MoE source are duplicated, because their router
            rows are duplicated too and the copies would get identical gradients. Otherwise 0.

    Raises:
        ConfigError: If the model type cannot be upcycled or a setting is invalid.
    """
    num_existing_experts = _count_experts(config)
    num_source_experts = num_models * num_existing_experts
    if num_experts <= num_existing_experts or num_experts % num_source_experts:
        raise ConfigError(
            f"--experts must be greater than {num_existing_experts} and a multiple of "
            f"{num_source_experts} (the total number of source experts), got {num_experts}"
        )
    if num_experts > MAX_EXPERTS:
        raise ConfigError(f"--experts must be at most {MAX_EXPERTS}, got {num_experts}")
    is_dense = config.model_type in MIXTURE_TYPE_BY_DENSE_TYPE
    has_duplicates = not is_dense and num_experts > num_source_experts
    if noise is None:
        noise = DUPLICATE_NOISE if has_duplicates else 0.0
    if not 0 <= noise < math.inf:
        raise ConfigError(f"--noise must be finite and non-negative, got {noise}")
    if top_k is not None and top_k > num_experts:
        raise ConfigError(f"--top-k must not exceed --experts ({num_experts}), got {top_k}")
    is_exact = num_models == 1 and not noise

    if is_dense:
        mixture_config = _make_mixture_config(config, num_experts, top_k or DEFAULT_TOP_K)
        is_exact = is_exact and _normalizes_weights(mixture_config)
    else:
        exact_top_k = num_experts // num_existing_experts * config.num_experts_per_tok
        mixture_config = deepcopy(config)
        setattr(mixture_config, NUM_EXPERTS_KEY[config.model_type], num_experts)
        mixture_config.num_experts_per_tok = top_k or exact_top_k
        is_exact = is_exact and mixture_config.num_experts_per_tok == exact_top_k
    if mixture_config.num_experts_per_tok == 1 and _normalizes_weights(mixture_config):
        raise ConfigError(
            f"--top-k must be at least 2 for {mixture_config.model_type}: its routing weights are "
            "normalized, so with top-1 routing the router gets no gradient"
        )
    if has_duplicates and not noise:
        warnings.warn(
            "with --noise 0, duplicated experts will remain identical during training", stacklevel=1
        )
    return UpcyclingPlan(mixture_config, is_exact, noise)


@dataclass(frozen=True)
class UpcycledReader:
    """A callable that computes a tensor of the upcycled model from the tensor's name.

    Returned tensors have the source model's dtype.

    Attributes:
        models: One tensor reader per source model.
        source_config: The configuration of the source models.
        target_config: The configuration from `plan_upcycling`.
        noise: The standard deviation of the Gaussian noise added to copied tensors, relative to
            each tensor's standard deviation.
        seed: The random seed for the noise and for router initialization.
    """

    models: Sequence[ReadTensor]
    source_config: PreTrainedConfig
    target_config: PreTrainedConfig
    noise: float = 0.0
    seed: int = 0

    def __call__(self, name: str) -> Tensor:
        expert = _EXPERT.fullmatch(name)
        if expert is not None:
            number = int(expert["number"])
            copy = self._copy_expert(expert["block"], number, expert["tensor"])
            return copy if number == 0 else self._add_noise(name, copy)
        if _ROUTER.search(name):
            return self._draw_router(name) if self._is_source_dense else self._copy_router(name)
        tensors = [read(name) for read in self.models]
        if len(tensors) == 1:
            return tensors[0]
        return torch.stack(tensors).float().mean(dim=0).to(tensors[0].dtype)

    @property
    def _is_source_dense(self) -> bool:
        return self.source_config.model_type in MIXTURE_TYPE_BY_DENSE_TYPE

    def _copy_expert(self, block: str, number: int, tensor: str) -> Tensor:
        """Returns an expert tensor, copied round-robin from the source models and their experts."""
        copy_number, model_number = divmod(number, len(self.models))
        read = self.models[model_number]
        if not self._is_source_dense:
            source_expert = copy_number % _count_experts(self.source_config)
            return read(f"{block}.experts.{source_expert}.{tensor}")
        if tensor == "gate_up_proj.weight":
            return torch.cat([read(f"{block}.gate_proj.weight"), read(f"{block}.up_proj.weight")])
        down = read(f"{block}.down_proj.weight")
        if _normalizes_weights(self.target_config):
            return down
        # Compensate for the routing probability, which is about 1 / E with a new router.
        return down * _count_experts(self.target_config)

    def _draw_router(self, name: str) -> Tensor:
        hidden_size = self.source_config.hidden_size
        # With normalized routing weights, any router preserves the output, so use the standard
        # scale. A smaller scale would weight the copies almost equally and slow their
        # specialization. Without normalization, see `NEAR_UNIFORM_ROUTER_STD`.
        std: float = hidden_size**-0.5
        if not _normalizes_weights(self.target_config):
            std = NEAR_UNIFORM_ROUTER_STD
        shape = (_count_experts(self.target_config), hidden_size)
        rows_ED = std * torch.randn(shape, generator=make_generator(self.seed, name))
        dtype = self.models[0](name.replace(".gate.", ".down_proj.")).dtype
        return rows_ED.to(dtype)

    def _copy_router(self, name: str) -> Tensor:
        """Builds a router tensor in which each expert gets its source expert's row, plus noise."""
        rows = torch.stack([read(name) for read in self.models], dim=1).flatten(0, 1)
        num_copies = _count_experts(self.target_config) // len(rows)
        return self._add_noise(name, torch.cat([rows] * num_copies))

    def _add_noise(self, name: str, tensor: Tensor) -> Tensor:
        if not self.noise:
            return tensor
        values = tensor.float()
        draws = torch.randn(values.shape, generator=make_generator(self.seed, name))
        return (values + self.noise * values.std() * draws).to(tensor.dtype)


def _count_experts(config: PreTrainedConfig) -> int:
    """Returns the number of experts, or 1 if dense. Raises ConfigError for unsupported types."""
    if config.model_type in MIXTURE_TYPE_BY_DENSE_TYPE:
        return 1
    if config.model_type not in NUM_EXPERTS_KEY:
        raise ConfigError(
            f"a model of type {config.model_type!r} cannot be upcycled. Upcycling supports the "
            f"dense types {', '.join(MIXTURE_TYPE_BY_DENSE_TYPE)} "
            f"and the MoE types {', '.join(NUM_EXPERTS_KEY)}"
        )
    return int(getattr(config, NUM_EXPERTS_KEY[config.model_type]))


def _normalizes_weights(mixture: PreTrainedConfig) -> bool:
    """Returns whether top-k routing weights are normalized to sum to 1, as Mixtral always does."""
    return bool(getattr(mixture, "norm_topk_prob", True))


def _make_mixture_config(dense: PreTrainedConfig, num_experts: int, top_k: int) -> PreTrainedConfig:
    model_type = MIXTURE_TYPE_BY_DENSE_TYPE[dense.model_type]
    config_class = CONFIG_MAPPING[model_type]
    known_keys = {*config_class.__dataclass_fields__, "head_dim", "tie_word_embeddings"}
    values = dense.to_dict()
    del values["model_type"]

    biases = [key for key in ("attention_bias", "mlp_bias") if values.get(key)]
    unsupported = [key for key in biases if key not in known_keys]
    if "sliding_attention" in values.get("layer_types", ()):
        unsupported.append("layer_types")
    if unsupported:
        raise ConfigError(
            f"this model cannot be upcycled: its config.json sets {unsupported[0]}, "
            f"which {model_type} does not support"
        )

    settings = {key: value for key, value in values.items() if key in known_keys}
    settings["architectures"] = [MODEL_FOR_CAUSAL_LM_MAPPING_NAMES[model_type]]
    settings[NUM_EXPERTS_KEY[model_type]] = num_experts
    settings["num_experts_per_tok"] = top_k
    settings["router_aux_loss_coef"] = BALANCING_WEIGHT
    if model_type == "qwen3_moe":
        settings["moe_intermediate_size"] = dense.intermediate_size
        settings["norm_topk_prob"] = top_k > 1  # a weight that is always 1 has no gradient
        settings["use_sliding_window"] = False
    return config_class(**settings)
