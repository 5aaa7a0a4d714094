"""Recognises the classes of libraries without importing them, which would take seconds."""

from __future__ import annotations

from torch import nn


def class_path(instance: object) -> str:
    """Returns the module and the name of an object's class, as one would import it."""
    return f"{type(instance).__module__}.{type(instance).__name__}"


def is_transformers_model(module: object) -> bool:
    """Returns whether `from_pretrained` loads a module. Having a `config` does not suffice."""
    return any(
        base.__name__ == "PreTrainedModel" and base.__module__.startswith("transformers.")
        for base in type(module).__mro__
    )


def is_sentence_model(module: object) -> bool:
    """Returns whether a module is a whole model of sentence-transformers."""
    packages = {base.__module__.partition(".")[0] for base in type(module).__mro__}
    return "sentence_transformers" in packages and isinstance(module, nn.Sequential)
