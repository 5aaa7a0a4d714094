"""The methods that merge the tensors of several models into one. No I/O.

Each method takes the same tensor of M models, and perhaps of their common base. So a merge never
holds more than one tensor of each model. A task vector is a model's tensor minus that of the base.

    linear            the weighted mean (model soups, arXiv 2203.05482)
    slerp             spherical interpolation between two models (Shoemake 1985)
    task_arithmetic   the base plus the sum of the task vectors (arXiv 2212.04089)
    ties              trim, elect a sign, and take the mean of what agrees (arXiv 2306.01708)
    dare_linear       task arithmetic after a random drop and rescale (arXiv 2311.03099)
    dare_ties         the same, but only what agrees with the elected sign is added
    soup              the mean of the models that `soup` chooses
    regmean           see `regmean`

Shapes: M models, N the shape of one tensor.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.checkpoints import ReadTensor
from decentra.models.lora_factors import LoraFactors, add_changes
from decentra.models.seeding import make_generator

TASK_VECTOR_METHODS = ("task_arithmetic", "ties", "dare_linear", "dare_ties")
LINEAR_METHODS = ("linear", "soup", "task_arithmetic")
OPTIONS_BY_METHOD = {
    "linear": {"weights", "only"},
    "regmean": {"weights"},
    "soup": set(),
    "slerp": {"t", "only"},
    "task_arithmetic": {"weights", "only", "scale"},
    "ties": {"weights", "only", "scale", "density"},
    "dare_linear": {"weights", "only", "scale", "density", "seed"},
    "dare_ties": {"weights", "only", "scale", "density", "seed"},
}
# Above this cosine two tensors are nearly parallel, and slerp would divide by almost zero.
MAX_SLERP_COSINE = 0.9995
MIN_WEIGHT = 1e-8


@dataclass(frozen=True)
class MergeConfig:
    """The method of a merge, and its settings.

    Attributes:
        method: One of `OPTIONS_BY_METHOD`.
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
    density: float = 0.2  # as in the paper on TIES
    t: float = 0.5
    scale: float = 1.0
    seed: int = 0
    only: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.method not in OPTIONS_BY_METHOD:
            methods = ", ".join(OPTIONS_BY_METHOD)
            raise ConfigError(f"--method: expected one of {methods}, got {self.method!r}")

    @staticmethod
    def from_options(method: str, **options: Any) -> MergeConfig:
        """Takes the options that are not None. Raises ConfigError for one without effect."""
        given = {name: value for name, value in options.items() if value is not None}
        config = MergeConfig(method, **given)
        if unread := given.keys() - OPTIONS_BY_METHOD[method]:
            own = ", ".join(f"--{name}" for name in sorted(OPTIONS_BY_METHOD[method]))
            raise ConfigError(
                f"--{min(unread)} has no effect on {method}, which takes {own or 'no such option'}"
            )
        return config

    @property
    def needs_base(self) -> bool:
        """Whether the method works on task vectors."""
        return self.method in TASK_VECTOR_METHODS

    def weights_of(self, num_models: int) -> tuple[float, ...]:
        """Returns the weight of each model."""
        if self.method == "slerp":
            return (1 - self.t, self.t)
        return self.weights or (1.0,) * num_models

    def selects(self, name: str) -> bool:
        """Returns whether the tensor of this name is merged."""
        return any(fnmatchcase(name, pattern) for pattern in self.only or ("*",))

    def check(self, num_models: int) -> None:
        """Raises ConfigError if the settings are invalid for this number of models."""
        weights = self.weights_of(num_models)
        if self.method == "slerp" and num_models != 2:
            raise ConfigError(f"slerp interpolates between two models, got {num_models}")
        if len(weights) != num_models:
            raise ConfigError(f"{num_models} models need as many weights, got {len(weights)}")
        if not all(math.isfinite(factor) and factor != 0 for factor in (*self.weights, self.scale)):
            raise ConfigError("--weights and --scale: expected finite numbers other than 0")
        is_mean = num_models > 1 and sum(weights) > MIN_WEIGHT * max(map(abs, weights))
        if self.weights and not self.needs_base and not is_mean:
            raise ConfigError(
                f"--weights: {self.method} needs several with a positive sum, by which it divides; "
                "task_arithmetic scales and subtracts"
            )
        if self.method == "regmean" and min(weights) < 0:
            raise ConfigError("--weights: regmean needs positive ones; task_arithmetic subtracts")
        if not 0 < self.density <= 1:
            raise ConfigError(f"--density: expected above 0 and at most 1, got {self.density:g}")
        if not 0 <= self.t <= 1:
            raise ConfigError(f"--t: expected 0 to 1, got {self.t:g}")

    def check_patterns(self, names: Collection[str]) -> None:
        """Raises ConfigError if a pattern matches none of the tensors that could be merged."""
        for pattern in self.only:
            if not any(fnmatchcase(name, pattern) for name in names):
                raise ConfigError(
                    f"--only {pattern} matches no tensor; a pattern such as '*.mlp.*' has to "
                    f"match a whole name, such as {max(sorted(names), key=len)}"
                )


def merge_factors(adapters: Sequence[LoraFactors], config: MergeConfig) -> LoraFactors:
    """Returns the adapter that is exactly the result of one of `LINEAR_METHODS`."""
    weights = config.weights_of(len(adapters))
    factor = config.scale if config.needs_base else 1 / sum(weights)
    terms = defaultdict(list)
    for adapter, weight in zip(adapters, weights, strict=True):
        for name in filter(config.selects, adapter):
            terms[name].append(adapter[name].scaled(factor * weight))
    return {name: add_changes(changes) for name, changes in terms.items()}


def make_merged_reader(
    models: Sequence[ReadTensor],
    base: ReadTensor | None,
    config: MergeConfig,
) -> ReadTensor:
    """Returns a function that computes a tensor of the merged model from its name.

    Merged tensors are in fp32.

    Args:
        models: Read the tensors of models of one architecture.
        base: Reads those of their common base.
        config: The method and its settings.
    """

    def read(name: str) -> Tensor:
        unmerged = (base or models[0])(name)
        if not config.selects(name) or not unmerged.is_floating_point():
            return unmerged
        base_N = unmerged.float() if config.needs_base else None
        return merge_tensors(name, [model(name).float() for model in models], base_N, config)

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
    weights = config.weights_of(len(tensors))
    if config.method == "slerp":
        return slerp(tensors[0], tensors[1], config.t)
    if not config.needs_base or base_N is None:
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
    if config.density >= 1.0 or config.method == "task_arithmetic" or not task_vector_N.any():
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
    """Averages each element over the models that agree with its sign (TIES, step 3).

    A negative weight has reversed its task vector, and counts by its size.
    """
    agrees_MN = _agrees_with_elected_sign(weighted_MN)
    total_N = (weighted_MN * agrees_MN).sum(dim=0)
    weights_M1 = torch.tensor(weights).abs().view(-1, *[1] * total_N.ndim)
    total_weight_N = (weights_M1 * agrees_MN).sum(dim=0)
    return total_N / total_weight_N.clamp_min(MIN_WEIGHT)


def _drop_and_rescale(task_vector_N: Tensor, density: float, generator: torch.Generator) -> Tensor:
    """Keeps random elements, scaled so that the expectation stays (DARE, arXiv 2311.03099)."""
    is_kept_N = torch.rand(task_vector_N.shape, generator=generator) < density
    return task_vector_N * is_kept_N / density
