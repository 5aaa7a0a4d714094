"""Checks a run's model against the size declared in the manifest.

A peer plans its memory from the manifest before it downloads anything. The plan is only valid if
the model that the peer later builds has the declared size.
"""

lazy from transformers import PreTrainedConfig

from decentra.config import Manifest
from decentra.errors import IntegrityError
from decentra.models.hf.export import MAX_EXPORT_FACTOR
from decentra.models.hf.meta_model import build_meta_model, check_is_causal_lm
from decentra.models.hf.pretrained import max_checkpoint_bytes
from decentra.models.moe.experts import count_experts
from decentra.models.size import measure_model_size
from decentra.runtime.libraries import annotate_version_errors

TOLERANCE = 0.01  # versions of transformers may differ in a few small tensors
EXACT_COUNTS = ("dense_parameters", "expert_parameters", "num_layers", "hidden_size", "vocab_size")
ROUGH_FACTOR = 2  # for counts that depend on how a version of transformers arranges its layers


def check_size(manifest: Manifest, config: PreTrainedConfig) -> None:
    """Checks that a configuration matches the model size declared in the manifest.

    Args:
        manifest: The manifest of a pretraining or fine-tuning run.
        config: A configuration from `load_model_config`, which has already test-built the model
            under resource limits.

    Raises:
        IntegrityError: The model differs enough from the manifest to invalidate memory estimates.
    """
    with annotate_version_errors(manifest.libraries):
        _check_size(manifest, config)


def _check_size(manifest: Manifest, config: PreTrainedConfig) -> None:
    check_is_causal_lm(config)
    announced = manifest.model.size
    has_experts = announced.expert_parameters > 0
    meta_model = build_meta_model(config)
    actual = measure_model_size(meta_model, with_experts=has_experts)

    def mismatch(name: str, count: int, claim: int) -> IntegrityError:
        return IntegrityError(
            f"run '{manifest.name}' declares {name} = {claim}, but its config.json implies "
            f"{count}. Contact the run's organiser"
        )

    for name in EXACT_COUNTS:
        count = getattr(actual, name)
        claim = getattr(announced, name)
        if abs(count - claim) > TOLERANCE * claim:
            raise mismatch(name, count, claim)
    if actual.layer_activations > ROUGH_FACTOR * announced.layer_activations:
        raise mismatch("layer_activations", actual.layer_activations, announced.layer_activations)
    if announced.quantizable_parameters > (1 + TOLERANCE) * actual.quantizable_parameters:
        raise mismatch(
            "quantizable_parameters",
            actual.quantizable_parameters,
            announced.quantizable_parameters,
        )
    if announced.possible_bits != actual.possible_bits:
        raise IntegrityError(
            f"run '{manifest.name}' declares a quantization that does not match its config.json. "
            "Contact the run's organiser"
        )
    if has_experts and count_experts(meta_model) != manifest.model.num_experts:
        raise mismatch("num_experts", count_experts(meta_model), manifest.model.num_experts)
    if manifest.is_adapter:
        return

    # Without an adapter, the memory estimate relies on the declared trainable parameter counts.
    if actual.expert_parameters > (1 + TOLERANCE) * announced.trainable_experts:
        raise mismatch("trainable_experts", actual.expert_parameters, announced.trainable_experts)
    is_dense_frozen = announced.trainable_dense == 0 and manifest.has_experts
    if not is_dense_frozen and actual.dense_parameters > ROUGH_FACTOR * announced.trainable_dense:
        raise mismatch("trainable_dense", actual.dense_parameters, announced.trainable_dense)


def max_weights_bytes(manifest: Manifest) -> int:
    """Returns the maximum checkpoint size for the model declared in the manifest."""
    size = manifest.model.size
    return max_checkpoint_bytes(size.dense_parameters + size.expert_parameters)


def max_adapter_parameters(manifest: Manifest) -> int:
    """Returns the maximum number of parameters of a run's adapter, including frozen ones."""
    size = manifest.model.size
    return MAX_EXPORT_FACTOR * (size.trainable_dense + size.trainable_experts)
