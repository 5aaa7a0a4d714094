"""Describes what a run trains, for the command line and the web page."""

from decentra.config import Manifest, RunKind


def base_model_name(manifest: Manifest) -> str:
    """Returns the display name of the pretrained model that a run fine-tunes."""
    return manifest.hub or "a model provided by the host"


def describe_task(manifest: Manifest, base: str) -> str:
    """Returns a phrase such as "fine-tunes `base` with LoRA adapters"."""
    if manifest.kind is RunKind.CUSTOM:
        return "trains a custom model"
    if manifest.is_from_scratch:
        return f"pretrains a model of {manifest.model.size.num_layers} layers from scratch"
    if manifest.is_pretraining:
        return f"continues the pretraining of {base}"

    method = "LoRA adapters" if manifest.is_adapter else "full weights"
    if not manifest.has_experts:
        return f"fine-tunes {base} with {method}"
    if manifest.model.size.trainable_dense:
        shared = "attention" if manifest.is_adapter else "dense parameters"
        return f"fine-tunes the experts and the {shared} of {base} with {method}"
    return f"fine-tunes only the experts of {base} with {method}"
