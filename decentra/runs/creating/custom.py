"""Creates a run whose peers load and train a model of their own, in their own scripts."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from functools import partial
from math import ceil
from pathlib import Path

from torch import Tensor, nn

from decentra.config import Manifest, ModelSize, RunKind, Settings, merge_settings, parse_config
from decentra.config.manifest import Mode
from decentra.deltas.fragments.flatten import flatten
from decentra.deltas.fragments.layout import module_of_custom_parameter
from decentra.errors import ConfigError
from decentra.hub.sanitiser import EXPORTED_TENSORS_FILE
from decentra.ids import DENSE, STATISTICS, ModuleId
from decentra.models.hf.export import check_base_is_loaded, list_saved_tensors
from decentra.models.hf.meaning import meaning_of_weights
from decentra.models.hf.pretrained import count_parameters
from decentra.models.sharing.shared import frozen_matrices, frozen_samples, shared_tensors
from decentra.runs.creating import defaults
from decentra.runs.creating.initial_checkpoint import InitialWeights, write_run
from decentra.runs.creating.rules import parse_early_rules, read_rules, with_mode
from decentra.runs.run_dir import new_run


def create_custom_run(
    folder: Path,
    model: nn.Module,
    *,
    files: Mapping[str, bytes | Path],
    parameters: Iterable[Tensor] | None = None,
    experts: str | None = None,
    default_mode: Mode = "async",
    inner_steps: int | None = None,
    settings: Settings | None = None,
) -> Manifest:
    """Creates a run that begins with the current weights of a model.

    Args:
        folder: The run's folder.
        model: The model.
        files: The files that peers get with the model, by name.
        parameters: The parameters that peers share; default: those that require a gradient.
        experts: The name of the modules that hold a mixture's experts.
        default_mode: The mode if the settings name none.
        inner_steps: The optimizer steps between two rounds.
        settings: Keys of the manifest, over those of the folder's run.toml and the defaults.

    Raises:
        ConfigError: The folder holds a run, or the arguments do not fit the model.
    """
    shared = shared_tensors(model, parameters)
    frozen = {name: matrix for name, (_, matrix) in frozen_matrices(model, shared).items()}
    check_base_is_loaded(model, frozen)
    tensors = {name: entry.tensor for name, entry in shared.items()}
    modules = {name: entry.module for name, entry in shared.items()}
    saved_names, others = list_saved_tensors(model, tensors)
    weights = InitialWeights(
        shapes={name: tuple(tensor.shape) for name, tensor in tensors.items()},
        modules=modules if experts is None else _assign_experts(modules, experts),
        vector=partial(flatten, tensors),
        frozen_samples=frozen_samples(model, shared),
        others=others,
        meaning=meaning_of_weights(model),
    )

    run = new_run(folder)
    options = {} if inner_steps is None else {"rounds": {"inner_steps": inner_steps}}
    is_adapter = 2 * weights.num_parameters < count_parameters(model)
    chosen = read_rules(run, None, options, settings or {})
    chosen = with_mode(chosen, default_mode, default_epochs=1)
    early = parse_early_rules(chosen)
    rules = merge_settings(
        defaults.adapter(weights.num_parameters, early) if is_adapter else defaults.ALL_WEIGHTS,
        {"kind": RunKind.CUSTOM, "placement": {"experts_per_peer": ceil(weights.num_experts / 2)}},
        {"codec": defaults.update_codec(early)},
        chosen,
    )
    files = {**files, EXPORTED_TENSORS_FILE: json.dumps(saved_names).encode()}
    return write_run(run, parse_config(Manifest, rules, "init"), weights, ModelSize(), files)


def _assign_experts(modules: Mapping[str, ModuleId], experts: str) -> dict[str, ModuleId]:
    """Moves the tensors below a module named `experts` from the dense module to their experts."""
    assigned = dict(modules)
    for name, module in modules.items():
        if module == DENSE:
            assigned[name] = module_of_custom_parameter(name, experts)
    if set(assigned.values()) <= {DENSE, STATISTICS}:
        raise ConfigError(f"experts={experts!r}: no trained parameter is in a module of that name")
    return assigned
