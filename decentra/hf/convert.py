"""Translates between Hugging Face's ``config.json`` and ``ModelSpec``, and between their tensor
names and ours. Reads no files.

Defaults and older keys are resolved by the configuration classes of transformers. ``CLASSES`` lists
the model types that this decoder computes exactly. A dense model is a mixture of one expert:
``mlp.gate_proj`` is expert 0's, and its router has one row.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any

import torch

from decentra.config import ModelSpec, RopeScaling, parse_config
from decentra.errors import ConfigError
from decentra.model.decoder import Decoder

# model_type -> the fields of ModelSpec that its class fixes and config.json does not name
CLASSES: dict[str, dict[str, Any]] = {
    "qwen3": {"qk_norm": "head"},
    "llama": {"qk_norm": "none"},
    "mistral": {"qk_norm": "none"},
    "qwen2": {"qk_norm": "none", "qkv_bias": True},
    "smollm3": {"qk_norm": "none"},
    "gemma3_text": {
        "qk_norm": "head",
        "sandwich_norm": True,
        "zero_centered_norm": True,
        "scale_embeddings": True,
    },
    "mixtral": {"qk_norm": "none"},
    "qwen3_moe": {"qk_norm": "head"},
    "olmoe": {"qk_norm": "all"},
}
_DENSE = {"num_experts": 1, "num_experts_per_token": 1, "aux_loss_weight": 0.0}
_KEYS = {
    "vocab_size": "vocab_size",
    "hidden_size": "hidden_size",
    "num_layers": "num_hidden_layers",
    "num_heads": "num_attention_heads",
    "num_kv_heads": "num_key_value_heads",
    "head_dim": "head_dim",
    "expert_hidden_size": "intermediate_size",
    "hidden_act": "hidden_act",
    "rms_norm_eps": "rms_norm_eps",
    "max_seq_len": "max_position_embeddings",
    "tie_word_embeddings": "tie_word_embeddings",
    "num_experts": "num_experts",
    "num_experts_per_token": "num_experts_per_tok",
    "norm_topk_prob": "norm_topk_prob",
    "aux_loss_weight": "router_aux_loss_coef",
    "sliding_window": "sliding_window",
    "query_pre_attn_scalar": "query_pre_attn_scalar",
}
_OTHER_KEYS = {
    "gemma3_text": {"hidden_act": "hidden_activation"},
    "mixtral": {"num_experts": "num_local_experts"},
    "qwen3_moe": {"expert_hidden_size": "moe_intermediate_size"},
}
# Settings that change what a model computes, with the values that this decoder has.
_OURS: dict[str, tuple[Any, ...]] = {
    "clip_qkv": (None,),
    "attention_bias": (False, None),
    "mlp_bias": (False, None),
    "decoder_sparse_step": (1, None),
    "mlp_only_layers": ([], None),
    "attn_logit_softcapping": (None,),
    "final_logit_softcapping": (None,),
    "use_bidirectional_attention": (False, None),
    "quantization_config": (None,),
}
# transformers warns of marks outside the vocabulary
_NO_MARKS = {"bos_token_id": None, "eos_token_id": None, "pad_token_id": None}
_FOR_TRAINING = {"aux_loss_weight", "z_loss_weight", "bias_rate", "elastic"}
_MAX_LAYERS = 512  # ModelSpec refuses more


@cache
def _class_of(kind: str) -> Any:
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING

    return CONFIG_MAPPING[kind]


@cache
def _keys_of(kind: str) -> dict[str, str]:
    """Field of ModelSpec -> key in config.json, for what this class lets config.json choose."""
    extra = ("head_dim",) if kind == "qwen3_moe" else ()  # it reads the key without declaring it
    known = {*_class_of(kind).__dataclass_fields__, *extra}
    return {
        field: key for field, key in (_KEYS | _OTHER_KEYS.get(kind, {})).items() if key in known
    }


def spec_from(config: Mapping[str, Any]) -> ModelSpec:
    """The shape of a model of a stock class. Raises ConfigError: another architecture, with the
    reason why it is not the same function.
    """
    return parse_config(ModelSpec, _fields_from(config), "config.json")


def _fields_from(config: Mapping[str, Any]) -> dict[str, Any]:
    """Every field of the spec, not yet checked."""
    kind = str(config.get("model_type"))[:80]
    if kind not in CLASSES:
        raise ConfigError(
            f"model_type {kind!r}: our decoder computes {', '.join(CLASSES)}; 'decentra init RUN --model' fine-tunes all that transformers loads"
        )
    if isinstance(num_layers := config.get("num_hidden_layers"), int) and num_layers > _MAX_LAYERS:
        raise ConfigError(
            f"config.json: num_hidden_layers is {num_layers}, expected at most {_MAX_LAYERS}"
        )
    try:
        read = _class_of(kind).from_dict({**config, **_NO_MARKS})
        fields = (
            dict(ModelSpec())
            | _DENSE
            | {field: getattr(read, key, None) for field, key in _keys_of(kind).items()}
            | CLASSES[kind]
        )
        fields["num_kv_heads"] = fields["num_kv_heads"] or read.num_attention_heads
        if "head_dim" not in _keys_of(kind) or not getattr(read, "head_dim", None):
            fields["head_dim"] = read.hidden_size // read.num_attention_heads
        if fields["query_pre_attn_scalar"] == fields["head_dim"]:
            fields["query_pre_attn_scalar"] = None
        fields |= _rope_in(read.rope_parameters)
        types = _layer_types_in(read)
    except ConfigError:
        raise
    except Exception as error:  # the classes check values with exceptions of many kinds
        raise ConfigError(
            f"config.json: transformers cannot read it as {kind}: {' '.join(str(error).split())[:300]}"
        ) from None
    for key, ours in _OURS.items():
        if (value := getattr(read, key, ours[0])) not in ours:
            raise ConfigError(
                f"config.json: {key} = {str(value)[:80]}, this decoder computes {ours[0]!r}"
            )
    if "sliding_attention" not in types:
        fields |= {"sliding_window": None, "rope_local_base_freq": None}
    return fields | {"layer_types": _shortest_pattern(types)}


def _rope_in(given: Mapping[str, Any]) -> dict[str, Any]:
    """Rotary positions; in some classes layers differ by their type."""
    local, given = given.get("sliding_attention"), given.get("full_attention", given)
    for one in (given, local or {}):
        if (kind := one.get("rope_type", "default")) not in (
            "default",
            "dynamic",
            "linear",
            "llama3",
        ) or (one is local and kind != "default"):
            raise ConfigError(
                f"config.json: rope_type {str(kind)[:80]!r}; this decoder has default, linear and llama3, and default in sliding windows"
            )
        if one.get("partial_rotary_factor") not in (None, 1.0):
            raise ConfigError(
                f"config.json: partial_rotary_factor = {one['partial_rotary_factor']}, this decoder computes 1.0"
            )
    scaling = None
    # dynamic differs from default behind the model's context only
    if given.get("rope_type") in ("linear", "llama3"):
        scaling = parse_config(
            RopeScaling,
            {key: given[key] for key in RopeScaling.model_fields if key in given},
            "config.json: rope_parameters",
        )
    return {
        "rope_theta": given["rope_theta"],
        "rope_local_base_freq": local and local["rope_theta"],
        "rope_scaling": scaling,
    }


def _layer_types_in(read: Any) -> list[str]:
    """The kind of attention of each layer."""
    sliding = "sliding_attention" if getattr(read, "sliding_window", None) else "full_attention"
    types = [
        str(one) for one in getattr(read, "layer_types", None) or [sliding] * read.num_hidden_layers
    ]
    if has_rope := getattr(read, "no_rope_layers", None):
        if "sliding_attention" in types:
            raise ConfigError(
                "config.json: use_sliding_window = True in layers without positions, which this decoder does not have"
            )
        types = ["full_attention" if one else "no_rope" for one in has_rope]
    return types[: read.num_hidden_layers]


def _shortest_pattern(types: Sequence[str]) -> tuple[str, ...]:
    """The shortest sequence that gives ``types`` when repeated."""
    lengths = (
        n
        for n in range(1, len(types) + 1)
        if all(one == types[place % n] for place, one in enumerate(types))
    )
    return tuple(types[: next(lengths, 0)])


def config_of(spec: ModelSpec) -> dict[str, Any]:
    """``config.json`` under which transformers loads the weights. Raises ConfigError where no stock
    class computes the same.
    """
    return _config_as(stock_class(spec), spec)


def _config_as(kind: str, spec: ModelSpec) -> dict[str, Any]:
    """The nearest that a stock class comes to ``spec``, in keys that transformers 4 and 5 read."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    known, keys = _class_of(kind).__dataclass_fields__, _keys_of(kind)
    config = {
        "architectures": [MODEL_FOR_CAUSAL_LM_MAPPING_NAMES[kind]],
        "model_type": kind,
        "use_cache": True,
        "dtype": "float32",
    }
    config |= {key: getattr(spec, field) for field, key in keys.items()} | {
        "rope_theta": spec.rope_theta
    }
    if spec.rope_scaling is not None:
        is_llama3 = spec.rope_scaling.rope_type == "llama3"
        config["rope_scaling"] = spec.rope_scaling.model_dump(
            include=None if is_llama3 else {"rope_type", "factor"}
        )
    if spec.rope_local_base_freq is not None:
        config["rope_local_base_freq"] = spec.rope_local_base_freq
    if "query_pre_attn_scalar" in keys:
        config["query_pre_attn_scalar"] = spec.query_pre_attn_scalar or spec.head_dim
    types = [spec.layer_type(layer) for layer in range(spec.num_layers)]
    if "no_rope_layers" in known:
        config["no_rope_layers"] = [int(one != "no_rope") for one in types]
    elif "layer_types" in known:
        config["layer_types"] = [
            "sliding_attention" if one == "sliding_attention" else "full_attention" for one in types
        ]
    if "use_sliding_window" in known:
        config["use_sliding_window"] = "sliding_attention" in types
    return config


