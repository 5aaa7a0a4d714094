"""Describes a model of sentence-transformers as its own `save` would, without writing weights.

Such a model is a sequence of modules. The first holds a model of transformers, which is saved at
the top of the folder. Each of the others has a folder of its own. The library is never imported.

It was tested only with version 6.3 of sentence-transformers.
"""

from __future__ import annotations

import json
import warnings
from typing import Any

from torch import nn

from decentra.errors import IntegrityError
from decentra.hub import sanitiser, sentence_files
from decentra.hub.files import CONFIG_FILE
from decentra.models.hf.classes import class_path, is_sentence_model

# These attributes of a model have the same names in its file. No class has all of them.
_MODEL_ATTRIBUTES = (
    "model_type",
    "prompts",
    "default_prompt_name",
    "similarity_fn_name",
    "truncate_dim",
    "max_active_dims",
    "keep_in_fp32_modules",
)


def can_export_modules(model: nn.Module) -> bool:
    """Returns whether this is a model of sentence-transformers whose files pass the sanitiser."""
    try:
        return is_sentence_model(model) and bool(module_files(model))
    except IntegrityError:
        return False


def warn_of_unknown_modules(model: nn.Module) -> None:
    """Warns if sentence-transformers made a model, but will not be able to open its export."""
    if not is_sentence_model(model):
        return
    try:
        module_files(model)
    except IntegrityError as error:
        warnings.warn(
            f"{error}. So 'decentra pull' will write only a state dict: build the model as you "
            "did here, and call its load_state_dict",
            stacklevel=4,
        )


def head_folders(model: nn.Module) -> dict[str, nn.Module]:
    """Returns the modules that follow the transformer, by the name of their folder."""
    heads = {}
    for index, module in enumerate(model.children()):
        if index > 0:
            heads[sentence_files.module_folder(index, class_path(module))] = module
    return heads


def module_files(model: Any) -> dict[str, bytes]:
    """Returns the files that sentence-transformers reads beside those of transformers, by name.

    Raises:
        IntegrityError: The model has a module or a setting that the sanitiser does not allow.
    """
    # This file comes first, since a module that it refuses may have no settings to ask for.
    modules_file = _encode(sentence_files.MODULES_FILE, _list_modules(model))
    files = {sentence_files.MODULES_FILE: modules_file}
    contents = {
        sentence_files.MODEL_SETTINGS_FILE: _model_settings(model),
        sentence_files.TRANSFORMER_SETTINGS_FILE: module_settings(model[0]),
    }
    for folder, module in head_folders(model).items():
        contents[f"{folder}/{CONFIG_FILE}"] = module_settings(module)
    return files | {name: _encode(name, values) for name, values in contents.items()}


def module_settings(module: Any) -> dict[str, Any]:
    """Returns the arguments from which sentence-transformers builds one of its modules again."""
    settings = dict(module.get_config_dict())
    if callable(getattr(module, "activation_function", None)):
        settings["activation_function"] = _describe_activation(module.activation_function)
    return settings


def _encode(name: str, values: object) -> bytes:
    return sanitiser.sanitise(name, json.dumps(values, default=repr).encode())


def _list_modules(model: Any) -> list[dict[str, Any]]:
    forwarded_arguments = getattr(model, "module_kwargs", None) or {}
    entries = []
    for index, (name, module) in enumerate(model.named_children()):
        entry = {
            "idx": index,
            "name": name,
            "type": class_path(module),
            "path": sentence_files.module_folder(index, class_path(module)),
        }
        if forwarded_arguments.get(name):
            entry["kwargs"] = forwarded_arguments[name]
        entries.append(entry)
    return entries


def _model_settings(model: Any) -> dict[str, Any]:
    settings = {name: getattr(model, name, None) for name in _MODEL_ATTRIBUTES}
    if getattr(model, "activation_fn", None) is not None:
        settings["activation_fn"] = _describe_activation(model.activation_fn)
    return {name: value for name, value in settings.items() if value is not None}


def _describe_activation(activation: Any) -> str:
    """Returns an activation's class only if that, called without arguments, makes it again."""
    path = class_path(activation)
    if path not in sentence_files.ACTIVATION_CLASSES:
        return str(getattr(activation, "__name__", path))
    has_defaults = repr(activation) == repr(type(activation)())
    return path if has_defaults else repr(activation)
