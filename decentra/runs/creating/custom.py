"""Creates a run in which peers load and train a custom model with a custom training loop.

Each of the model's tensors has one of three roles. Shared tensors are synchronised between peers.
Frozen tensors never change. Personal tensors stay local to each peer and are not synchronised. The
run's settings are stored in the manifest.
"""

import json
import warnings
from collections.abc import Iterable, Mapping
from functools import partial
from math import ceil, prod
from pathlib import Path

from torch import Tensor, nn

from decentra.config import Manifest, ModelSize, Settings
from decentra.config.sections import FINE_TUNING_STEP
from decentra.deltas.fragments.flatten import flatten
from decentra.deltas.fragments.layout import get_custom_parameter_module
from decentra.deltas.fragments.unshared import (
    StoredTensor,
    UnsavedBuffer,
    UnsharedTensors,
    describe_names,
)
from decentra.errors import ConfigError
from decentra.hub.files import ANCESTRY_FILE
from decentra.hub.sanitiser import EXPORTED_TENSORS_FILE, PARENTS_FILE
from decentra.ids import BUFFER_MODULES, DENSE, ModuleId
from decentra.models.ancestry.folders import read_parents
from decentra.models.hf.card import UNKNOWN_LICENCE, read_licence
from decentra.models.hf.meta_model import count_parameters
from decentra.models.hf.model_settings import extract_model_settings
from decentra.models.hf.saved_tensors import check_base_is_loaded, list_saved_tensors, saved_state
from decentra.models.sharing.changes import portable_sample
from decentra.models.sharing.frozen_samples import frozen_matrices, frozen_samples
from decentra.models.sharing.layer_settings import get_layer_settings
from decentra.models.sharing.roles import (
    Personal,
    Roles,
    assign_roles,
    belongs_to_norm,
    has_plain_values,
    unsaved_buffers,
)
from decentra.models.sharing.stored import hash_tensor
from decentra.models.sharing.tokenizer_settings import get_tokenizer_settings
from decentra.runs.creating.defaults import Task
from decentra.runs.creating.initial_checkpoint import InitialWeights, write_run
from decentra.runs.creating.planning import make_request, plan_run
from decentra.runs.creating.run_toml import read_settings
from decentra.runs.run_dir import new_run
from decentra.runtime import activity


def create_custom_run(
    folder: Path,
    model: nn.Module,
    *,
    files: Mapping[str, bytes | Path],
    tokenizer: object = None,
    parameters: Iterable[Tensor] | None = None,
    personal: Personal = (),
    experts: str | None = None,
    inner_steps: int | None = None,
    settings: Settings | None = None,
) -> Manifest:
    """Creates a run that starts from the model's current weights, and returns its manifest.

    Args:
        folder: The run's folder.
        model: The model to train.
        files: The files that peers download with the model, keyed by file name.
        tokenizer: The tokenizer among those files, with which each `Trainer`'s is compared.
        parameters: The parameters that peers share. Defaults to all that require a gradient.
        personal: The tensors that stay local to each peer. See `assign_roles`.
        experts: The name of the modules that contain the experts of an MoE model.
        inner_steps: The number of local optimizer steps per round of an async run.
        settings: Manifest fields that override the folder's run.toml and the defaults.

    Raises:
        ConfigError: If the folder already contains a run, or the arguments do not match the model.
    """
    roles = _choose_roles(model, parameters, personal)
    mutable_tensors = {**roles.shared, **roles.personal}
    matrices = {
        name: matrix for name, (_, matrix) in frozen_matrices(model, mutable_tensors).items()
    }
    check_base_is_loaded(model, matrices)
    tensors = {name: entry.tensor for name, entry in roles.shared.items()}
    modules = {name: entry.module for name, entry in roles.shared.items()}
    left_out = [entry.tensor for entry in roles.personal.values()]
    saved_names, others = list_saved_tensors(model, tensors, left_out)
    weights = InitialWeights(
        shapes={name: tuple(tensor.shape) for name, tensor in tensors.items()},
        modules=modules if experts is None else _assign_experts(modules, experts),
        vector=partial(flatten, tensors),
        frozen_samples=frozen_samples(model, mutable_tensors),
        others=others,
        model_settings=extract_model_settings(model, left_out)
        | get_layer_settings(model, left_out)
        | get_tokenizer_settings(tokenizer),
        unshared=_list_unshared(model, roles, others),
    )
    num_trained = sum(prod(entry.shape) for entry in roles.parameters.values())
    num_personal = sum(tensor.numel() for tensor in left_out if isinstance(tensor, nn.Parameter))

    run = new_run(folder)
    options = {} if inner_steps is None else {"rounds": {"inner_steps": inner_steps}}
    is_adapter = 2 * num_trained < count_parameters(model) - num_personal
    given_settings = read_settings(run, None, options, settings or {})
    request = make_request(
        Task.CUSTOM_ADAPTER if is_adapter else Task.CUSTOM, "sync", given_settings
    )
    # transformers remembers the folder that it loaded. The script may have loaded more since.
    source = getattr(model, "name_or_path", None)
    is_fine_tuned = bool(source) and not is_adapter and request.checked.inner_lr is None
    licence = read_licence(Path(source)) if source and isinstance(source, str) else None
    request = request.with_defaults(
        {"licence": licence or UNKNOWN_LICENCE},
        {"outer": {"plausible_step": FINE_TUNING_STEP} if is_fine_tuned else {}},
        {"placement": {"experts_per_peer": ceil(weights.num_experts / 2)}},
    )
    files = {**files, EXPORTED_TENSORS_FILE: json.dumps(saved_names).encode()}
    if source and isinstance(source, str) and Path(source, ANCESTRY_FILE).is_file():
        files = {**files, PARENTS_FILE: read_parents([], Path(source)).to_bytes()}
    plan = plan_run(request, weights, ModelSize())
    manifest = write_run(run, plan, weights, files, given_settings)
    activity.print_line(
        f"decentra: the model's tensors: {len(roles.shared)} shared, {len(roles.frozen)} frozen, "
        f"{len(roles.personal)} personal; 'decentra show {folder}' lists them"
    )
    return manifest


