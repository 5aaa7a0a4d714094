"""A model that is trained from scratch: its default shape, initial weights and training loss.

Shapes: B batch, T tokens, V vocabulary, D hidden, N = B * T.
"""

from __future__ import annotations

import difflib
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from math import sqrt
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decentra.deltas.fragments.tensor_kinds import is_hidden_matrix, is_router
from decentra.errors import ConfigError
from decentra.models.building import CPU, EXACT, build_empty, write_tensor
from decentra.models.checkpoints import tensor_shapes
from decentra.models.hf import transformers_internals
from decentra.models.hf.pretrained import build_meta_model, check_is_causal_lm, config_from_bytes
from decentra.models.moe import routers
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.seeding import make_generator

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

# A Qwen3-MoE of 1.45 M parameters that reads bytes.
DEFAULT_CONFIG: Mapping[str, Any] = {
    "model_type": "qwen3_moe",
    "vocab_size": 256,
    "hidden_size": 128,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "moe_intermediate_size": 96,
    "num_experts": 8,
    "num_experts_per_tok": 2,
    "norm_topk_prob": True,
    "max_position_embeddings": 1024,
    "router_aux_loss_coef": routers.BALANCING_WEIGHT,
}
# The standard deviation of a hidden matrix, in units of 1 / sqrt(inputs). It was the best of
# those tried: tests/bench/LOG.md, "initial weights".
HIDDEN_SCALE = 0.5
EMBEDDING_STD_DIVISOR = 128  # an untied embedding has a standard deviation of sqrt(D) over this
EARLY_EXIT_WEIGHT = 0.5
Z_LOSS_WEIGHT = 0.001
IGNORE_INDEX = -100  # a label that `cross_entropy` skips


def make_config(values: Mapping[str, Any]) -> PreTrainedConfig:
    """Returns the configuration of transformers for a run's `model.config`.

    Its weight of the balancing loss is at least `routers.BALANCING_WEIGHT`.

    Args:
        values: A whole config.json if it has a `model_type`; else changes to `DEFAULT_CONFIG`.

    Raises:
        ConfigError: transformers has no such model, or it is not a causal language model.
    """
    from transformers import CONFIG_MAPPING

    if "model_type" not in values:
        check_keys(DEFAULT_CONFIG, values)
        values = {**DEFAULT_CONFIG, **values}
    model_type = str(values["model_type"])
    if model_type not in CONFIG_MAPPING:
        raise ConfigError(f"model.config: transformers has no model_type {model_type!r:.60}")
    config = config_from_bytes(json.dumps(values).encode())
    if not getattr(config, "is_encoder_decoder", False):
        config = config.get_text_config()  # text trains no other part of a multimodal model
    check_is_causal_lm(config)
    config.architectures = [type(build_meta_model(config)).__name__]
    config.dtype = torch.float32
    if hasattr(config, "router_aux_loss_coef"):
        # With the 0.001 that most families name, a sixth of a new model's experts starve.
        config.router_aux_loss_coef = max(config.router_aux_loss_coef, routers.BALANCING_WEIGHT)
    return config


def check_keys(config: Mapping[str, Any], changes: Iterable[str]) -> None:
    """Raises ConfigError for a key that neither this config.json nor its class has.

    transformers accepts any key, so a misspelled one would silently change nothing.
    """
    defaults = config_from_bytes(json.dumps(dict(config)).encode())
    known = {*config, *defaults.to_dict(), *defaults.attribute_map}
    for key in sorted(set(changes) - known):
        close_matches = difflib.get_close_matches(key, known, n=1)
        hint = f"see {type(defaults).__name__}"
        if close_matches:
            hint = f"did you mean '{close_matches[0]}'?"
        raise ConfigError(f"unknown key 'model.config.{key:.60}'; {hint}")


def build_model(
    config: PreTrainedConfig,
    seed: int,
    storage: FrozenStorage = EXACT,
    device: torch.device = CPU,
) -> PreTrainedModel:
    """Returns a model with its initial weights, which follow from `seed`. Its experts are frozen.

    `decentra.Swarm` unfreezes a peer's own experts; outside a run, `unfreeze_experts` does.

    Args:
        config: From `make_config`.
        seed: The run's seed.
        storage: The format and place of frozen experts.
        device: Where the model computes.
    """
    model = build_empty(config, storage, device=device)
    draw_weights(model, seed)
    return model


