"""Loads adapters with PEFT so that each has exactly the effect that it was trained to have.

By itself PEFT only warns of a tensor that has no place in the model, and the base model then
answers in the adapter's name.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from torch import Tensor

from decentra.errors import ConfigError
from decentra.hub.files import TensorFiles
from decentra.hub.sanitiser import ADAPTER_WEIGHTS
from decentra.models.hf.architecture import embedding_of
from decentra.models.hf.pretrained import adapter_view

if TYPE_CHECKING:
    from peft import PeftModel

    from decentra.models.hf.types import Model

# With other values of `init_lora_weights`, such as "pissa", PEFT rewrites the base weights.
HARMLESS_INITS = (True, False, "gaussian", "eva", "orthogonal")
_WRAPPERS = re.compile(r"^base_model\.model\.|\.(base_layer|original_module|token_adapter)(?=\.)")
# PEFT saves a resized embedding that is in `modules_to_save` a second time, and never reads that.
_SPARE_COPY = re.compile(r"\.modules_to_save\.(weight|bias)$")


def load_single_adapter(model: Model, folder: Path) -> PeftModel:
    """Returns a `PeftModel` with one adapter. The vocabulary grows if the adapter added tokens.

    Args:
        model: The base model, which is changed.
        folder: The adapter's folder.

    Raises:
        ConfigError: A tensor of the adapter has no place in the model, or one is missing.
        IntegrityError: The adapter does not pass the sanitiser.
    """
    with adapter_view(folder, model.config) as view:
        with TensorFiles(folder, ADAPTER_WEIGHTS) as tensors:
            num_tokens = _count_tokens(model, tensors)
        if num_tokens != len(embedding_of(model)):
            model.resize_token_embeddings(num_tokens, mean_resizing=False)
        return _load_strictly(model, view, folder)


def check_tensors_fit(
    found: Mapping[str, tuple[int, ...]],
    expected: Mapping[str, tuple[int, ...]],
    origin: str,
) -> None:
    """Checks that an adapter's tensors are exactly those that its model has places for.

    Args:
        found: The shapes of the adapter's tensors, by name.
        expected: The shapes of the places, by name.
        origin: Names the adapter in errors.

    Raises:
        ConfigError: A tensor has no place, is missing, or has another shape.
    """
    _check_names(found.keys() - expected.keys(), expected.keys() - found.keys(), origin)
    for name, shape in found.items():
        if shape != expected[name]:
            raise ConfigError(
                f"{origin} is an adapter of another model: "
                f"expected {name} of shape {expected[name]}, got {shape}"
            )


def _check_names(unplaced: Collection[str], missing: Collection[str], origin: str) -> None:
    if unplaced:
        raise ConfigError(
            f"{origin}: {len(unplaced)} of its tensors have no place in the base model, such as "
            f"{min(unplaced)!r:.120}, and would have no effect. It was trained on another model, "
            "or with another class than the one that the base model's config.json names"
        )
    if missing:
        raise ConfigError(
            f"{origin} lacks {len(missing)} tensors that its configuration asks for, such as "
            f"{min(missing)!r:.120}; get a complete copy of the adapter"
        )


def _load_strictly(model: Model, view: str, folder: Path) -> PeftModel:
    from peft import PeftModel

    try:
        model = PeftModel.from_pretrained(model, view, strict_adapter_check="ignore")
        # Only this method returns what did not fit, so the adapter is read twice.
        result = model.load_adapter(view, "default", strict_adapter_check="ignore")
    except (OSError, ValueError, KeyError, TypeError, RuntimeError) as error:
        reason = " ".join(str(error).split())[:400]
        raise ConfigError(
            f"{folder} may be an adapter of another model; PEFT cannot load it: {reason}"
        ) from None
    unplaced = [key for key in result.unexpected_keys if not _SPARE_COPY.search(key)]
    _check_names(unplaced, result.missing_keys, str(folder))
    return model


def _plain_name(name: str) -> str:
    """Returns a tensor's name without what PEFT's wrappers add to it."""
    return _WRAPPERS.sub("", name)


def _base_tensors(model: Model) -> dict[str, Tensor]:
    return {_plain_name(name): tensor for name, tensor in model.state_dict(keep_vars=True).items()}


def _count_tokens(model: Model, tensors: TensorFiles) -> int:
    """Returns the size of the adapter's vocabulary. PEFT saves embeddings that were resized."""
    embedding_VD = embedding_of(model)
    base_tensors = _base_tensors(model)
    for name in tensors:
        shape = tensors.shape(name)
        is_embedding = base_tensors.get(_plain_name(name)) is embedding_VD
        if is_embedding and shape[1:] == embedding_VD.shape[1:]:
            return shape[0]
    return len(embedding_VD)
