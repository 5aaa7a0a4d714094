"""Writes a copy of a model with more experts or fewer layers, one tensor at a time."""

import warnings
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from decentra.errors import ConfigError
from decentra.models.checkpoints import tensor_shapes
from decentra.models.folder import check_target
from decentra.models.hf.meta_model import build_meta_model, count_parameters
from decentra.models.slicing import slice_config
from decentra.modular.derived import Derivation
from decentra.modular.extra_tensors import slice_extra_tensors
from decentra.modular.sources import (
    Report,
    describe_experts,
    open_checkpoints,
    open_sources,
    tensor_reader,
)
from decentra.modular.upcycle import UpcycledReader, plan_upcycling


def upcycle_model(
    source: str | Path,
    target: Path,
    *,
    num_experts: int,
    top_k: int | None = None,
    others: Sequence[str | Path] = (),
    noise: float | None = None,
    seed: int = 0,
) -> Report:
    """Upcycles a model into an MoE model with more experts and saves it. See `modular.upcycle`.

    Args:
        source: A dense model, an MoE model, or an adapter for either.
        target: The output folder.
        num_experts: The number of experts per layer in the output model.
        top_k: The number of active experts per token.
        others: Additional models of the same architecture, each of which contributes experts.
        noise: The scale of the noise added to copied experts, relative to each tensor's standard
            deviation.
        seed: The random seed for the noise and for router initialization.

    Raises:
        ConfigError: If the models cannot be upcycled with these settings, or if `target` exists.
    """
    check_target(target)
    with ExitStack() as stack:
        origin = Derivation("upcycle", *open_sources(stack, [source, *others]))
        *checkpoints, primary = open_checkpoints(stack, [*origin.sources, origin.primary])
        models = list(map(tensor_reader, origin.sources, checkpoints, strict=True))
        plan = plan_upcycling(
            primary.config,
            num_experts,
            top_k,
            num_models=len(models),
            noise=noise,
        )
        read = UpcycledReader(models, primary.config, plan.config, noise=plan.noise, seed=seed)
        origin.save_model(target, plan.config, read, primary)
        if names := primary.extra_names:
            warnings.warn(
                f"the upcycled model omits {len(names)} tensors that transformers does not load "
                f"and that belong to the earlier architecture, such as {min(names)!r:.120}",
                stacklevel=1,
            )
    return {
        "ok": True,
        "dir": str(target),
        "before": describe_experts(primary.config),
        "after": describe_experts(plan.config),
        "is_exact": plan.is_exact,
        "noise": plan.noise,
        "num_parameters": count_parameters(build_meta_model(plan.config)),
    }


def slice_model(source: str | Path, target: Path, num_layers: int) -> Report:
    """Saves a copy of a model that is truncated to its first `num_layers` layers.

    Args:
        source: A model or an adapter.
        target: The output folder.
        num_layers: The number of layers to keep.

    Raises:
        ConfigError: If the model has too few layers or cannot be truncated, or if `target` exists.
    """
    check_target(target)
    with ExitStack() as stack:
        origin = Derivation("slice", *open_sources(stack, [source]))
        (checkpoint,) = open_checkpoints(stack, origin.sources)
        num_source_layers = checkpoint.config.get_text_config().num_hidden_layers
        if num_layers > num_source_layers:
            raise ConfigError(
                f"--layers {num_layers}: {source} has only {num_source_layers} layers"
            )
        config = slice_config(checkpoint.config, num_layers)
        shapes = tensor_shapes(build_meta_model(config))
        if not shapes.items() <= checkpoint.shapes.items():
            raise ConfigError(
                f"cannot slice this {config.model_type!r} model: the truncated architecture needs "
                "tensors that are missing from the checkpoint or have different shapes"
            )
        read = tensor_reader(origin.sources[0], checkpoint)
        extras = slice_extra_tensors(checkpoint, num_layers)
        origin.save_model(target, config, read, checkpoint, extras)
    return {"ok": True, "dir": str(target), "kind": describe_experts(config), "layers": num_layers}
