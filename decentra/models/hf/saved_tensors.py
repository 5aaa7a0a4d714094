"""Records the tensor names and files that a custom model would save, when its run is created.

Each tensor has two names. Its saved name is the key that `save_pretrained` would write, and its run
name is the key that peers use to synchronise it. `export` writes the trained tensors under their
saved names.
"""

import tempfile
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
lazy from peft import LoraConfig, get_peft_model_state_dict
lazy from transformers import PreTrainedTokenizerBase

from decentra.config import ADAPTER
from decentra.data.files import is_hub_name
from decentra.errors import ConfigError
from decentra.hub import sanitiser
from decentra.hub.files import BASE_FOLDER, CONFIG_FILE
from decentra.models.hf import sentence_models, transformers_internals
from decentra.models.hf.adapter_config import serialize_adapter_config
from decentra.models.hf.classes import is_transformers_model
from decentra.models.hf.injected_adapters import injected_adapters, split_state


class ExportedTensor(NamedTuple):
    """Describes one exported tensor. It is serialized as a list in `EXPORTED_TENSORS_FILE`.

    Attributes:
        run_name: The tensor's name in the run.
        dtype: The name of the torch dtype to export.
        shape: The tensor's shape.
    """

    run_name: str
    dtype: str
    shape: Sequence[int]


def saved_state(model: Any) -> dict[str, Any]:
    """Returns the tensors that `save_pretrained` would write, or the state dict for other models.

    Args:
        model: Any model, optionally wrapped by `torch.compile`, data parallelism or PEFT.

    Returns:
        The tensors, keyed by their saved names. They are references to the model's tensors, except
        for prompt-tuning embeddings, which PEFT copies. Tensors saved in a subfolder have the
        folder as a prefix, as in "2_Dense/linear.bias".
    """
    model = _unwrap(model)
    if _is_peft_model(model):
        state = model.state_dict(keep_vars=True)
        return dict(get_peft_model_state_dict(model, state, save_embedding_layers=False))

    core = _transformers_core(model)
    if core is None:
        return dict(model.state_dict(keep_vars=True))
    adapters = injected_adapters(core)
    saved = split_state(core, adapters[0]) if adapters else dict(core.state_dict(keep_vars=True))
    if core is not model:
        for folder, head in sentence_models.head_folders(model).items():
            saved |= head.state_dict(prefix=f"{folder}/", keep_vars=True)
    return saved


def list_saved_tensors(
    model: nn.Module,
    shared: Mapping[str, Tensor],
    personal: Iterable[Tensor] = (),
) -> tuple[dict[str, ExportedTensor], dict[str, Tensor]]:
    """Splits the tensors that `save_pretrained` would write into trained and frozen tensors.

    Args:
        model: Any model, optionally wrapped by `torch.compile`, data parallelism or PEFT.
        shared: The tensors that peers train together, keyed by their names in the run.
        personal: The tensors that stay local to each peer. They are excluded from the result.

    Returns:
        A tuple with the contents of `EXPORTED_TENSORS_FILE` and `FROZEN_WEIGHTS_FILE`, both keyed
        by saved tensor name.

    Raises:
        ConfigError: If PEFT saves a tensor that is derived from the trained tensors.
    """
    model = _unwrap(model)
    state = saved_state(model)
    model_tensor_ids = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()}
    run_name_by_id = {id(tensor): name for name, tensor in shared.items()}
    tied_to: Mapping[str, str] = {}
    if not _is_peft_model(model):
        tied_to = getattr(model, "all_tied_weights_keys", None) or {}

    exported = {}
    frozen = {}
    personal_ids = set(map(id, personal))
    for saved_name, value in state.items():
        if id(value) in personal_ids:
            continue
        run_name = run_name_by_id.get(id(value))
        if _is_peft_model(model) and id(value) not in model_tensor_ids:  # prompt-tuning embedding
            run_name = _find_original(saved_name, value, shared)

        if run_name is not None:
            dtype = _dtype_name(value.dtype)
            exported[saved_name] = ExportedTensor(run_name, dtype, tuple(value.shape))
        elif tied_to.get(saved_name) not in state and isinstance(value, Tensor):
            frozen[saved_name] = value
    return exported, frozen


