"""Upcycling: makes a mixture from dense models, or a larger mixture from smaller ones. No I/O.

Experts start as copies of the source's feed-forward layers (sparse upcycling, arXiv 2212.05055).
Of several sources each gives its own experts, and the dense parameters are their mean
(Branch-Train-MiX, arXiv 2403.07816).

Tensors have the names of `models.checkpoints.tensor_shapes`.

Shapes: E experts, D hidden.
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

from decentra.errors import ConfigError
from decentra.ids import MAX_EXPERTS
from decentra.models.checkpoints import ReadTensor
from decentra.models.moe.routers import BALANCING_WEIGHT
from decentra.models.seeding import make_generator

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

# A dense family, and the mixture in transformers that is the same except for its experts.
MIXTURE_TYPE_BY_DENSE_TYPE = {"qwen3": "qwen3_moe", "llama": "mixtral", "mistral": "mixtral"}
# The mixtures that can grow, each with its key for the number of experts. Their routers take a
# softmax and the top k, so copies of an expert share the weight that it had.
NUM_EXPERTS_KEY = {
    "qwen3_moe": "num_experts",
    "qwen2_moe": "num_experts",
    "olmoe": "num_experts",
    "mixtral": "num_local_experts",
    "granitemoe": "num_local_experts",
    "gpt_oss": "num_local_experts",
}
DEFAULT_TOP_K = 2  # for a dense source
# Equal experts with equal router rows get the same gradients, so they would never grow apart.
TWIN_NOISE = 0.01
# The standard deviation of router rows that tell experts apart and weigh them nearly alike.
NEAR_UNIFORM_ROUTER_STD = 0.02

_EXPERT = re.compile(r"(?P<block>.+)\.experts\.(?P<number>\d+)\.(?P<tensor>.+)")
_ROUTER = re.compile(r"\.(gate|router)\.(\w+\.)?(weight|bias)$")


@dataclass(frozen=True)
class UpcyclingPlan:
    """The shape of an upcycled model.

    Attributes:
        config: Its configuration.
        is_exact: It computes the same function as the source, up to rounding.
        noise: For `UpcycledReader`.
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
    """Checks the settings, and returns the shape of the upcycled model.

    Args:
        config: The configuration of the source models.
        num_experts: The experts in a layer of the result.
        top_k: The experts of a token. Default: 2 for a dense source, else all copies of those that
            the source chose.
        num_models: The number of source models.
        noise: See `UpcycledReader`. Default: `TWIN_NOISE` where a mixture's experts are copied.

    Raises:
        ConfigError: This family cannot be upcycled, or the numbers do not fit.
    """
    num_before = _count_experts(config)
    num_source_experts = num_models * num_before
    if num_experts <= num_before or num_experts % num_source_experts:
        raise ConfigError(
            f"experts: expected a multiple of the {num_source_experts} there are, "
            f"and more than {num_before}, got {num_experts}"
        )
    if num_experts > MAX_EXPERTS:
        raise ConfigError(f"experts: expected at most {MAX_EXPERTS}, got {num_experts}")
    is_dense = config.model_type in MIXTURE_TYPE_BY_DENSE_TYPE
    has_twins = not is_dense and num_experts > num_source_experts
    if noise is None:
        noise = TWIN_NOISE if has_twins else 0.0
    if not 0 <= noise < math.inf:
        raise ConfigError(f"noise: expected a number of 0 or more, got {noise}")
    if top_k is not None and top_k > num_experts:
        raise ConfigError(f"top-k: expected at most the {num_experts} experts, got {top_k}")
    is_exact = num_models == 1 and not noise

    if is_dense:
        larger = _make_mixture_config(config, num_experts, top_k or DEFAULT_TOP_K)
        is_exact = is_exact and _normalizes_weights(larger)
    else:
        exact_top_k = num_experts // num_before * config.num_experts_per_tok
        larger = deepcopy(config)
        setattr(larger, NUM_EXPERTS_KEY[config.model_type], num_experts)
        larger.num_experts_per_tok = top_k or exact_top_k
        is_exact = is_exact and larger.num_experts_per_tok == exact_top_k
    if larger.num_experts_per_tok == 1 and _normalizes_weights(larger):
        raise ConfigError(
            f"--top-k 1: in {larger.model_type} a single expert always has the weight 1, so the "
            "router could not learn; give 2 or more"
        )
    if has_twins and not noise:
        warnings.warn("with --noise 0, copies of an expert stay equal in training", stacklevel=1)
    return UpcyclingPlan(larger, is_exact, noise)


