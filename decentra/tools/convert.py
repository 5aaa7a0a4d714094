"""Makes a model with more experts or fewer layers out of another, one tensor at a time."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from decentra.config import RunKind
from decentra.errors import ConfigError
from decentra.hf.pretrained import without_values
from decentra.models.checkpoints import tensor_shapes
from decentra.models.folder import check_target, open_checkpoint
from decentra.models.parts import with_layers
from decentra.tools import upcycle
from decentra.tools.lineage import Result, kind_of, lineage_of, open_matching, save


def upcycled(
    source: Path,
    target: Path,
    *,
    experts: int,
    top_k: int | None = None,
    others: Sequence[Path] = (),
    noise: float = 0.0,
    seed: int = 0,
) -> Result:
    """Writes a model with more experts, see `tools.upcycle`.

    Args:
        source: A dense model or a mixture.
        target: The new folder.
        experts: The experts in a layer of the result.
        top_k: The experts of a token.
        others: More models of the same shape, each of which gives its own experts.
        noise: Added to copies, in units of each tensor's standard deviation.
        seed: For the noise, and for a new router.

    Raises:
        ConfigError: The models cannot be upcycled in this way, or the target exists.
    """
    check_target(target)
    with ExitStack() as stack:
        models = open_matching(stack, [source, *others])
        first = models[0]
        larger, is_exact = upcycle.grown(
            first.config,
            experts,
            top_k,
            num_models=len(models),
            noise=noise,
        )
        options = {"noise": noise, "seed": seed, "others": [other.name for other in others]}
        lineage = lineage_of(first, "upcycle", options=options)
        read = upcycle.Upcycled(models, first.config, larger, noise, seed)
        # Copies of an expert only grow apart if the router and all their weights are trained.
        save(target, first, larger, read, lineage, run_kind=RunKind.PRETRAIN)
    return {
        "ok": True,
        "dir": str(target),
        "before": kind_of(first.config),
        "after": kind_of(larger),
        "is_exact": is_exact,
        "num_parameters": sum(tensor.numel() for tensor in without_values(larger).parameters()),
    }


def sliced(source: Path, target: Path, num_layers: int) -> Result:
    """Writes the smaller model that answers after the first `num_layers` layers.

    Raises:
        ConfigError: The model has fewer layers or cannot be cut, or the target exists.
    """
    check_target(target)
    with open_checkpoint(source) as checkpoint:
        num_before = checkpoint.config.get_text_config().num_hidden_layers
        if num_layers > num_before:
            raise ConfigError(f"slice: --layers {num_layers}, and {source} has {num_before}")
        config = with_layers(checkpoint.config, num_layers)
        shapes = tensor_shapes(without_values(config))
        if not shapes.items() <= checkpoint.shapes.items():
            raise ConfigError(
                f"slice: the first layers of a model of type {config.model_type!r} "
                "are not a model of that type"
            )
        lineage = lineage_of(checkpoint, "slice", layers=num_layers)
        save(target, checkpoint, config, checkpoint, lineage)
    return {"ok": True, "dir": str(target), "kind": kind_of(config), "layers": num_layers}
