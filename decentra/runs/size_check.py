"""Compares a run's model with the size that its manifest announces.

A peer plans its memory from the manifest, before it has fetched anything. That plan is only worth
something if the configuration that it then builds has the same size.
"""

from __future__ import annotations

from typing import Any

from decentra.config import Manifest, RunKind
from decentra.errors import IntegrityError
from decentra.hf.pretrained import check_generates, max_checkpoint_bytes, without_values
from decentra.hf.result import MAX_RESULT_FACTOR
from decentra.models.experts import count_experts
from decentra.models.size import size_of

TOLERANCE = 0.01  # versions of transformers may differ in a few small tensors
EXACT_COUNTS = ("dense_parameters", "expert_parameters", "num_layers", "hidden_size", "vocab_size")
ROUGH_FACTOR = 2  # for counts that depend on how a version of transformers arranges its layers


def check_size(manifest: Manifest, config: Any) -> None:
    """Raises IntegrityError if a configuration is not the model that the manifest announces.

    Args:
        manifest: A run that pretrains or fine-tunes.
        config: From `config_of`, which has tried to build it under limits.
    """
    check_generates(config)
    announced = manifest.model.size
    has_experts = announced.expert_parameters > 0
    skeleton = without_values(config)
    real = size_of(skeleton, with_experts=has_experts)

    def require(holds: bool, name: str, real_count: int, announced_count: int) -> None:
        if not holds:
            raise IntegrityError(
                f"run '{manifest.name}' announces {name} = {announced_count}, but its config.json "
                f"gives {real_count}. Tell its organiser; you may have different versions of "
                "transformers"
            )

    for name in EXACT_COUNTS:
        count = getattr(real, name)
        claim = getattr(announced, name)
        require(abs(count - claim) <= TOLERANCE * claim, name, count, claim)
    count = real.layer_activations
    claim = announced.layer_activations
    require(count <= ROUGH_FACTOR * claim, "layer_activations", count, claim)
    count = real.quantizable_parameters
    claim = announced.quantizable_parameters
    require(claim <= (1 + TOLERANCE) * count, "quantizable_parameters", count, claim)
    count = count_experts(skeleton) if has_experts else 1
    claim = manifest.model.num_experts
    require(count == claim or not has_experts, "num_experts", count, claim)
    if manifest.is_adapter:
        return

    # The forecast for whole weights counts the values in the log.
    count = real.expert_parameters
    claim = announced.logged_experts
    require(count <= (1 + TOLERANCE) * claim, "logged_experts", count, claim)
    count = real.dense_parameters
    claim = announced.logged_dense
    are_frozen = claim == 0 and manifest.kind is RunKind.FINETUNE_EXPERTS
    require(are_frozen or count <= ROUGH_FACTOR * claim, "logged_dense", count, claim)


def max_weights_bytes(manifest: Manifest) -> int:
    """Returns the most that the checkpoint of a model with the announced size can have."""
    size = manifest.model.size
    return max_checkpoint_bytes(size.dense_parameters + size.expert_parameters)


def max_adapter_parameters(manifest: Manifest) -> int:
    """Returns the most that a run's adapter can have, with the matrices that are not trained."""
    size = manifest.model.size
    return MAX_RESULT_FACTOR * (size.logged_dense + size.logged_experts)
