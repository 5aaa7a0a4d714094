"""The default configuration, construction and loss of a model that is trained from scratch.

Shapes: B batch, T tokens, D hidden.
"""

import difflib
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
lazy from transformers import CONFIG_MAPPING, PreTrainedConfig, PreTrainedModel

from decentra.errors import ConfigError
from decentra.models.building import CPU, EXACT, build_empty, load_tensors
from decentra.models.head_loss import HeadLoss
from decentra.models.hf.meta_model import build_meta_model, check_is_causal_lm, config_from_bytes
from decentra.models.moe import routers
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.output_head import IGNORE_INDEX
from decentra.models.random_weights import RandomWeights

# A byte-level Qwen3-MoE with 1.45 M parameters.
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
EARLY_EXIT_WEIGHT = 0.5
Z_LOSS_WEIGHT = 0.001


def make_config(values: Mapping[str, Any]) -> PreTrainedConfig:
    """Builds a transformers configuration from a run's `model.config` settings.

    The load-balancing loss coefficient is raised to at least `routers.BALANCING_WEIGHT`.

    Args:
        values: A complete config.json if it contains `model_type`, and otherwise overrides for
            `DEFAULT_CONFIG`.

    Raises:
        ConfigError: If the model type is unknown or is not a causal language model.
    """
    if "model_type" not in values:
        check_keys(DEFAULT_CONFIG, values)
        values = {**DEFAULT_CONFIG, **values}
    model_type = str(values["model_type"])
    if model_type not in CONFIG_MAPPING:
        raise ConfigError(f"model.config: transformers has no model_type {model_type!r:.60}")
    config = config_from_bytes(json.dumps(values).encode())
    if not getattr(config, "is_encoder_decoder", False):
        config = config.get_text_config()  # text data trains only the text model
    check_is_causal_lm(config)
    config.architectures = [type(build_meta_model(config)).__name__]
    config.dtype = torch.float32
    if hasattr(config, "router_aux_loss_coef"):
        # The common default of 0.001 balances too weakly for training from scratch: a sixth of the
        # experts receive too few tokens.
        config.router_aux_loss_coef = max(config.router_aux_loss_coef, routers.BALANCING_WEIGHT)
    return config


def check_keys(config: Mapping[str, Any], changes: Iterable[str]) -> None:
    """Raises ConfigError if a key in `changes` is not defined by `config` or its config class.

    transformers accepts arbitrary keys, so a misspelled key would otherwise be silently ignored.
    """
    defaults = config_from_bytes(json.dumps(dict(config)).encode())
    known_keys = {*config, *defaults.to_dict(), *defaults.attribute_map}
    for key in sorted(set(changes) - known_keys):
        close_matches = difflib.get_close_matches(key, known_keys, n=1)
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
    """Returns a model with frozen experts and weights initialised from `seed`.

    In a run, `decentra.Swarm` unfreezes the experts that are assigned to this peer. To train the
    model outside a run, call `unfreeze_experts`.

    Args:
        config: The configuration returned by `make_config`.
        seed: The run's random seed.
        storage: The storage format and location of frozen experts.
        device: The compute device.
    """
    model = build_empty(config, storage, device=device)
    draw_weights(model, seed)
    return model


def draw_weights(model: PreTrainedModel, seed: int) -> None:
    """Initialises the weights of a model created by `build_empty`, using `seed`."""
    weights = RandomWeights(model.config, seed)
    load_tensors(model, weights.shapes, weights.read)


class TrainingLoss(NamedTuple):
    """The loss of one batch.

    Attributes:
        total: The cross entropy plus the auxiliary losses. Call `backward` on this loss.
        cross_entropy: The next-token loss in nats per token, used for reporting.
    """

    total: Tensor
    cross_entropy: Tensor


def training_loss(
    model: nn.Module,
    batch: Mapping[str, Any],
    *,
    has_early_exits: bool = False,
    router_aux_loss_coef: float | None = None,
    head_loss: HeadLoss | None = None,
) -> TrainingLoss:
    """Computes the next-token loss and the total loss, which adds weighted auxiliary losses.

    The auxiliary losses are the load-balancing loss and z-loss from `moe.routers`, and an optional
    early-exit loss at a randomly chosen layer (arXiv 2404.16710, section 4.1.2).

    Args:
        model: A transformers causal language model, optionally wrapped in DDP.
        batch: The model inputs, including unshifted `labels` (int64 [B, T]).
        has_early_exits: Whether to add the early-exit loss.
        router_aux_loss_coef: The load-balancing loss coefficient. Defaults to the value from
            `routers.balancing_weight`.
        head_loss: The model's `HeadLoss`. Creating one costs a forward pass on a single token.
    """
    unwrapped = cast("PreTrainedModel", getattr(model, "module", model))
    config = unwrapped.config.get_text_config()
    if router_aux_loss_coef is None:
        router_aux_loss_coef = routers.balancing_weight(config)
    head_loss = head_loss or HeadLoss(unwrapped)
    inputs = dict(batch)
    targets_BT = F.pad(inputs.pop("labels")[:, 1:], (0, 1), value=IGNORE_INDEX)
    head_loss.prepare()  # its forward pass must not be recorded
    exits_early = has_early_exits and config.num_hidden_layers > 1
    early_exit = _early_exit(unwrapped) if exits_early else nullcontext()
    with early_exit, routers.record_routing(unwrapped) as calls:
        cross_entropy, *early_losses = head_loss(model, inputs, targets_BT)

    total = cross_entropy
    for early_loss in early_losses:
        total = total + EARLY_EXIT_WEIGHT * early_loss
    if calls:
        losses = routers.router_losses(calls, inputs.get("attention_mask"), head_loss.compiler)
        total = total + router_aux_loss_coef * losses.balancing + Z_LOSS_WEIGHT * losses.z
    return TrainingLoss(total, cross_entropy)


@contextmanager
def _early_exit(model: PreTrainedModel) -> Iterator[None]:
    """Concatenates a random layer's output to the last layer's output along the batch dimension.

    The model then applies its final norm, output head and logit scaling to both outputs, so no
    architecture-specific code is needed.
    """
    layers: nn.ModuleList = model.get_decoder().layers
    exit_layer = layers[int(torch.randint(len(layers) - 1, ()))]
    captured: list[Tensor] = []

    def keep(_layer: nn.Module, _inputs: object, hidden_BTD: Tensor) -> None:
        captured.append(hidden_BTD)

    def append(_layer: nn.Module, _inputs: object, hidden_BTD: Tensor) -> Tensor:
        return torch.cat([hidden_BTD, *captured])

    with exit_layer.register_forward_hook(keep), layers[-1].register_forward_hook(append):
        yield
