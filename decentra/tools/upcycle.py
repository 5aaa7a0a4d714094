"""Makes a mixture out of dense models, or a larger mixture out of smaller ones. No I/O.

Tensors have the names of `models.checkpoints.tensor_shapes`.

Shapes: E experts, D hidden.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.parts import ReadTensor, seeded

# A dense family, and the mixture in transformers that is the same except for its experts.
MIXTURE_OF = {"qwen3": "qwen3_moe", "llama": "mixtral", "mistral": "mixtral"}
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
MAX_EXPERTS = 4096
BALANCING_LOSS_WEIGHT = 0.01
# The standard deviation of router rows that tell experts apart and weigh them nearly alike.
EQUAL_ROWS_STD = 0.02

_EXPERT = re.compile(r"(?P<block>.+)\.experts\.(?P<number>\d+)\.(?P<tensor>.+)")
_ROUTER = re.compile(r"\.(gate|router)\.(\w+\.)?(weight|bias)$")


def grown(
    config: Any,
    num_experts: int,
    top_k: int | None = None,
    *,
    num_models: int = 1,
    noise: float = 0.0,
) -> tuple[Any, bool]:
    """Plans the larger model.

    Args:
        config: The configuration of the source models.
        num_experts: The experts in a layer of the result.
        top_k: The experts of a token. Default: 2 for a dense source, else all copies of those that
            the source chose.
        num_models: The number of source models.
        noise: See `Upcycled`.

    Returns:
        Its configuration, and whether it computes the same as the source.

    Raises:
        ConfigError: This family cannot be upcycled, or the numbers do not fit.
    """
    num_before = _count_experts(config)
    num_given = num_models * num_before
    if num_experts <= num_before or num_experts % num_given:
        raise ConfigError(
            f"experts: expected a multiple of the {num_given} there are, "
            f"and more than {num_before}, got {num_experts}"
        )
    if num_experts > MAX_EXPERTS:
        raise ConfigError(f"experts: expected at most {MAX_EXPERTS}, got {num_experts}")
    if not 0 <= noise < math.inf:
        raise ConfigError(f"noise: expected a number of 0 or more, got {noise}")
    if top_k is not None and top_k > num_experts:
        raise ConfigError(f"top-k: expected at most the {num_experts} experts, got {top_k}")
    has_equal_copies = num_models == 1 and not noise

    if config.model_type in MIXTURE_OF:
        larger = _mixture_config(config, num_experts, top_k or 2)
        return larger, has_equal_copies and _normalizes_weights(larger)

    exact_top_k = num_experts // num_before * config.num_experts_per_tok
    top_k = top_k or exact_top_k
    if has_equal_copies and top_k != exact_top_k:
        raise ConfigError(
            f"equal copies are always chosen together: give --noise 0.01, or --top-k {exact_top_k}"
        )
    larger = deepcopy(config)
    setattr(larger, NUM_EXPERTS_KEY[config.model_type], num_experts)
    larger.num_experts_per_tok = top_k
    return larger, has_equal_copies


@dataclass(frozen=True)
class Upcycled:
    """The tensors of the larger model. Calling it with a name computes one, in the source's dtype.

    Experts are copies (arXiv 2212.05055). Of several models each gives its own experts, and the
    shared parameters are their mean (arXiv 2403.07816).

    Attributes:
        models: Read the tensors of the source models.
        config: The configuration of those.
        larger: The configuration from `grown`.
        noise: The standard deviation of what is added to copies, in units of the tensor's own.
        seed: For the noise, and for a new router.
    """

    models: Sequence[ReadTensor]
    config: Any
    larger: Any
    noise: float = 0.0
    seed: int = 0

    def __call__(self, name: str) -> Tensor:
        expert = _EXPERT.fullmatch(name)
        if expert is not None:
            number = int(expert["number"])
            copy = self._copy_expert(expert["block"], number, expert["tensor"])
            return self._add_noise(name, copy) if number else copy
        if _ROUTER.search(name):
            return self._new_router(name) if self._is_dense else self._copy_router(name)
        tensors = [read(name) for read in self.models]
        if len(tensors) == 1:
            return tensors[0]
        return torch.stack(tensors).float().mean(dim=0).to(tensors[0].dtype)

    @property
    def _is_dense(self) -> bool:
        return self.config.model_type in MIXTURE_OF

    def _copy_expert(self, block: str, number: int, tensor: str) -> Tensor:
        """The source models take turns, and each goes through its experts in order."""
        turn, model_number = divmod(number, len(self.models))
        read = self.models[model_number]
        if not self._is_dense:
            return read(f"{block}.experts.{turn % _count_experts(self.config)}.{tensor}")
        if tensor == "gate_up_proj.weight":
            return torch.cat([read(f"{block}.gate_proj.weight"), read(f"{block}.up_proj.weight")])
        down = read(f"{block}.down_proj.weight")
        if _normalizes_weights(self.larger):
            return down
        # The expert is weighted with its probability, which a new router makes about 1 / E.
        return down * _count_experts(self.larger)

    def _new_router(self, name: str) -> Tensor:
        hidden_size = self.config.hidden_size
        # Rows as large as in a new model: with smaller ones the copies would stay alike.
        std = hidden_size**-0.5 if _normalizes_weights(self.larger) else EQUAL_ROWS_STD
        shape = (_count_experts(self.larger), hidden_size)
        rows_ED = std * torch.randn(shape, generator=seeded(self.seed, name))
        dtype = self.models[0](name.replace(".gate.", ".down_proj.")).dtype
        return rows_ED.to(dtype)

    def _copy_router(self, name: str) -> Tensor:
        """Gives each expert the row of the expert that it copies."""
        rows = torch.stack([read(name) for read in self.models], dim=1).flatten(0, 1)
        num_copies = _count_experts(self.larger) // len(rows)
        return self._add_noise(name, torch.cat([rows] * num_copies))

    def _add_noise(self, name: str, tensor: Tensor) -> Tensor:
        if not self.noise:
            return tensor
        values = tensor.float()
        draws = torch.randn(values.shape, generator=seeded(self.seed, name))
        return (values + self.noise * values.std() * draws).to(tensor.dtype)


def _count_experts(config: Any) -> int:
    """Returns 1 for a dense model. Raises ConfigError for a family that cannot be upcycled."""
    if config.model_type in MIXTURE_OF:
        return 1
    if config.model_type not in NUM_EXPERTS_KEY:
        raise ConfigError(
            f"a model of type {config.model_type!r} cannot be upcycled. That works for the dense "
            f"types {', '.join(MIXTURE_OF)}, and for the mixtures {', '.join(NUM_EXPERTS_KEY)}"
        )
    return int(getattr(config, NUM_EXPERTS_KEY[config.model_type]))


def _normalizes_weights(mixture: Any) -> bool:
    """Whether the weights of a token's experts add up to 1. In Mixtral they always do."""
    return bool(getattr(mixture, "norm_topk_prob", True))


def _mixture_config(dense: Any, num_experts: int, top_k: int) -> Any:
    from transformers import CONFIG_MAPPING
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    model_type = MIXTURE_OF[dense.model_type]
    config_class = CONFIG_MAPPING[model_type]
    known = {*config_class.__dataclass_fields__, "head_dim", "tie_word_embeddings"}
    values = dense.to_dict()
    del values["model_type"]

    unsupported = [key for key in ("attention_bias", "mlp_bias") if values.get(key)]
    unsupported = [key for key in unsupported if key not in known]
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
    settings["router_aux_loss_coef"] = BALANCING_LOSS_WEIGHT
    if model_type == "qwen3_moe":
        settings["moe_intermediate_size"] = dense.intermediate_size
        settings["norm_topk_prob"] = top_k > 1  # a weight that is always 1 has no gradient
        settings["use_sliding_window"] = False
    return config_class(**settings)