def _choose_roles(
    model: nn.Module, parameters: Iterable[Tensor] | None, personal: Personal
) -> Roles:
    """Assigns each of the model's tensors a role: shared, frozen or personal.

    A buffer is frozen if it cannot be averaged (it is empty or not finite) or is not exported.

    Raises:
        ConfigError: If a trainable parameter would not be exported, or a frozen tensor is sparse.
    """
    roles = assign_roles(model, parameters, personal)
    for name, entry in roles.frozen.items():
        if entry.tensor.is_sparse or entry.tensor.is_sparse_csr:
            raise ConfigError(
                f"sparse tensors are not supported, but {name} is sparse. "
                f"Pass personal={name!r} to keep it local"
            )
    tensors = {name: entry.tensor for name, entry in roles.shared.items()}
    left_out = [entry.tensor for entry in roles.personal.values()]
    exported, _ = list_saved_tensors(model, tensors, left_out)
    saved = {entry.run_name for entry in exported.values()}

    unsaved = [name for name in roles.parameters if name not in saved]
    if unsaved:
        raise ConfigError(
            "some trainable parameters are missing from the model's checkpoint: "
            f"{describe_names(unsaved, roles.names)}. The exported model would be incomplete. "
            "With PEFT, add their modules to modules_to_save"
        )
    for name, value in saved_state(model).items():
        if not isinstance(value, Tensor):
            warnings.warn(
                f"{name} is not a tensor, so it is neither shared nor included in the pulled "
                "model: load the model with strict=False, or store the value in a buffer",
                stacklevel=4,
            )
    constant = []
    for name, entry in roles.buffers.items():
        has_average = entry.tensor.numel() > 0 and bool(entry.tensor.float().isfinite().all())
        if name not in saved or not has_average:
            constant.append(name)
    return roles.with_frozen(constant)


def _list_unshared(
    model: nn.Module, roles: Roles, saved_frozen: Mapping[str, Tensor]
) -> UnsharedTensors:
    """Lists the frozen and personal tensors. `saved_frozen` is keyed by the saved tensor names."""
    saved_names = {id(tensor): name for name, tensor in saved_frozen.items()}
    stored = []
    for name, entry in roles.frozen.items():
        tensor = entry.tensor
        is_norm_counter = belongs_to_norm(entry) and not tensor.is_floating_point()
        if id(tensor) in saved_names and has_plain_values(tensor) and not is_norm_counter:
            digest = hash_tensor(tensor)
            stored.append(StoredTensor(name, saved_names[id(tensor)], entry.shape, digest))
    unsaved = [
        UnsavedBuffer(name, tuple(buffer.shape), portable_sample(buffer))
        for name, buffer in unsaved_buffers(model, roles).items()
    ]
    return UnsharedTensors(
        frozen=tuple(roles.frozen),
        stored=tuple(stored),
        personal=tuple(roles.personal),
        personal_prefixes=roles.personal_prefixes,
        unsaved=tuple(unsaved),
    )


def _assign_experts(modules: Mapping[str, ModuleId], experts: str) -> dict[str, ModuleId]:
    """Reassigns tensors under the module named by `experts` from `DENSE` to their experts."""
    assigned = dict(modules)
    for name, module in modules.items():
        if module == DENSE:
            assigned[name] = get_custom_parameter_module(name, experts)
    if set(assigned.values()) <= {DENSE, *BUFFER_MODULES}:
        raise ConfigError(f"experts={experts!r}: no trained parameter is in a module of that name")
    return assigned
