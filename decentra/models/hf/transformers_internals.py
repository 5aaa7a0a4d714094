"""Wrappers around the private transformers attributes that decentra uses.

tests/unit/models/hf/test_transformers_internals.py checks that the installed version provides all
of these attributes, and ruff checks that no other module in `models` accesses private attributes.
`hub.config_keys` also depends on transformers internals: it scans the source for config keys.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

lazy from torch import Tensor
lazy from transformers import PreTrainedModel, masking_utils


def from_config(model_class: Any) -> Callable[..., PreTrainedModel]:
    """Returns the class's `from_config` method, which is public only for the Auto classes."""
    is_auto_class = model_class.__name__.startswith("Auto")
    build: Callable[..., PreTrainedModel] = (
        model_class.from_config if is_auto_class else model_class._from_config
    )
    return build


def fp32_patterns(model: Any) -> Collection[str]:
    """Returns name patterns for the tensors that `from_pretrained` would keep in fp32."""
    return model._keep_in_fp32_modules_strict or ()


def mark_initialised(parts: Iterable[Any], *, is_initialised: bool) -> None:
    """Sets the flag that makes `initialize_weights` skip the given modules or parameters."""
    for part in parts:
        part._is_hf_initialized = is_initialised


def is_from_checkpoint(parameter: Tensor) -> bool:
    """Returns whether `from_pretrained` loaded a parameter from a checkpoint.

    The public API reports this information only to the caller of `from_pretrained`.
    """
    return getattr(parameter, "_is_hf_initialized", False)


def record_conversions(model: Any, transforms: list[Any]) -> None:
    """Records the weight conversions applied during loading so that saving can revert them."""
    model._weight_conversions = transforms


def choose_experts_implementation(config: Any, name: str) -> None:
    """Sets the experts implementation for one layer. The public API sets it for the whole model."""
    config._experts_implementation = name


def get_gate(experts: Any) -> Callable[[Tensor], Tensor]:
    """Returns the architecture-specific activation applied between an expert's projections."""
    gate: Callable[[Tensor], Tensor] = (
        experts._apply_gate if experts.has_gate else experts.act_fn.forward
    )
    return gate


def get_output_norm(experts: Any) -> Callable[[Tensor, Tensor], Tensor] | None:
    """Returns the normalisation applied to an expert's output, or None if there is none."""
    return experts._apply_post_expert_norm if experts.has_post_expert_norm else None


def call_with_checkpointing(block: Any, function: Callable[..., Any], *args: Any) -> Any:
    """Calls a block's forward function, with the activation checkpointing that the block has."""
    if block.gradient_checkpointing:
        return block._gradient_checkpointing_func(function, *args)
    return function(*args)


def supports_sdpa(model: Any) -> bool:
    """Returns whether a model or its class can use torch's fused attention kernels."""
    return bool(model._supports_sdpa)


@contextmanager
def assume_unpacked_rows() -> Iterator[None]:
    """Skips the device sync with which transformers looks for packed rows if there is no mask."""
    find_rows = masking_utils.find_packed_sequence_indices
    masking_utils.find_packed_sequence_indices = lambda position_ids: None
    try:
        yield
    finally:
        masking_utils.find_packed_sequence_indices = find_rows


def get_revision(config: Any) -> str | None:
    """Returns the Hub commit hash that a configuration was loaded from, or None."""
    return getattr(config, "_commit_hash", None)
