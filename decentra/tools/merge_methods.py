"""The methods that merge the tensors of several models into one. No I/O.

Each method takes the same tensor of M models, and perhaps of their common base. So a merge never
holds more than one tensor of each model. A task vector is a model's tensor minus that of the base.

    linear            the weighted mean (model soups, arXiv 2203.05482)
    slerp             spherical interpolation between two models (Shoemake 1985)
    task_arithmetic   the base plus the sum of the task vectors (arXiv 2212.04089)
    ties              trim, elect a sign, and take the mean of what agrees (arXiv 2306.01708)
    dare_linear       task arithmetic after a random drop and rescale (arXiv 2311.03099)
    dare_ties         the same, but only what agrees with the elected sign is added

Shapes: M models, N the shape of one tensor.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.checkpoints import ReadTensor
from decentra.models.seeding import make_generator

TASK_VECTOR_METHODS = ("task_arithmetic", "ties", "dare_linear", "dare_ties")
METHODS = ("linear", "slerp", *TASK_VECTOR_METHODS)
# Above this cosine two tensors are nearly parallel, and slerp would divide by almost zero.
MAX_SLERP_COSINE = 0.9995


@dataclass(frozen=True)
class MergeConfig:
    """The method of a merge, and its settings.

    Attributes:
        method: One of `METHODS`.
        weights: A weight for each model. Empty: each has the weight 1.
        density: The fraction of each task vector that TIES and DARE keep.
        t: The position for slerp, from 0 (the first model) to 1 (the second).
        scale: The factor for the merged task vector, which the papers call lambda.
        seed: For the random masks of DARE.
        only: Glob patterns for the names of the tensors to merge. The other tensors come from the
            base, or without one from the first model. Empty: all tensors are merged.
    """

    method: str = "linear"
    weights: tuple[float, ...] = ()
    density: float = 1.0
    t: float = 0.5
    scale: float = 1.0
    seed: int = 0
    only: tuple[str, ...] = ()


def make_merged_reader(
    models: Sequence[ReadTensor],
    base: ReadTensor | None,
    config: MergeConfig,
) -> ReadTensor:
    """Returns a function that computes a tensor of the merged model from its name.

    It computes in fp32, and returns the dtype of the first model.

    Args:
        models: Read the tensors of models of one architecture.
        base: Reads those of their common base.
        config: The method and its settings.

    Raises:
        ConfigError: The settings do not work with these models.
    """
    _check_config(config, num_models=len(models), has_base=base is not None)
    patterns = config.only or ("*",)

    def read(name: str) -> Tensor:
        first = models[0](name)
        is_selected = any(fnmatchcase(name, pattern) for pattern in patterns)
        if not is_selected or not first.is_floating_point():
            return first if base is None else base(name).to(first.dtype)
        others = [model(name).float() for model in models[1:]]
        base_N = None if base is None else base(name).float()
        merged_N = merge_tensors(name, [first.float(), *others], base_N, config)
        return merged_N.to(first.dtype)

    return read


def merge_tensors(
    name: str,
    tensors: Sequence[Tensor],
    base_N: Tensor | None,
    config: MergeConfig,
) -> Tensor:
    """Merges one tensor of several models.

    Args:
        name: The tensor's name, which seeds the masks of DARE.
        tensors: The tensor of each model, fp32 [N].
        base_N: The tensor of their common base. Only `TASK_VECTOR_METHODS` need it.
        config: The method and its settings.
    """
    weights = config.weights or (1.0,) * len(tensors)
    if config.method == "slerp":
        return slerp(tensors[0], tensors[1], config.t)
    if config.method == "linear" or base_N is None:
        return weighted_mean(tensors, weights)

    task_vectors = []
    for index, tensor in enumerate(tensors):
        task_vectors.append(_sparsify(tensor - base_N, config, mask_key=f"{index}:{name}"))
    weighted_MN = _stack_weighted(task_vectors, weights)
    if config.method == "ties":
        merged_N = _disjoint_mean(weighted_MN, weights)
    elif config.method == "dare_ties":
        merged_N = (weighted_MN * _agrees_with_elected_sign(weighted_MN)).sum(dim=0)
    else:
        merged_N = weighted_MN.sum(dim=0)
    return base_N + config.scale * merged_N


def weighted_mean(tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Returns the weighted mean. Equal tensors with equal weights give that tensor, bit for bit."""
    has_equal_weights = len(set(weights)) == 1
    if has_equal_weights and all(tensor.equal(tensors[0]) for tensor in tensors[1:]):
        return tensors[0].clone()
    return _stack_weighted(tensors, weights).sum(dim=0) / sum(weights)


