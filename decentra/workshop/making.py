"""A model out of another one: Hugging Face in and out, more experts, fewer layers. Checkpoint in,
checkpoint out, tensor by tensor.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import torch

from decentra.errors import ConfigError
from decentra.hf.checkpoint import check_target, open_checkpoint
from decentra.hf.companions import dtype_of
from decentra.hf.convert import parameter_shapes, stock_class
from decentra.hf.files import CONFIG, read_json
from decentra.modular import parts, upcycle
from decentra.workshop.saving import Result, check_same_function, kind_of, lineage_of, save


def convert(source: Path, target: Path, how: str, dtype: torch.dtype | None = None) -> Result:
    """``import`` and ``export`` are this: read a folder, write one that decentra and transformers
    both load.

    Without a ``dtype`` an import keeps that of each tensor, and an export writes the one that
    config.json names: what the model came in.
    """
    check_target(target)
    with open_checkpoint(source) as opened:
        if how == "export":
            # said before anything is written; other commands keep what decentra alone computes
            stock_class(opened.spec)
            dtype = dtype or dtype_of(read_json(source / CONFIG))
        tensors = ((name, opened(name)) for name in opened.names)
        card = save(target, opened, opened.spec, tensors, lineage_of(opened, how), dtype)
        unused = {"unused": list(opened.unused)} if opened.unused else {}
        return {
            "ok": True,
            "dir": str(target),
            "kind": kind_of(opened.spec),
            "num_parameters": opened.num_parameters,
            "files": card["files"],
        } | unused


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
    """More experts; of ``others``, models of the same shape that were trained apart, each gives its
    own. Raises ConfigError.
    """
    check_target(target)
    with ExitStack() as stack:
        models = [stack.enter_context(open_checkpoint(folder)) for folder in (source, *others)]
        first = models[0]
        for other in models[1:]:
            check_same_function(other, first)
        larger, is_exact = upcycle.grown(
            first.spec, experts, top_k, num_models=len(models), noise=noise
        )
        lineage = lineage_of(
            first,
            "upcycle",
            options={
                "noise": noise,
                "seed": seed,
                "others": [other.folder.name for other in models[1:]],
            },
        )
        save(
            target,
            first,
            larger,
            upcycle.upcycled(first.names, models, first.spec, larger, noise=noise, seed=seed),
            lineage,
        )
        num_parameters = sum(
            torch.Size(shape).numel() for shape in parameter_shapes(larger).values()
        )
        return {
            "ok": True,
            "dir": str(target),
            "before": kind_of(first.spec),
            "after": kind_of(larger),
            "is_exact": is_exact,
            "num_parameters": num_parameters,
        }


def sliced(source: Path, target: Path, num_layers: int) -> Result:
    """The smaller model that answers after the first layers, as one of its own."""
    check_target(target)
    with open_checkpoint(source) as opened:
        if num_layers > opened.spec.num_layers:
            raise ConfigError(
                f"slice: --layers {num_layers}, and {source} has {opened.spec.num_layers}"
            )
        spec = parts.with_layers(opened.spec, num_layers)
        tensors = ((name, opened(name)) for name in parameter_shapes(spec))
        save(
            target,
            opened,
            spec,
            tensors,
            lineage_of(opened, "slice", keeps=False, layers=num_layers),
        )
        return {"ok": True, "dir": str(target), "kind": kind_of(spec), "layers": num_layers}
