"""Makes a run that begins with a given model: what its peers share, the first weights, and the
files that came with the model.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from decentra.config import Manifest, ModelSize
from decentra.errors import ConfigError
from decentra.fragments.flatten import gather
from decentra.fragments.layout import Fragment, module_among
from decentra.hf.gate import NAMES
from decentra.hf.result import saved_as
from decentra.ids import DENSE, STATISTICS
from decentra.models.shared import frozen_values, shared_tensors
from decentra.runs.create import FirstWeights, draft_of, freeze, new_run, rules_of

# peers with different data get the sum of the progress of two, not the mean
# (docs/measurements.md)
SUM_OF_TWO = ("outer.rule=average", "outer.lr=2")
SMALL = 4_000_000  # parameters: a round of an adapter takes 0.4 MB at most up to about this size
ADAPTER_INNER_STEPS, INNER_STEPS = 5, 50
WHOLE_WEIGHTS_DEFAULTS = (*SUM_OF_TWO, "codec.name=int4", f"rounds.inner_steps={INNER_STEPS}")


@dataclass(frozen=True)
class Values:
    """The values of a model that was built without them."""

    vector: Callable[[Fragment], Tensor]  # fp32 [N] of what peers share
    frozen: Mapping[str, str]  # see ``frozen_values``
    other: Callable[[str], Tensor]  # another tensor of the model, by its name in ``state_dict``


def create_run(
    folder: Path,
    model: nn.Module,
    *,
    parameters: Iterable[Tensor] | None = None,
    experts: str | None = None,
    inner_steps: int | None = None,
    settings: Sequence[str] = (),
    files: Mapping[str, bytes | Path],
    hub: str | None = None,
    sft: Mapping[str, Any] | None = None,
    values: Values | None = None,
    size: ModelSize | None = None,
) -> Manifest:
    """``storage.files``: that peers get with the model. The other parameters are those of
    ``Swarm.create`` and fields of ``Manifest``.

    Raises ConfigError.
    """
    shared = shared_tensors(model, parameters, may_be_empty=values is not None)
    tensors, modules = (
        {name: one.tensor for name, one in shared.items()},
        {name: one.module for name, one in shared.items()},
    )
    if experts is not None:
        modules |= {
            name: module_among(name, experts) for name, module in modules.items() if module == DENSE
        }
        if set(modules.values()) <= {DENSE, STATISTICS}:
            raise ConfigError(
                f"experts={experts!r}: no trained parameter is in a module of that name"
            )
    run = new_run(folder)
    names, others = saved_as(model, tensors)
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    if values is None:
        values = Values(partial(gather, tensors), frozen_values(model, shared), others.__getitem__)
    other_values = {name: values.other(name) for name in others}
    weights = FirstWeights(shapes, modules, values.vector, values.frozen, other_values)

    own = [f"placement.experts_per_peer={-(-weights.num_experts // 2)}"]
    own += ["kind=custom"] if sft is None else finetuning_settings(sft, hub)
    if not run.toml.exists():  # else its rules were written by hand
        num_shared = sum(tensor.numel() for tensor in tensors.values())
        own += _defaults(num_shared, sum(parameter.numel() for parameter in model.parameters()))
    if inner_steps is not None:
        own.append(f"rounds.inner_steps={inner_steps}")
    draft = draft_of(rules_of(run), own, settings)
    all_files = {**files, NAMES: json.dumps(names).encode()}
    return freeze(run, draft, weights, size or ModelSize(), all_files)


def finetuning_settings(sft: Mapping[str, Any], hub: str | None) -> list[str]:
    """Returns the settings that make a run one that fine-tunes a pretrained model with TRL."""
    return [
        "kind=finetune",
        "model.is_pretrained=true",
        f"sft={json.dumps(dict(sft))}",
        f"hub={json.dumps(hub)}",
    ]


def _defaults(num_shared: int, num_parameters: int) -> list[str]:
    if 2 * num_shared >= num_parameters:
        return list(WHOLE_WEIGHTS_DEFAULTS)
    kept = 256 if num_shared < SMALL else 128
    return [
        *SUM_OF_TWO,
        f"codec.name=topk{kept}",
        f"codec.merged=topk{2 * kept}",
        f"rounds.inner_steps={ADAPTER_INNER_STEPS}",
    ]
