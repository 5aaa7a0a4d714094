"""Runs whose peers train a model of their own, in their own scripts.

Those scripts also load the model, so this kind has no loader.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import ceil
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from decentra.config import Manifest, ModelSize, RunKind
from decentra.errors import ConfigError
from decentra.fragments.flatten import flatten
from decentra.fragments.layout import Fragment, module_of_custom_parameter
from decentra.hf.card import write_card
from decentra.hf.export import list_saved_tensors, write_export
from decentra.hf.gate import EXPORTED_TENSORS_FILE
from decentra.ids import DENSE, STATISTICS, ModuleId
from decentra.models.shared import frozen_samples, shared_tensors
from decentra.runs.create import InitialWeights, draft_manifest, new_run, read_rules, write_run
from decentra.runs.kinds.base import Exporter, TrainedModel
from decentra.runs.kinds.defaults import ADAPTER_INNER_STEPS, ALL_WEIGHTS_DEFAULTS, OUTER_DEFAULTS
from decentra.runs.run_dir import RunDir

SMALL_ADAPTER_PARAMETERS = 4_000_000  # up to about this size, a round takes at most 0.4 MB

# ---------------------------------------------------------------- creating


@dataclass(frozen=True)
class SkeletonValues:
    """The values of a model that was built without any.

    Attributes:
        vector: Returns the values of a fragment, fp32 [N].
        frozen_samples: As in `InitialWeights`.
        read_other: Returns a tensor that is not trained, by its name in `state_dict`.
    """

    vector: Callable[[Fragment], Tensor]
    frozen_samples: Mapping[str, str]
    read_other: Callable[[str], Tensor]


def create_custom_run(
    folder: Path,
    model: nn.Module,
    *,
    files: Mapping[str, bytes | Path],
    parameters: Iterable[Tensor] | None = None,
    experts: str | None = None,
    inner_steps: int | None = None,
    settings: Sequence[str] = (),
) -> Manifest:
    """Creates a run that begins with the current weights of a model.

    Args:
        folder: The run's folder.
        model: The model.
        files: The files that peers get with the model, by name.
        parameters: The parameters that peers share; default: those that require a gradient.
        experts: The name of the modules that hold a mixture's experts.
        inner_steps: The optimizer steps between two rounds.
        settings: `section.key=value`, over the defaults.

    Raises:
        ConfigError: The folder holds a run, or the arguments do not fit the model.
    """
    weights, names_file = weights_of_module(model, parameters=parameters, experts=experts)
    run = new_run(folder)
    derived = [f"kind={RunKind.CUSTOM}", *settings_for_module(run, model, weights)]
    if inner_steps is not None:
        derived.append(f"rounds.inner_steps={inner_steps}")
    draft = draft_manifest(read_rules(run), derived, settings)
    return write_run(run, draft, weights, ModelSize(), {**files, EXPORTED_TENSORS_FILE: names_file})


def weights_of_module(
    model: nn.Module,
    *,
    parameters: Iterable[Tensor] | None = None,
    experts: str | None = None,
    values: SkeletonValues | None = None,
) -> tuple[InitialWeights, bytes]:
    """Takes a run's initial weights from a PyTorch module.

    Args:
        model: The module.
        parameters: As for `create_custom_run`.
        experts: As for `create_custom_run`.
        values: The values, if the module has none.

    Returns:
        The weights, and the contents of the file with their names in a checkpoint.
    """
    shared = shared_tensors(model, parameters, may_be_empty=values is not None)
    tensors = {name: entry.tensor for name, entry in shared.items()}
    modules = {name: entry.module for name, entry in shared.items()}
    if experts is not None:
        modules = _assign_experts(modules, experts)
    saved_names, others = list_saved_tensors(model, tensors)
    if values is None:
        values = SkeletonValues(
            vector=partial(flatten, tensors),
            frozen_samples=frozen_samples(model, shared),
            read_other=others.__getitem__,
        )
    weights = InitialWeights(
        shapes={name: tuple(tensor.shape) for name, tensor in tensors.items()},
        modules=modules,
        vector=values.vector,
        frozen_samples=values.frozen_samples,
        others={name: values.read_other(name) for name in others},
    )
    return weights, json.dumps(saved_names).encode()


def _assign_experts(modules: Mapping[str, ModuleId], experts: str) -> dict[str, ModuleId]:
    """Moves the tensors below a module named `experts` from the dense module to their experts."""
    assigned = dict(modules)
    for name, module in modules.items():
        if module == DENSE:
            assigned[name] = module_of_custom_parameter(name, experts)
    if set(assigned.values()) <= {DENSE, STATISTICS}:
        raise ConfigError(f"experts={experts!r}: no trained parameter is in a module of that name")
    return assigned


def settings_for_module(run: RunDir, model: nn.Module, weights: InitialWeights) -> list[str]:
    """Returns default settings, which depend on how much of the model is trained."""
    settings = [f"placement.experts_per_peer={ceil(weights.num_experts / 2)}"]
    if run.toml.exists():  # the user wrote the rules by hand
        return settings
    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    if 2 * weights.num_parameters >= num_parameters:
        return [*settings, *ALL_WEIGHTS_DEFAULTS]
    top_k = 256 if weights.num_parameters < SMALL_ADAPTER_PARAMETERS else 128
    return [
        *settings,
        *OUTER_DEFAULTS,
        f"codec.name=topk{top_k}",
        f"codec.updates=topk{2 * top_k}",
        f"rounds.inner_steps={ADAPTER_INNER_STEPS}",
    ]


# ---------------------------------------------------------------- exporting


class ModuleExporter(Exporter):
    """Writes the tensors under the names that the organiser's module would save them with."""

    def write(self, folder: Path, trained: TrainedModel, base: str | None) -> dict[str, Any]:
        base_name = write_export(folder, trained.files, trained.state, trained.frozen, base)
        write_card(folder, trained.card())
        return {"base": base_name}
