"""Exports the trained model of a run that uses a custom model and training script.

When the run is created, `saved_tensors` records the tensor names and files that the model would
save. `write_listed_tensors` writes the trained tensors under those names. It never instantiates the
model, so the export also works for custom architectures.

Each tensor has two names. Its saved name is the key that `save_pretrained` would write, and its run
name is the key that peers use to synchronise it. Auxiliary files are the small files that accompany
the weights, such as the tokenizer and the model config.
"""

import json
import os
import shutil
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import safetensors
import torch
from torch import Tensor

from decentra.config import ADAPTER
from decentra.errors import IntegrityError
from decentra.hub import sanitiser
from decentra.hub.files import CONFIG_FILE, INDEX_FILE, TensorFiles, save_tensors, write_weights
from decentra.hub.sanitiser import ADAPTER_CONFIG, ADAPTER_WEIGHTS, EXPORTED_TENSORS_FILE
from decentra.models.hf.adapter_config import peft_loader_settings
from decentra.models.hf.base_location import record_base
from decentra.models.hf.portable import write_portable
from decentra.models.hf.saved_tensors import ExportedTensor
from decentra.storage.files import check_free_disk

FROZEN_WEIGHTS_FILE = (
    "frozen.safetensors"  # the tensors of the exported model that peers do not train
)
# Limits the number of exported values, as a multiple of the number of trained values. The ratio
# can exceed 1, for example because a tied tensor is exported under each of its names.
MAX_EXPORT_FACTOR = 16
_NOT_EXPORTED = (
    EXPORTED_TENSORS_FILE,
    sanitiser.CHECKPOINT_FORMAT_FILE,
    sanitiser.HELD_OUT_FILE,
    sanitiser.PARENTS_FILE,
    sanitiser.UNTRAINED_TOKENS_FILE,
)


def write_listed_tensors(
    folder: Path,
    files: Mapping[str, bytes],
    state: Mapping[str, Tensor],
    frozen: Path | None,
) -> None:
    """Writes the weights of a run's model or adapter into a folder.

    Args:
        folder: The output folder, which must be empty.
        files: The run's auxiliary files, keyed by name. Must include `EXPORTED_TENSORS_FILE`.
        state: The trained tensors, keyed by their names in the run.
        frozen: The path of the run's `FROZEN_WEIGHTS_FILE`, or None if there is no such file.

    Raises:
        IntegrityError: If `EXPORTED_TENSORS_FILE` lists a tensor that is not in the run, or lists
            far more elements than were trained.
    """
    entries = json.loads(files[EXPORTED_TENSORS_FILE])
    exported = {saved_name: ExportedTensor(*entry) for saved_name, entry in entries.items()}
    _check_exported(exported, state)

    with ExitStack() as stack:
        frozen_file: Any = None
        frozen_names = []
        if frozen is not None:
            frozen_file = stack.enter_context(safetensors.safe_open(frozen, framework="pt"))
            frozen_names = frozen_file.keys()

        def read(saved_name: str) -> Tensor:
            if saved_name not in exported:
                stored: Tensor = frozen_file.get_tensor(saved_name)
                return stored
            entry = exported[saved_name]
            return state[entry.run_name].to(getattr(torch, entry.dtype))

        for subfolder, names in _sort_into_folders([*exported, *frozen_names], files).items():
            (folder / subfolder).mkdir(exist_ok=True)
            tensors = ((name, read(saved_name)) for name, saved_name in names.items())
            if ADAPTER in files and not subfolder:
                contiguous = {name: tensor.contiguous() for name, tensor in tensors}
                save_tensors(folder / ADAPTER_WEIGHTS, contiguous)
            else:
                write_weights(folder / subfolder, tensors)