@lru_cache(64)
def stock_class(spec: ModelSpec) -> str:
    """The ``model_type`` under which transformers computes the same. Raises ConfigError where there
    is none.
    """
    fields = {}
    for kind in CLASSES:
        with suppress(ConfigError):  # a shape that the class refuses
            fields[kind] = _fields_from(_config_as(kind, spec))
    if not fields:
        raise ConfigError(
            f"no stock class of transformers has a model of {spec.hidden_size} channels and {spec.num_heads} heads"
        )
    nearest = min(fields, key=lambda kind: len(_differing(spec, fields[kind])))
    if differing := _differing(spec, fields[nearest]):
        shown = ", ".join(
            f"{name} = {fields[nearest][name]!r} and this model {getattr(spec, name)!r}"
            for name in differing
        )
        raise ConfigError(
            f"no stock class of transformers computes this model: the nearest, {nearest}, has {shown}"
        )
    return nearest


def _differing(spec: ModelSpec, fields: Mapping[str, Any]) -> list[str]:
    """Fields that make equal weights give other logits."""
    without_effect = _FOR_TRAINING | ({"norm_topk_prob"} if spec.num_experts == 1 else set())
    return [
        name
        for name, value in fields.items()
        if name not in without_effect and getattr(spec, name) != value
    ]


