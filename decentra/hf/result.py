"""The result of a run whose peers brought their model: the configuration files as they were, and
the tensors under the names that the model itself has.

No model is built for it, so an architecture that no library knows comes out like any other.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from math import prod
from pathlib import Path
from typing import Any

import safetensors
import safetensors.torch
import torch
from torch import Tensor, nn

from decentra.config import ADAPTER
from decentra.data.files import is_hub_name
from decentra.errors import ConfigError, IntegrityError
from decentra.hf import gate
from decentra.hf.files import CONFIG, INDEX, TensorFiles, write_weights
from decentra.hf.gate import ADAPTER_WEIGHTS, NAMES
from decentra.hf.pretrained import adapter_json, adapter_view, drawn, load_model, loader_settings

FROZEN = "frozen.safetensors"  # the result's other tensors
# A result has tied tensors several times, and an A for each B of an adapter.
MAX_RESULT_FACTOR = 16

Names = dict[str, tuple[str, str, Sequence[int]]]


# ---------------------------------------------------------------- when a run is made


def unwrapped(model: Any) -> Any:
    """Without what torch.compile and DistributedDataParallel put around it."""
    while hasattr(model, "_orig_mod") or isinstance(
        model, nn.DataParallel | nn.parallel.DistributedDataParallel
    ):
        model = model._orig_mod if hasattr(model, "_orig_mod") else model.module
    return model


def saved_as(model: nn.Module, shared: Mapping[str, Tensor]) -> tuple[Names, dict[str, Tensor]]:
    """The tensors of the model as ``save_pretrained`` names them: those that the run has, and all
    others. ``shared``: of the run, by their names there.

    Raises ConfigError for an adapter that PEFT computes from what is trained.
    """
    whole = unwrapped(model)
    state: Any = whole.state_dict(keep_vars=True)
    own, given = (
        {id(tensor): name for name, tensor in shared.items()},
        {id(tensor) for tensor in state.values()},
    )
    if is_adapted(whole):
        from peft import get_peft_model_state_dict

        state = get_peft_model_state_dict(whole, state, save_embedding_layers=False)
    tied = {} if is_adapted(whole) else getattr(whole, "all_tied_weights_keys", None) or {}
    names, others = Names(), dict[str, Tensor]()
    for key, value in state.items():
        name = own.get(id(value))
        if id(value) not in given:  # prompts: a copy of what is trained
            same = (
                name
                for name, one in shared.items()
                if one.shape == value.shape and torch.equal(one.detach().cpu(), value.cpu())
            )
            if (name := next(same, None)) is None:
                raise ConfigError(
                    f"PEFT saves {key}, which it computes from what is trained: choose an adapter without a projection"
                )
        if name is None and value.is_meta and ".lora_A." in key:  # it follows from its name
            name = key
        if name is not None:
            names[key] = name, str(value.dtype).removeprefix("torch."), tuple(value.shape)
        elif tied.get(key) not in state and isinstance(value, Tensor):
            others[key] = value.detach()
    return names, others


def is_adapted(model: object) -> bool:
    """By PEFT."""
    return hasattr(model, "peft_config") and hasattr(model, "get_base_model")


def files_of(model: nn.Module, tokenizer: Any = None) -> dict[str, bytes]:
    """Configuration files of a model of transformers or PEFT, and its tokenizer, by name; empty for
    a model of another library.
    """
    whole = unwrapped(model)
    base = whole.get_base_model() if is_adapted(whole) else whole
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        config: Any = deepcopy(getattr(base, "config", None))
        if hasattr(config, "save_pretrained"):  # as ``save_pretrained`` of the model writes it
            config.architectures, config.dtype = (
                [type(base).__name__],
                str(base.dtype).removeprefix("torch."),
            )
        for part in (config, getattr(base, "generation_config", None), tokenizer):
            if part is not None and hasattr(part, "save_pretrained"):
                part.save_pretrained(folder)
        files = gate.read_companions(folder)
    if is_adapted(whole):
        adapter = whole.peft_config["default"]
        name = adapter.base_model_name_or_path or getattr(base, "name_or_path", "") or ""
        revision = adapter.revision or getattr(getattr(base, "config", None), "_commit_hash", None)
        is_on_hub = (is_hub_name(name) or revision is not None) and not Path(name).exists()
        files[ADAPTER] = (
            adapter_json(adapter, name, revision) if is_on_hub else adapter_json(adapter)
        )
    return files


# ---------------------------------------------------------------- when it is pulled


def write_result(
    folder: Path,
    files: Mapping[str, bytes],
    state: Mapping[str, Tensor],
    frozen: Path | None,
    base: str | None,
) -> str | None:
    """Write a run's model into an empty folder; returns the name of the base model that an adapter
    needs, empty where it is not known.

    ``storage.files``: of the run. ``state``: what peers trained, by names of the run. ``frozen``: the
    file of that name. ``base``: folder, or NAME@COMMIT on the Hub, of the model that an adapter
    belongs to, where the run has it.
    """
    files = dict(files)
    names: Names = json.loads(files.pop(NAMES))
    _check_names(names, state)
    tensors = _tensors(names, state, frozen)
    if ADAPTER in files:
        contiguous = {name: value.contiguous() for name, value in tensors}
        safetensors.torch.save_file(contiguous, folder / ADAPTER_WEIGHTS, {"format": "pt"})
        (folder / ADAPTER_WEIGHTS).chmod(0o644)  # so that others can read it
    else:
        write_weights(folder, tensors)
    return write_files(folder, files, base)


def write_files(folder: Path, files: Mapping[str, bytes], base: str | None) -> str | None:
    """Writes a run's small files and a model card beside its weights. See `write_result`."""
    files = dict(files)
    config = json.loads(files.get(CONFIG, b"{}"))
    adapter = files.pop(ADAPTER, None)
    needed = None
    if adapter is not None:
        base_config = config
        config = json.loads(adapter)
        if config.get("task_type") == "CAUSAL_LM":
            config |= loader_settings(base_config)
        if base is not None:
            name, _, revision = (base, "", "") if Path(base).is_absolute() else base.partition("@")
            config |= {"base_model_name_or_path": name, "revision": revision or None}
        needed = config.setdefault("base_model_name_or_path", None) or ""
        files["adapter_config.json"] = json.dumps(config, indent=2).encode()
        files.pop(CONFIG, None)  # transformers would take the folder for a whole model
    gate.write(folder, files)
    (folder / "README.md").write_text(_card(config))
    return needed


