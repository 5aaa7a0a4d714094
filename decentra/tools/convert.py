"""Writes a copy of a model with more experts or fewer layers, one tensor at a time."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from decentra.errors import ConfigError
from decentra.models.checkpoints import tensor_shapes
from decentra.models.folder import check_target, open_checkpoint
from decentra.models.hf.pretrained import build_meta_model, count_parameters
from decentra.models.slicing import slice_config
from decentra.tools.sources import (
    Report,
    describe_experts,
    open_compatible,
    save_derived,
)
from decentra.tools.upcycle import UpcycledReader, plan_upcycling


def upcycle_model(
    source: Path,
    target: Path,
    *,
    num_experts: int,
    top_k: int | None = None,
    others: Sequence[Path] = (),
    noise: float = 0.0,
    seed: int = 0,
) -> Report:
    """Writes a model with more experts, see `tools.upcycle`.

    Args:
        source: A dense model or a mixture.
        target: The new folder.
        num_experts: The experts in a layer of the result.
        top_k: The experts of a token.
        others: More models of the same shape, each of which gives its own experts.
        noise: Added to copies, in units of each tensor's standard deviation.
        seed: For the noise, and for a new router.

    Raises:
        ConfigError: The models cannot be upcycled in this way, or the target exists.
    """
    check_target(target)
    with ExitStack() as stack:
        models = open_compatible(stack, [source, *others])
        first = models[0]
        plan = plan_upcycling(
            first.config,
            num_experts,
            top_k,
            num_models=len(models),
            noise=noise,
        )
        read = UpcycledReader(models, first.config, plan.config, noise=noise, seed=seed)
        save_derived(target, first, plan.config, read, "upcycle")
    return {
        "ok": True,
        "dir": str(target),
        "before": describe_experts(first.config),
        "after": describe_experts(plan.config),
        "is_exact": plan.is_exact,
        "num_parameters": count_parameters(build_meta_model(plan.config)),
    }


def slice_model(source: Path, target: Path, num_layers: int) -> Report:
    """Writes the smaller model that exits after its first layers.

    Args:
        source: The model's folder.
        target: The new folder.
        num_layers: The number of layers to keep.

    Raises:
        ConfigError: The model has fewer layers or cannot be cut, or the target exists.
    """
    check_target(target)
    with open_checkpoint(source) as checkpoint:
        num_before = checkpoint.config.get_text_config().num_hidden_layers
        if num_layers > num_before:
            raise ConfigError(f"slice: --layers {num_layers}, and {source} has {num_before}")
        config = slice_config(checkpoint.config, num_layers)
        shapes = tensor_shapes(build_meta_model(config))
        if not shapes.items() <= checkpoint.shapes.items():
            raise ConfigError(
                f"slice: the first layers of a model of type {config.model_type!r} "
                "are not a model of that type"
            )
        save_derived(target, checkpoint, config, read=checkpoint, command="slice")
    return {"ok": True, "dir": str(target), "kind": describe_experts(config), "layers": num_layers}