def slerp(first_N: Tensor, second_N: Tensor, t: float) -> Tensor:
    """Interpolates along the great circle through two tensors (Shoemake 1985).

    Args:
        first_N: The result at `t = 0`.
        second_N: The result at `t = 1`.
        t: The position between them.
    """
    norms = (first_N.norm() * second_N.norm()).clamp_min(1e-12)
    cosine = float((first_N * second_N).sum() / norms)
    if abs(cosine) > MAX_SLERP_COSINE:
        return (1 - t) * first_N + t * second_N
    angle = torch.acos(torch.tensor(cosine, dtype=torch.float64))
    first_weight = float(torch.sin((1 - t) * angle) / torch.sin(angle))
    second_weight = float(torch.sin(t * angle) / torch.sin(angle))
    return first_weight * first_N + second_weight * second_N


def _stack_weighted(tensors: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    return torch.stack([weight * tensor for weight, tensor in zip(weights, tensors, strict=True)])


def _sparsify(task_vector_N: Tensor, config: MergeConfig, mask_key: str) -> Tensor:
    if config.density >= 1.0 or config.method == "task_arithmetic":
        return task_vector_N
    if config.method == "ties":
        return _trim(task_vector_N, config.density)
    return _drop_and_rescale(task_vector_N, config.density, make_generator(config.seed, mask_key))


def _trim(task_vector_N: Tensor, density: float) -> Tensor:
    """Keeps the elements of the largest magnitude (TIES, arXiv 2306.01708, step 1)."""
    num_elements = task_vector_N.numel()
    largest = task_vector_N.abs().flatten().topk(int(density * num_elements))
    is_kept = torch.zeros(num_elements, dtype=torch.bool)
    is_kept[largest.indices] = True
    return task_vector_N * is_kept.view(task_vector_N.shape)


def _agrees_with_elected_sign(weighted_MN: Tensor) -> Tensor:
    """Elects the sign with the larger total magnitude (TIES, step 2). Returns a mask, [M, N]."""
    elected_sign_N = torch.where(weighted_MN.sum(dim=0) >= 0, 1.0, -1.0)
    return weighted_MN.sign() == elected_sign_N


def _disjoint_mean(weighted_MN: Tensor, weights: Sequence[float]) -> Tensor:
    """Averages each element over the models that agree with its sign (TIES, step 3)."""
    agrees_MN = _agrees_with_elected_sign(weighted_MN)
    total_N = (weighted_MN * agrees_MN).sum(dim=0)
    weights_M1 = torch.tensor(weights).view(-1, *[1] * total_N.ndim)
    total_weight_N = (weights_M1 * agrees_MN).sum(dim=0)
    return total_N / torch.where(total_weight_N.abs() < 1e-8, 1.0, total_weight_N)


def _drop_and_rescale(task_vector_N: Tensor, density: float, generator: torch.Generator) -> Tensor:
    """Keeps random elements, scaled so that the expectation stays (DARE, arXiv 2311.03099)."""
    is_kept_N = torch.rand(task_vector_N.shape, generator=generator) < density
    return task_vector_N * is_kept_N / density


def _check_config(config: MergeConfig, num_models: int, has_base: bool) -> None:
    if config.method not in METHODS:
        raise ConfigError(f"method: expected one of {', '.join(METHODS)}, got {config.method!r}")
    if config.method == "slerp" and num_models != 2:
        raise ConfigError(f"slerp interpolates between two models, got {num_models}")
    if config.method in TASK_VECTOR_METHODS and not has_base:
        raise ConfigError(
            f"{config.method} merges what models learned since a common base; give it with --base"
        )
    if config.weights and len(config.weights) != num_models:
        raise ConfigError(
            f"weights: {num_models} models need as many weights, got {len(config.weights)}"
        )
    if config.method == "linear" and config.weights and sum(config.weights) == 0:
        raise ConfigError("weights add up to zero, and are divided by their sum; give others")
    if not 0 < config.density <= 1:
        raise ConfigError(f"density: expected above 0 and at most 1, got {config.density:g}")
