"""More experts: a mixture out of dense models, or a larger one out of a smaller. Pure: tensors in,
tensors out, one at a time.

A dense model is one with a single expert per layer (``num_experts = 1``): its router has no choice.
Shapes: E experts, D hidden.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from decentra.config import ModelSpec
from decentra.errors import ConfigError
from decentra.modular.combine import Pick
from decentra.modular.parts import EXPERT, ROUTER, seeded, spec_with

# standard deviation of router rows that tell experts apart and weigh them nearly alike
EQUAL_ROWS = 0.02


def grown(
    spec: ModelSpec,
    num_experts: int,
    num_chosen: int | None = None,
    *,
    num_models: int = 1,
    noise: float = 0.0,
) -> tuple[ModelSpec, bool]:
    """The shape of the larger model, and whether it computes what the smaller one did. Raises
    ConfigError.

    ``num_chosen``: experts of a token; None: 2 of a model that was dense, else as many times more
    as there are experts.
    """
    before = num_models * spec.num_experts
    if num_experts < 2 or num_experts % before or num_experts == spec.num_experts:
        raise ConfigError(
            f"experts: expected a multiple of the {before} there are, and more than {spec.num_experts}, got {num_experts}"
        )
    if not 0 <= noise < float("inf"):
        raise ConfigError(f"noise: expected a number of 0 or more, got {noise}")
    copies = num_experts // spec.num_experts
    is_dense, chosen = (
        spec.num_experts == 1,
        num_chosen or (2 if spec.num_experts == 1 else copies * spec.num_experts_per_token),
    )
    if chosen > num_experts:
        raise ConfigError(f"top-k: expected at most the {num_experts} experts, got {chosen}")
    is_whole = chosen > 1 if is_dense else chosen == copies * spec.num_experts_per_token
    if not (is_dense or is_whole or noise or num_models > 1):
        raise ConfigError(
            f"equal copies are always chosen together: give --noise 0.01, or --top-k {copies * spec.num_experts_per_token}"
        )
    return spec_with(spec, num_experts, chosen), is_whole and not noise and num_models == 1


def upcycled(
    names: Iterable[str],
    models: Sequence[Pick],
    spec: ModelSpec,
    larger: ModelSpec,
    *,
    noise: float = 0.0,
    seed: int = 0,
) -> Iterator[tuple[str, Tensor]]:
    """The tensors of the larger model, fp32. Experts are copies (arXiv 2212.05055); of several
    ``models`` each gives its own, and everything else is their mean (arXiv 2403.07816). ``noise``:
    standard deviation of what is added to copies, in units of the tensor's own.
    """
    num_models, num_before, num_experts = len(models), spec.num_experts, larger.num_experts
    for name in names:
        values = [model(name).float() for model in models]
        if found := EXPERT.match(name):
            for number in range(
                int(found["expert"]) * num_models, num_experts, num_before * num_models
            ):
                for place, value in enumerate(values):
                    new = f"{found['layer']}.experts.{number + place}.{found['rest']}"
                    added = (
                        noise * value.std() * torch.randn(value.shape, generator=seeded(seed, new))
                        if noise and number + place
                        else 0.0
                    )
                    copy = value + added
                    # an expert that is chosen alone is weighted with its probability, about 1 / E
                    # in a new router
                    is_quiet = num_before == larger.num_experts_per_token == 1 and name.endswith(
                        "down_proj.weight"
                    )
                    yield new, copy * num_experts if is_quiet else copy
        elif not ROUTER.match(name):
            yield name, values[0] if num_models == 1 else torch.stack(values).mean(0)
        elif num_before == 1:
            # as a fresh model has them: with smaller rows tokens hardly differ, and copies stay
            # alike
            scale = spec.hidden_size**-0.5 if larger.num_experts_per_token > 1 else EQUAL_ROWS
            yield (
                name,
                scale * torch.randn(num_experts, spec.hidden_size, generator=seeded(seed, name)),
            )
        else:
            rows_ED = (
                torch.stack(values, 1)
                .flatten(0, 1)
                .repeat(num_experts // (num_before * num_models), 1)
            )
            yield (
                name,
                rows_ED
                + noise * rows_ED.std() * torch.randn(rows_ED.shape, generator=seeded(seed, name)),
            )