_EXPERT = re.compile(
    r"^(model\.layers\.\d+)\.mlp\.experts\.(\d+)\.(gate_proj|up_proj|down_proj)\.weight$"
)
_ROUTER = re.compile(r"^(model\.layers\.\d+)\.mlp\.gate\.weight$")
_NORM = re.compile(r"^(model\.layers\.\d+)\.(\w+_layernorm)\.weight$")
_MIXTRAL_PARTS = {"gate_proj": "w1", "up_proj": "w3", "down_proj": "w2"}
_GEMMA_NORMS = {
    "input_layernorm": "input_layernorm",
    "post_self_attn_layernorm": "post_attention_layernorm",
    "post_attention_layernorm": "pre_feedforward_layernorm",
    "post_mlp_layernorm": "post_feedforward_layernorm",
}


def names_of(spec: ModelSpec, ours: Iterable[str]) -> dict[str, str | None]:
    """Our parameter name -> that of a checkpoint of its stock class. None: not in it, and made here
    (a router with one row, zeros).
    """
    kind = stock_class(spec)
    return {name: _their_name(kind, name) for name in ours}


def _their_name(kind: str, name: str) -> str | None:
    expert, router = _EXPERT.match(name), _ROUTER.match(name)
    if "num_experts" not in _keys_of(kind):
        norm = _NORM.match(name) if kind == "gemma3_text" else None
        ours = f"{norm[1]}.{_GEMMA_NORMS[norm[2]]}.weight" if norm else name
        return None if router else f"{expert[1]}.mlp.{expert[3]}.weight" if expert else ours
    if kind == "mixtral" and router:
        return f"{router[1]}.block_sparse_moe.gate.weight"
    if kind == "mixtral" and expert:
        return (
            f"{expert[1]}.block_sparse_moe.experts.{expert[2]}.{_MIXTRAL_PARTS[expert[3]]}.weight"
        )
    return name


def layout_of(
    spec: ModelSpec, names: Iterable[str], before: Mapping[str, Any] = {}
) -> tuple[dict[str, Any], dict[str, str | None]]:
    """config.json and names in the file; a model that is of no stock class keeps its own, and
    decentra alone reads it.

    ``before``: the config.json of the model that this one was made of. It stays as it is where it
    still says the shape; else its dtype and the numbers of its special tokens are taken over.
    """
    with suppress(ConfigError):
        return _config_after(before, spec), names_of(spec, names)
    return {"model_type": "decentra"}, {name: name for name in names}


def _config_after(before: Mapping[str, Any], spec: ModelSpec) -> dict[str, Any]:
    config = config_of(spec)
    with suppress(ConfigError):
        if not _differing(spec, dict(spec_from(before))):
            return {
                "dtype" if key == "torch_dtype" else key: value for key, value in before.items()
            }
    return config | {
        key: before[key]
        for key in ("bos_token_id", "eos_token_id", "pad_token_id", "dtype")
        if before.get(key) is not None
    }


@lru_cache(8)
def parameter_shapes(spec: ModelSpec) -> dict[str, tuple[int, ...]]:
    """Every parameter of the decoder of ``spec``, under our name for it, which is Qwen3-MoE's."""
    with torch.device("meta"):
        return {
            name: tuple(parameter.shape) for name, parameter in Decoder(spec).named_parameters()
        }