def _check_names(names: Names, state: Mapping[str, Tensor]) -> None:
    """Raises IntegrityError if a run's list of tensors would make far more than was trained."""
    num_trained = sum(tensor.numel() for tensor in state.values())
    num_written = 0
    for name, _, shape in names.values():
        if name not in state and (len(shape) != 2 or not all(shape)):
            raise IntegrityError(f"the run's {NAMES} lists {name!r:.80}, which the run lacks")
        num_written += state[name].numel() if name in state else prod(shape)
    if num_written > MAX_RESULT_FACTOR * num_trained:
        raise IntegrityError(
            f"the run's {NAMES} lists far more than the {num_trained} values that were trained; "
            "tell its organiser"
        )


def _tensors(
    names: Names, state: Mapping[str, Tensor], frozen: Path | None
) -> Iterator[tuple[str, Tensor]]:
    for key, (name, dtype, shape) in names.items():
        yield key, (state[name] if name in state else drawn(name, shape)).to(getattr(torch, dtype))
    if frozen is not None:
        with safetensors.safe_open(frozen, framework="pt") as opened:
            yield from ((key, opened.get_tensor(key)) for key in opened.keys())  # noqa: SIM118


def merge_adapter(adapter: Path, base: str, folder: Path) -> None:
    """Write one whole model. It is in memory meanwhile, in the number format of its files. Raises
    ConfigError.
    """
    from peft import PeftModel

    model = load_model(base, dtype="auto")
    with adapter_view(adapter, model.config) as view:
        merged: Any = PeftModel.from_pretrained(model, view).merge_and_unload()
    merged.save_pretrained(folder)
    gate.write(folder, gate.read_companions(adapter))
    (folder / "README.md").write_text(_card(merged.config.to_dict()))


def copy_model(source: Path, target: Path) -> None:
    """Its weights and small files, without taking the space twice where the file system can."""
    gate.write(target, gate.read_companions(source))
    if (source / INDEX).is_file():
        gate.write(target, {INDEX: gate.read(source, INDEX)})
    with TensorFiles(source) as weights:
        names = weights.files
    for name in names:
        try:
            os.link((source / name).resolve(), target / name)
        except OSError:
            shutil.copyfile(source / name, target / name)


def _card(config: Mapping[str, Any]) -> str:
    """README of a result: how to load it. ``config``: of the adapter, or else of the model."""
    import transformers

    kind = (config.get("architectures") or [""])[0]
    if "peft_type" in config:
        kind, arguments = "PeftModel", "BASE_MODEL, FOLDER"
        if config["base_model_name_or_path"] and config.get("task_type") == "CAUSAL_LM":
            kind, arguments = "AutoPeftModelForCausalLM", "FOLDER"
        elif config["base_model_name_or_path"] and config.get("auto_mapping"):
            kind, arguments = "AutoPeftModel", "FOLDER"
        library = "peft"
        code = f"from peft import {kind}\n\nmodel = {kind}.from_pretrained({arguments})"
    elif kind:
        # or a class of the peers' own
        imported = f"from transformers import {kind}\n\n" if hasattr(transformers, kind) else ""
        library, code = "transformers", f"{imported}model = {kind}.from_pretrained(FOLDER)"
    else:
        library, code = (
            "pytorch",
            'import safetensors.torch\n\nmodel.load_state_dict(safetensors.torch.load_file("FOLDER/model.safetensors"))',
        )
    head = f"---\nlibrary_name: {library}\ntags: [decentra]\n---\n"
    return f"{head}\nTrained by several people together with decentra.\n\n```python\n{code}\n```\n"
