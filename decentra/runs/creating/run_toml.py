"""Reads the organiser's settings for a new run, and writes the run's `run.toml`.

The file is a human-readable copy of the manifest, and `decentra init --from` accepts it as a
template.

The file lists all settings. A trailing comment block repeats the settings that `init` derived
automatically. When a new run is created from the file, this block distinguishes the derived values
from the organiser's choices, so that the derived values can be recomputed.
"""

import operator
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import tomli_w

from decentra.config import Manifest, ModelSpec, Settings, merge_settings
from decentra.config.manifest import Mode, describe_wrong_mode
from decentra.config.parse import parse_toml, read_toml_text
from decentra.errors import ConfigError
from decentra.runs.run_dir import RunDir

_TOML_HEADER = (
    "# The settings of this run, frozen by 'decentra init'. "
    "To change them, create a new run with --from and this file.\n\n"
)
_DERIVED_HEADER = (
    "\n# 'decentra init' derived the values below. With --from, each is recomputed "
    "unless you change it above.\n"
)
_DERIVED_MARK = "#> "
# These values come from `init` options that are not saved in the file, so they cannot be derived
# again.
_PRESERVED_SETTINGS = {"model": True, "placement": {"num_shares": True}}
_COMPUTED_KEYS = (
    "format",
    "nonce",
    "kind",
    "initial_checkpoint",
    "files",
    "file_sizes",
    "hub",
    "libraries",
)
_TABLES = ("model", "placement", "sft", "stop", "rounds", "codec", "inner", "outer")
# In these tables, a null asks for the default.
_TABLES_WITH_NULL_DEFAULTS = ("rounds", "codec", "inner", "outer")
# The settings that do not apply in each mode. They are checked here because `Manifest` cannot
# distinguish an explicitly set value from the default.
_UNUSED_KEYS = {
    "sync": (
        ("rounds", "inner_steps"),
        ("rounds", "min_interval_s"),
        ("rounds", "max_senders"),
        ("rounds", "straggler_timeout_s"),
        ("placement", "adoption_timeout_s"),
        ("codec", "error_decay"),
    ),
    "async": (("rounds", "history_bytes"),),
}
_COMPUTED_MODEL_KEYS = ("layout", "num_experts", "is_pretrained", "has_new_adapter", "size")


def read_settings(run: RunDir, file: Path | None, *overrides: Settings) -> dict[str, Any]:
    """Returns the run's name and the settings that the organiser chose, without defaults.

    Args:
        run: The new run's folder.
        file: A run.toml file. Defaults to the run.toml in the run's folder, if it exists.
        *overrides: Settings that take precedence over the file.

    Raises:
        ConfigError: If the file cannot be read, or a field that `init` computes is set.
    """
    file_settings: Settings = {}
    if file or run.toml.exists():
        file_settings = _read_user_settings(file or run.toml, merge_settings({}, *overrides))
    name = run.root.resolve().name[:64] or "run"
    empty = {"name": name, "model": {}, "placement": {}, "sft": {}}
    settings = merge_settings(empty, file_settings, *overrides)
    for table in settings.keys() & _TABLES:
        if not isinstance(settings[table], Mapping):
            raise ConfigError(f"init: expected a table for '{table}', got {settings[table]!r:.80}")
    for table in settings.keys() & _TABLES_WITH_NULL_DEFAULTS:
        settings[table] = {
            key: value for key, value in settings[table].items() if value is not None
        }
    for key in _COMPUTED_KEYS:
        if key in settings:
            raise ConfigError(f"init: '{key}' is computed automatically; remove it")
    for key in settings["model"]:
        if key in _COMPUTED_MODEL_KEYS or key not in ModelSpec.model_fields:
            raise ConfigError(
                f"model.{key:.60}: the architecture is defined by the transformers config; "
                "override it with --set model.config.KEY=VALUE, or pass a config.json with --config"
            )
    return settings


def _read_user_settings(file: Path, overrides: Settings) -> dict[str, Any]:
    """Returns the settings in a run.toml, excluding derived values that have not been edited.

    If `overrides` selects a different codec or outer optimizer, the settings for the previous
    codec or optimizer are also excluded.
    """
    text = read_toml_text(file)
    file_settings = parse_toml(text, file)
    derived_lines = [line for line in text.splitlines() if line.startswith(_DERIVED_MARK)]
    derived = parse_toml(
        "\n".join(line.removeprefix(_DERIVED_MARK) for line in derived_lines), file
    )
    user_settings = dict(_without(file_settings, derived, operator.eq))
    user_settings.pop(
        "format", None
    )  # The files of formats 11 and 13 list it. A new run has its own.
    match file_settings, overrides:
        case {"outer": {"optimizer": old}}, {"outer": {"optimizer": new}} if old != new:
            for key in ("lr", "options"):
                user_settings.get("outer", {}).pop(key, None)
    match file_settings, overrides:
        case {"codec": {"name": old}}, {"codec": {"name": new}} if old != new:
            user_settings.pop("codec", None)
            match user_settings:
                case {"outer": {"lr": rate}} if "lr" not in overrides.get("outer", {}):
                    warnings.warn(
                        f"{file} has outer.lr={rate} for the codec {old}, which may not suit "
                        f"{new}; delete it from the file to use the default",
                        stacklevel=1,
                    )
    return user_settings


def check_fit_mode(user_settings: Settings, mode: Mode) -> None:
    """Raises ConfigError if a setting does not apply in the run's mode."""
    for table, key in _UNUSED_KEYS[mode]:
        if key in user_settings.get(table, {}):
            raise ConfigError(f"init: {describe_wrong_mode(f'{table}.{key}', mode)}")


def to_toml(manifest: Manifest, user_settings: Settings) -> str:
    """Returns the contents of `run.toml`: the manifest without computed or unused keys.

    Args:
        manifest: The run's manifest.
        user_settings: The organiser's settings. All other settings are marked as derived.
    """
    settings = manifest.model_dump(mode="json", exclude=set(_COMPUTED_KEYS))
    for key in _COMPUTED_MODEL_KEYS:
        del settings["model"][key]
    for table, key in _UNUSED_KEYS[manifest.mode]:
        del settings[table][key]
    if manifest.model.num_experts == 1:
        del settings["placement"]
    if not manifest.is_from_scratch:
        del settings["model"]["config"]
    settings = _without_nulls(settings)
    derived = _without(
        settings,
        merge_settings(user_settings, _PRESERVED_SETTINGS),
        lambda _value, _drop_unset: True,
    )
    comment = [f"{_DERIVED_MARK}{line}\n" for line in tomli_w.dumps(derived).splitlines() if line]
    return _TOML_HEADER + tomli_w.dumps(settings) + _DERIVED_HEADER + "".join(comment)


def _without(table: Settings, other: Settings, matches: Callable[[Any, Any], bool]) -> Settings:
    """Returns `table` without the values that match `other`, dropping emptied subtables."""
    remaining = {}
    for key, value in table.items():
        if isinstance(value, Mapping) and isinstance(other.get(key), Mapping):
            if inner := _without(value, other[key], matches):
                remaining[key] = inner
        elif key not in other or not matches(value, other[key]):
            remaining[key] = value
    return remaining


def _without_nulls(table: dict[str, Any]) -> dict[str, Any]:
    """Drops the keys whose value is None, which TOML cannot express."""
    result = {}
    for key, value in table.items():
        if isinstance(value, dict):
            result[key] = _without_nulls(value)
        elif value is not None:
            result[key] = value
    return result