def write_small_files(folder: Path, files: Mapping[str, bytes], base: str | None) -> str | None:
    """Writes a run's auxiliary files into the folder that contains its weights.

    Args:
        folder: The folder that contains the weights.
        files: The run's auxiliary files, keyed by name. If they include `ADAPTER`, the folder is
            written as an adapter.
        base: The adapter's base model, as `owner/name@commit` on the Hub, or as a path that is
            absolute or starts with "./". If None, the adapter's configuration is left unchanged.

    Returns:
        The name of the adapter's base model, an empty string if the base model is unknown, or None
        if the model is not an adapter.
    """
    files = {name: data for name, data in files.items() if name not in _NOT_EXPORTED}
    if ADAPTER not in files:
        write_portable(folder, files)
        return None

    model_config = json.loads(files.get(CONFIG_FILE, b"{}"))
    name = None if base is None else record_base(folder, base)
    adapter_config = export_adapter_config(files.pop(ADAPTER), model_config, name)
    files[ADAPTER_CONFIG] = json.dumps(adapter_config, indent=2).encode()
    files.pop(CONFIG_FILE, None)  # otherwise transformers would treat the folder as a full model
    write_portable(folder, files)
    return base if name != base else adapter_config["base_model_name_or_path"] or ""


def copy_model(source: Path, target: Path) -> None:
    """Copies a model folder, hard-linking the weight files where possible."""
    write_portable(target, sanitiser.read_auxiliary_files(source))
    if (source / INDEX_FILE).is_file():
        sanitiser.write(target, {INDEX_FILE: sanitiser.read(source, INDEX_FILE)})
    with TensorFiles(source) as weights:
        file_names = weights.files
    for name in file_names:
        _link_or_copy((source / name).resolve(), target / name)


def _link_or_copy(source: Path, target: Path) -> None:
    """A link shares its source's mode and group, so it is used only if a copy would have those."""
    target.touch()
    target_stat, source_stat = target.stat(), source.stat()
    target.unlink()
    if (target_stat.st_mode, target_stat.st_gid) == (source_stat.st_mode, source_stat.st_gid):
        with suppress(OSError):  # another file system, or one without links
            os.link(source, target)
            return
    check_free_disk(target.parent, source_stat.st_size, f"a copy of {source.name}")
    shutil.copyfile(source, target)


def _check_exported(exported: Mapping[str, ExportedTensor], state: Mapping[str, Tensor]) -> None:
    num_exported = 0
    for tensor in exported.values():
        if tensor.run_name not in state:
            raise IntegrityError(
                f"the run's {EXPORTED_TENSORS_FILE} lists {tensor.run_name!r:.80}, "
                "which is not in the run"
            )
        num_exported += state[tensor.run_name].numel()
    num_trained = sum(values.numel() for values in state.values())
    if num_exported > MAX_EXPORT_FACTOR * num_trained:
        raise IntegrityError(
            f"the run's {EXPORTED_TENSORS_FILE} lists far more values than were trained "
            f"({num_trained}); contact the run's organiser"
        )


def _sort_into_folders(
    saved_names: Sequence[str], files: Mapping[str, bytes]
) -> dict[str, dict[str, str]]:
    """Groups saved tensor names by subfolder, as `{subfolder: {name in file: saved name}}`.

    The names are untrusted, so a prefix is treated as a subfolder only if that subfolder has a
    sanitised config.json. All other names are assigned unchanged to the root folder, "".
    """
    names_by_folder: dict[str, dict[str, str]] = defaultdict(dict)
    for saved_name in saved_names:
        subfolder, _, name = saved_name.partition("/")
        if f"{subfolder}/{CONFIG_FILE}" in files:
            names_by_folder[subfolder][name] = saved_name
        else:
            names_by_folder[""][saved_name] = saved_name
    return names_by_folder


def export_adapter_config(
    run_adapter: bytes,
    model_config: Mapping[str, Any],
    base: str | None,
) -> dict[str, Any]:
    """Returns the adapter config to export. If `base` is given, it replaces the base model."""
    config: dict[str, Any] = json.loads(run_adapter)
    if config.get("task_type") == "CAUSAL_LM":
        config |= peft_loader_settings(model_config)
    if base is None:
        config.setdefault("base_model_name_or_path", None)
        return config
    if Path(base).is_absolute() or base.startswith("./"):  # a local path may contain "@"
        return config | {"base_model_name_or_path": base, "revision": None}
    name, _, revision = base.partition("@")
    return config | {"base_model_name_or_path": name, "revision": revision or None}