@dataclass(frozen=True)
class UpcycledReader:
    """Computes a tensor of the upcycled model when it is called with its name.

    The tensor has the dtype of the source.

    Attributes:
        models: Read the tensors of the source models.
        source_config: The configuration of the source models.
        target_config: The configuration from `plan_upcycling`.
        noise: The standard deviation of what is added to copies, in units of the tensor's own.
        seed: For the noise, and for a new router.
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
        """The source models take turns, and each goes through its experts in order."""
        turn, model_number = divmod(number, len(self.models))
        read = self.models[model_number]
        if not self._is_source_dense:
            source_expert = turn % _count_experts(self.source_config)
            return read(f"{block}.experts.{source_expert}.{tensor}")
        if tensor == "gate_up_proj.weight":
            return torch.cat([read(f"{block}.gate_proj.weight"), read(f"{block}.up_proj.weight")])
        down = read(f"{block}.down_proj.weight")
        if _normalizes_weights(self.target_config):
            return down
        # The expert is weighted with its probability, which a new router makes about 1 / E.
        return down * _count_experts(self.target_config)

    def _draw_router(self, name: str) -> Tensor:
        hidden_size = self.source_config.hidden_size
        # Rows as large as in a new model: with smaller ones the copies would stay alike.
        std: float = hidden_size**-0.5
        if not _normalizes_weights(self.target_config):
            std = NEAR_UNIFORM_ROUTER_STD
        shape = (_count_experts(self.target_config), hidden_size)
        rows_ED = std * torch.randn(shape, generator=make_generator(self.seed, name))
        dtype = self.models[0](name.replace(".gate.", ".down_proj.")).dtype
        return rows_ED.to(dtype)

    def _copy_router(self, name: str) -> Tensor:
        """Gives each expert the row of the expert that it copies."""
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
    """Returns 1 for a dense model. Raises ConfigError for a family that cannot be upcycled."""
    if config.model_type in MIXTURE_TYPE_BY_DENSE_TYPE:
        return 1
    if config.model_type not in NUM_EXPERTS_KEY:
        raise ConfigError(
            f"a model of type {config.model_type!r} cannot be upcycled. That works for the dense "
            f"types {', '.join(MIXTURE_TYPE_BY_DENSE_TYPE)}, "
            f"and for the mixtures {', '.join(NUM_EXPERTS_KEY)}"
        )
    return int(getattr(config, NUM_EXPERTS_KEY[config.model_type]))


def _normalizes_weights(mixture: PreTrainedConfig) -> bool:
    """Returns whether the weights of a token's experts add up to 1. In Mixtral they always do."""
    return bool(getattr(mixture, "norm_topk_prob", True))


def _make_mixture_config(dense: PreTrainedConfig, num_experts: int, top_k: int) -> PreTrainedConfig:
    from transformers import CONFIG_MAPPING
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    model_type = MIXTURE_TYPE_BY_DENSE_TYPE[dense.model_type]
    config_class = CONFIG_MAPPING[model_type]
    known = {*config_class.__dataclass_fields__, "head_dim", "tie_word_embeddings"}
    values = dense.to_dict()
    del values["model_type"]

    biases = [key for key in ("attention_bias", "mlp_bias") if values.get(key)]
    unsupported = [key for key in biases if key not in known]
    if "sliding_attention" in values.get("layer_types", ()):
        unsupported.append("layer_types")
    if unsupported:
        raise ConfigError(
            f"this model cannot be upcycled: its config.json sets {unsupported[0]}, "
            f"which {model_type} does not have"
        )

    settings = {key: value for key, value in values.items() if key in known}
    settings["architectures"] = [MODEL_FOR_CAUSAL_LM_MAPPING_NAMES[model_type]]
    settings[NUM_EXPERTS_KEY[model_type]] = num_experts
    settings["num_experts_per_tok"] = top_k
    settings["router_aux_loss_coef"] = BALANCING_WEIGHT
    if model_type == "qwen3_moe":
        settings["moe_intermediate_size"] = dense.intermediate_size
        settings["norm_topk_prob"] = top_k > 1  # a weight that is always 1 has no gradient
        settings["use_sliding_window"] = False
    return config_class(**settings)
