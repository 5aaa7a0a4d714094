"""Loads PEFT adapters strictly, raising an error if any tensor does not match the base model.

By default, PEFT only warns about unexpected tensors. A mismatched adapter then has no effect, and
the user unknowingly gets the base model's outputs.
"""

import re
from collections.abc import Collection, Mapping
from pathlib import Path

from torch import Tensor
lazy from peft import PeftModel

from decentra.errors import ConfigError
from decentra.hub.files import TensorFiles
from decentra.hub.sanitiser import ADAPTER_WEIGHTS
from decentra.models.hf.adapter_config import adapter_view
from decentra.models.hf.architecture import get_embedding
lazy from decentra.models.hf.types import Model

# With other values of `init_lora_weights`, such as "pissa", PEFT rewrites the base weights.
SAFE_INIT_METHODS = (True, False, "gaussian", "eva", "orthogonal")
_WRAPPERS = re.compile(r"^base_model\.model\.|\.(base_layer|original_module|token_adapter)(?=\.)")
# PEFT saves an unused second copy of a resized embedding that is listed in `modules_to_save`.
_UNUSED_COPY_PATTERN = re.compile(r"\.modules_to_save\.(weight|bias)$")


def load_single_adapter(model: Model, folder: Path) -> PeftModel:
    """Returns a `PeftModel` with one adapter, resizing the embeddings if the adapter added tokens.

    Args:
        model: The base model, which is modified in place.
        folder: The adapter's folder.

    Raises:
        ConfigError: If an adapter tensor is missing or does not match the model.
        IntegrityError: If the adapter files fail validation by `hub.sanitiser`.
    """
    with adapter_view(folder, model.config) as view:
        with TensorFiles(folder, ADAPTER_WEIGHTS) as tensors:
            num_tokens = _count_tokens(model, tensors)
        if num_tokens != len(get_embedding(model)):
            model.resize_token_embeddings(num_tokens, mean_resizing=False)
        return _load_strictly(model, view, folder)


def check_tensors_fit(
    actual: Mapping[str, tuple[int, ...]],
    expected: Mapping[str, tuple[int, ...]],
    origin: str,
) -> None:
    """Checks that an adapter's tensor names and shapes exactly match what the model expects.

    Args:
        actual: The adapter's tensor shapes, keyed by name.
        expected: The expected tensor shapes, keyed by name.
        origin: The adapter name to use in error messages.

    Raises:
        ConfigError: If a tensor is unexpected, is missing, or has the wrong shape.
    """
    _check_names(actual.keys() - expected.keys(), expected.keys() - actual.keys(), origin)
    for name, shape in actual.items():
        if shape != expected[name]:
            raise ConfigError(
                f"{origin} is an adapter for another model: "
                f"expected {name} of shape {expected[name]}, got {shape}"
            )


def _check_names(unplaced: Collection[str], missing: Collection[str], origin: str) -> None:
    if unplaced:
        raise ConfigError(
            f"{origin}: {len(unplaced)} of its tensors do not match the base model, such as "
            f"{min(unplaced)!r:.120}, and would have no effect. The adapter was trained on another "
            "model, or with a different class than the base model's config.json specifies"
        )
    if missing:
        raise ConfigError(
            f"{origin} is missing {len(missing)} tensors that its configuration requires, such as "
            f"{min(missing)!r:.120}; get a complete copy of the adapter"
        )


def _load_strictly(model: Model, view: str, folder: Path) -> PeftModel:
    try:
        model = PeftModel.from_pretrained(model, view, strict_adapter_check="ignore")
        # Load the adapter again, because only `load_adapter` reports missing and unexpected keys.
        result = model.load_adapter(view, "default", strict_adapter_check="ignore")
    except (OSError, ValueError, KeyError, TypeError, RuntimeError) as error:
        reason = " ".join(str(error).split())[:400]
        raise ConfigError(
            f"{folder} may be an adapter for another model; PEFT cannot load it: {reason}"
        ) from None
    unplaced = [key for key in result.unexpected_keys if not _UNUSED_COPY_PATTERN.search(key)]
    _check_names(unplaced, result.missing_keys, str(folder))
    return model


def _plain_name(name: str) -> str:
    """Returns a tensor name without the path components that PEFT's wrappers add."""
    return _WRAPPERS.sub("", name)


def _base_tensors(model: Model) -> dict[str, Tensor]:
    return {_plain_name(name): tensor for name, tensor in model.state_dict(keep_vars=True).items()}


def _count_tokens(model: Model, tensors: TensorFiles) -> int:
    """Returns the vocabulary size of the adapter's saved embedding, or else of the base model."""
    embedding_VD = get_embedding(model)
    base_tensors = _base_tensors(model)
    for name in tensors:
        shape = tensors.shape(name)
        is_embedding = base_tensors.get(_plain_name(name)) is embedding_VD
        if is_embedding and shape[1:] == embedding_VD.shape[1:]:
            return shape[0]
    return len(embedding_VD)
