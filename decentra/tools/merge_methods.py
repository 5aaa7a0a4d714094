"""Merging checkpoints tensor by tensor: averages, task vectors and their sparse forms. Pure:
tensors in, a tensor out.

Each method takes the same parameter of M models (and of their common base) and gives the merged
one, so a merge never holds more than one parameter of each model. Shapes: M models, N elements.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.parts import ReadTensor, seeded

METHODS = {  # method -> whether it needs a base
    "linear": False,
    "slerp": False,
    "task_arithmetic": True,
    "ties": True,
    "dare_linear": True,
    "dare_ties": True,
}


@dataclass(frozen=True)
class Recipe:
    """How models are merged."""

    method: str = "linear"
    weights: tuple[float, ...] = ()  # one for each model; empty: 1 each
    density: float = 1.0  # share of each task vector that is kept
    t: float = 0.5  # slerp: 0 is the first model, 1 the second
    scale: float = 1.0  # lambda: what the merged task vector is multiplied with
    seed: int = 0  # for the random masks of dare
    # patterns of parameter names; the others come from the base, else from the first model
    only: tuple[str, ...] = ()


def merged(models: Sequence[ReadTensor], base: ReadTensor | None, recipe: Recipe) -> ReadTensor:
    """Returns a function that computes a tensor of the merged model from its name.

    It computes in fp32, and returns the dtype of the first model.

    Args:
        models: Read the tensors of models of one architecture.
        base: Reads those of their common ancestor.
        recipe: The method and its settings.

    Raises:
        ConfigError: The recipe does not work with these models.
    """
    check(recipe, len(models), base is not None)

    def read(name: str) -> Tensor:
        first = models[0](name)
        is_named = any(fnmatch.fnmatchcase(name, pattern) for pattern in recipe.only or ("*",))
        if not is_named or not first.is_floating_point():
            return first if base is None else base(name).to(first.dtype)
        tensors = [first.float(), *(model(name).float() for model in models[1:])]
        ancestor = None if base is None else base(name).float()
        return merge_tensors(name, tensors, ancestor, recipe).to(first.dtype)

    return read


def check(recipe: Recipe, num_models: int, has_base: bool) -> None:
    """Raise ConfigError for a recipe that does not work with this number of models."""
    if recipe.method not in METHODS:
        raise ConfigError(f"method: expected one of {', '.join(METHODS)}, got {recipe.method!r}")
    if recipe.method == "slerp" and num_models != 2:
        raise ConfigError(f"slerp lies between two models, got {num_models}")
    if METHODS[recipe.method] and not has_base:
        raise ConfigError(
            f"{recipe.method} merges what models learned since a common base; give it with --base"
        )
    if recipe.weights and len(recipe.weights) != num_models:
        raise ConfigError(
            f"weights: {num_models} models need as many weights, got {len(recipe.weights)}"
        )
    if recipe.method == "linear" and recipe.weights and sum(recipe.weights) == 0:
        raise ConfigError("weights add up to zero, and are divided by their sum; give others")
    if not 0 < recipe.density <= 1:
        raise ConfigError(f"density: expected above 0 and at most 1, got {recipe.density:g}")


def merge_tensors(
    name: str, tensors: Sequence[Tensor], base: Tensor | None, recipe: Recipe
) -> Tensor:
    """One parameter. ``name`` seeds random masks."""
    weights = recipe.weights or (1.0,) * len(tensors)
    if recipe.method == "slerp":
        return slerp(tensors[0], tensors[1], recipe.t)
    if recipe.method == "linear" or base is None:
        if len(set(weights)) == 1 and all(t.equal(tensors[0]) for t in tensors[1:]):
            return tensors[0].clone()  # the mean of equals is that, to the bit
        return torch.stack([w * t for w, t in zip(weights, tensors, strict=True)]).sum(0) / sum(
            weights
        )
    thin = [
        _thinned(recipe, f"{index}:{name}", tensor - base) for index, tensor in enumerate(tensors)
    ]
    vectors_MN = torch.stack([w * d for w, d in zip(weights, thin, strict=True)])
    if not recipe.method.endswith("ties"):
        return base + recipe.scale * vectors_MN.sum(0)
    # elect the sign with the larger total, add up the vectors that agree with it (arXiv 2306.01708)
    agrees_MN = vectors_MN.sign() == torch.where(vectors_MN.sum(0) >= 0, 1.0, -1.0)
    total_N = (vectors_MN * agrees_MN).sum(0)
    if recipe.method == "ties":
        share_N = (torch.tensor(weights).view(-1, *[1] * total_N.ndim) * agrees_MN).sum(0)
        total_N = total_N / torch.where(share_N.abs() < 1e-8, 1.0, share_N)
    return base + recipe.scale * total_N


def slerp(first: Tensor, second: Tensor, t: float) -> Tensor:
    """Along the great circle through both directions (Shoemake 1985); nearly parallel ones in a
    straight line.
    """
    cosine = float((first * second).sum() / (first.norm() * second.norm()).clamp_min(1e-12))
    if abs(cosine) > 0.9995:
        return (1 - t) * first + t * second
    angle = torch.acos(torch.tensor(cosine, dtype=torch.float64))
    a, b = torch.sin((1 - t) * angle) / torch.sin(angle), torch.sin(t * angle) / torch.sin(angle)
    return float(a) * first + float(b) * second


def _thinned(recipe: Recipe, key: str, delta: Tensor) -> Tensor:
    """A share ``density`` of a task vector: its largest elements, or a random choice that keeps its
    expectation (arXiv 2311.03099).
    """
    if recipe.density >= 1.0 or recipe.method == "task_arithmetic":
        return delta
    if recipe.method.startswith("dare"):
        return (
            delta
            * (torch.rand(delta.shape, generator=seeded(recipe.seed, key)) < recipe.density)
            / recipe.density
        )
    kept = torch.zeros(delta.numel(), dtype=torch.bool)
    kept[delta.abs().flatten().topk(int(recipe.density * delta.numel())).indices] = True
    return delta * kept.view(delta.shape)
