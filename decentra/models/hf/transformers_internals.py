"""Every use of a private attribute of transformers, with its reason.

tests/unit/models/hf/test_transformers_internals.py checks that the installed version has them all,
and ruff that no other module of `models` uses one. Beside them, `hub.config_keys` searches the
source of transformers for the keys that it reads.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor
    from transformers import PreTrainedModel


def from_config(model_class: Any) -> Callable[..., PreTrainedModel]:
    """Returns what builds a model without weights. Only the Auto classes have a public method."""
    is_auto_class = model_class.__name__.startswith("Auto")
    build: Callable[..., PreTrainedModel] = (
        model_class.from_config if is_auto_class else model_class._from_config
    )
    return build


def fp32_patterns(model: Any) -> Collection[str]:
    """Returns patterns of the tensors that `from_pretrained` would keep in fp32."""
    return model._keep_in_fp32_modules_strict or ()


def mark_initialised(parts: Iterable[Any], *, is_initialised: bool) -> None:
    """Decides whether `initialize_weights` skips these modules or parameters."""
    for part in parts:
        part._is_hf_initialized = is_initialised


def is_from_checkpoint(parameter: Tensor) -> bool:
    """Returns whether `from_pretrained` has loaded a parameter. It tells only its own caller."""
    return getattr(parameter, "_is_hf_initialized", False)


def record_conversions(model: Any, transforms: list[Any]) -> None:
    """Notes how a checkpoint's names were converted, so that saving reverts exactly that."""
    model._weight_conversions = transforms


def choose_experts_implementation(config: Any, name: str) -> None:
    """Chooses the forward pass of one layer. The public method changes the whole model."""
    config._experts_implementation = name


def gate_of(experts: Any) -> Callable[[Tensor], Tensor]:
    """Returns the activation between an expert's projections, which differs by architecture."""
    gate: Callable[[Tensor], Tensor] = (
        experts._apply_gate if experts.has_gate else experts.act_fn.forward
    )
    return gate


def output_norm_of(experts: Any) -> Callable[[Tensor, Tensor], Tensor] | None:
    """Returns the norm on an expert's output, if the architecture has one."""
    return experts._apply_post_expert_norm if experts.has_post_expert_norm else None


def revision_of(config: Any) -> str | None:
    """Returns the commit of the Hub that a configuration was loaded from, if any."""
    return getattr(config, "_commit_hash", None)