def check_base_is_loaded(model: nn.Module, frozen: Mapping[str, Tensor]) -> None:
    """Checks that a PEFT adapter does not depend on randomly initialised frozen layers.

    Such layers are not exported, so the adapter would not work after reloading the base model.

    Args:
        model: Any model. The check applies only to adapters on a `from_pretrained` model.
        frozen: The matrices that peers do not synchronise, keyed by name.

    Raises:
        ConfigError: If a frozen matrix was not loaded from the base model's checkpoint.
    """
    unwrapped = _unwrap(model)
    is_loaded = transformers_internals.is_from_checkpoint
    if not _is_peft_model(unwrapped) or not any(map(is_loaded, frozen.values())):
        return
    base = unwrapped.get_base_model()
    # `resize_token_embeddings` copies a loaded head into a new parameter.
    head = base.get_output_embeddings() if hasattr(base, "get_output_embeddings") else None
    head_weight = getattr(head, "weight", None)
    adapter_ids = {
        id(parameter)
        for name, parameter in unwrapped.named_parameters()
        if unwrapped.peft_config.keys() & name.split(".")
    }
    random_names = []
    for name, matrix in sorted(frozen.items()):
        # Quantization, sharding and offloading replace parameters, so their origin is unknown.
        is_replaced = type(matrix) is not nn.Parameter or matrix.is_meta or matrix is head_weight
        if not (id(matrix) in adapter_ids or is_replaced or is_loaded(matrix)):
            random_names.append(name.removeprefix("base_model.model."))
    if random_names:
        raise ConfigError(
            f"these frozen weights are not from the checkpoint: {', '.join(random_names):.300}. "
            "They are initialised randomly on every load, so the adapter would work only in this "
            "process. Add their modules to the adapter's modules_to_save, or save the base model "
            "with save_pretrained and have all peers load that copy"
        )


def collect_model_files(
    model: Any, tokenizer: PreTrainedTokenizerBase | None = None
) -> dict[str, bytes]:
    """Returns a model's configuration files and tokenizer files, keyed by file name.

    Args:
        model: Any model. Configuration files are returned only for transformers, PEFT and
            sentence-transformers models. Other models are exported as a plain state dict.
        tokenizer: An optional transformers tokenizer. A sentence-transformers model uses its
            built-in tokenizer instead.
    """
    model = _unwrap(model)
    if _is_peft_model(model):
        base = model.get_base_model()
        files = _save_components(base if is_transformers_model(base) else None, tokenizer)
        return files | {ADAPTER: _serialize_adapter(model.peft_config["default"], base)}

    core = _transformers_core(model)
    if core is None:
        sentence_models.warn_unknown_modules(model)
        return _save_components(None, tokenizer)
    if core is model:
        files = _save_components(core, tokenizer)
    else:
        files = _save_components(core, model[0].processor) | sentence_models.module_files(model)

    adapters = injected_adapters(core)
    if adapters:
        files[ADAPTER] = serialize_adapter_config(core.peft_config[adapters[0]])
        for name in files.keys() & {CONFIG_FILE, sanitiser.GENERATION_CONFIG}:
            files[f"{BASE_FOLDER}/{name}"] = files[name]
    return files


def _save_components(model: Any, tokenizer: Any) -> dict[str, bytes]:
    """Serializes a transformers model's configs and a tokenizer. Either argument may be None."""
    components = [tokenizer]
    if model is not None:
        config = deepcopy(model.config)
        # Set the same two fields that `PreTrainedModel.save_pretrained` sets.
        config.architectures = [type(model).__name__]
        config.dtype = _dtype_name(model.dtype)
        components += [config, getattr(model, "generation_config", None)]
    with tempfile.TemporaryDirectory() as temporary:
        for component in components:
            if hasattr(component, "save_pretrained"):
                component.save_pretrained(Path(temporary))
        return sanitiser.read_auxiliary_files(Path(temporary))


def _transformers_core(model: Any) -> Any:
    """Returns the transformers model that is saved in the export's root folder, or None."""
    core = model
    if sentence_models.can_export_modules(model):
        core = _unwrap(model[0].auto_model)
    if _is_peft_model(core):
        core = core.get_base_model()
    fits_one_folder = len(injected_adapters(core)) <= 1
    return core if is_transformers_model(core) and fits_one_folder else None


def _unwrap(model: nn.Module) -> Any:
    """Removes `torch.compile`, `DataParallel` and `DistributedDataParallel` wrappers."""
    if hasattr(model, "_orig_mod"):
        return _unwrap(model.get_submodule("_orig_mod"))
    if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return _unwrap(model.module)
    return model


def _is_peft_model(model: object) -> bool:
    return hasattr(model, "peft_config") and hasattr(model, "get_base_model")


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _find_original(saved_name: str, copy: Tensor, shared: Mapping[str, Tensor]) -> str:
    """Returns the name of the trained tensor that has the same values as `copy`."""
    for run_name, tensor in shared.items():
        if tensor.shape == copy.shape and torch.equal(tensor.detach().cpu(), copy.cpu()):
            return run_name
    raise ConfigError(
        f"PEFT saves {saved_name}, which is derived from the trained tensors: "
        "choose an adapter without a projection"
    )


def _serialize_adapter(adapter: LoraConfig, base: Any) -> bytes:
    """Serializes the adapter config, including the base model name only if it is on the Hub."""
    name = adapter.base_model_name_or_path or getattr(base, "name_or_path", "") or ""
    base_config = getattr(base, "config", None)
    revision = adapter.revision or transformers_internals.get_revision(base_config)
    may_be_on_hub = is_hub_name(name) or revision is not None
    if may_be_on_hub and not Path(name).exists():
        return serialize_adapter_config(adapter, name, revision)
    return serialize_adapter_config(adapter)