def draw_weights(model: PreTrainedModel, seed: int) -> None:
    """Gives a model from `build_empty` the initial weights that follow from `seed`."""
    parts = [*model.modules(), *model.parameters()]
    transformers_internals.mark_initialised(parts, is_initialised=False)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model.initialize_weights()  # for norms, biases and whatever else a family has
    for name, shape in tensor_shapes(build_meta_model(model.config)).items():
        std = _init_std(model, name, shape)
        if std is not None:
            values = torch.empty(shape).normal_(0.0, std, generator=make_generator(seed, name))
            write_tensor(model, name, values)


def _init_std(model: PreTrainedModel, name: str, shape: tuple[int, ...]) -> float | None:
    """Returns the standard deviation of a new matrix, or None to keep transformers' values."""
    path, _, key = name.rpartition(".")
    if len(shape) != 2 or key != "weight":
        return None
    owner = model.get_submodule(path)
    config = model.config.get_text_config()
    num_inputs = shape[1]
    if owner is model.get_input_embeddings():
        is_also_head = owner.weight is model.get_output_embeddings().weight
        if is_also_head:
            return 1.0 / sqrt(num_inputs)
        return sqrt(num_inputs) / EMBEDDING_STD_DIVISOR
    if owner is model.get_output_embeddings() or is_router(name):
        return 1.0 / sqrt(num_inputs)
    if not is_hidden_matrix(name, shape):
        return None
    writes_residual_stream = path.endswith(("o_proj", "down_proj"))
    depth = 2 * config.num_hidden_layers if writes_residual_stream else 1
    return HIDDEN_SCALE / sqrt(num_inputs * depth)


class TrainingLoss(NamedTuple):
    """The loss of one batch.

    Attributes:
        total: The cross entropy plus the auxiliary losses. Its gradient trains the model.
        cross_entropy: The next-token loss in nats per token, which is reported.
    """

    total: Tensor
    cross_entropy: Tensor


def training_loss(
    model: nn.Module,
    batch: Mapping[str, Any],
    *,
    has_early_exits: bool = False,
    router_aux_loss_coef: float | None = None,
) -> TrainingLoss:
    """Returns the next-token loss and the total with the weighted auxiliary losses.

    These are the balancing loss and the z-loss of `moe.routers`, and the early-exit loss after a
    random layer (arXiv 2404.16710, section 4.1.2).

    Args:
        model: A causal language model of transformers, or DDP around one.
        batch: The model's inputs, and `labels`, int64 [B, T], which are not shifted yet.
        has_early_exits: Whether to add the early-exit loss.
        router_aux_loss_coef: The weight of the balancing loss; default: see `balancing_weight`.
    """
    unwrapped = cast("PreTrainedModel", getattr(model, "module", model))
    config = unwrapped.config.get_text_config()
    if router_aux_loss_coef is None:
        router_aux_loss_coef = routers.balancing_weight(config)
    inputs = dict(batch)
    targets_N = F.pad(inputs.pop("labels")[:, 1:], (0, 1), value=IGNORE_INDEX).flatten()
    exits_early = has_early_exits and config.num_hidden_layers > 1
    early_exit = _early_exit(unwrapped) if exits_early else nullcontext()
    with early_exit, routers.record_routing(unwrapped) as calls:
        output = model(**inputs, use_cache=False)

    # In fp32 whatever autocast chose: bf16 would round the loss that people compare.
    logits = output.logits.float().flatten(0, 1)
    last_NV, *early_exits = logits.split(len(targets_N))
    cross_entropy = F.cross_entropy(last_NV, targets_N)
    total = cross_entropy
    for early_NV in early_exits:
        total = total + EARLY_EXIT_WEIGHT * F.cross_entropy(early_NV, targets_N)
    if calls:
        balancing_loss = routers.balancing_loss(calls, inputs.get("attention_mask"))
        total = total + router_aux_loss_coef * balancing_loss
        total = total + Z_LOSS_WEIGHT * routers.z_loss(calls)
    return TrainingLoss(total, cross_entropy)


@contextmanager
def _early_exit(model: PreTrainedModel) -> Iterator[None]:
    """Appends the hidden states after a random layer to the batch that leaves the last layer.

    So the model applies its own final norm, head and scaling to both, whatever its family.
    """
    layers: nn.ModuleList = model.get_decoder().layers
    exit_layer = layers[int(torch.randint(len(layers) - 1, ()))]
    kept: list[Tensor] = []

    def keep(_layer: nn.Module, _inputs: object, hidden_BTD: Tensor) -> None:
        kept.append(hidden_BTD)

    def append(_layer: nn.Module, _inputs: object, hidden_BTD: Tensor) -> Tensor:
        return torch.cat([hidden_BTD, *kept])

    with exit_layer.register_forward_hook(keep), layers[-1].register_forward_hook(append):
        yield
