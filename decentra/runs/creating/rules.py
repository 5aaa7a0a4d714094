"""Reads the rules that an organiser chose for a new run, and writes them as its `run.toml`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from decentra.config import Manifest, ModelSpec, Settings, merge_settings, parse_config, read_toml
from decentra.config.manifest import Mode, describe_wrong_mode
from decentra.errors import ConfigError
from decentra.runs.run_dir import RunDir

_TOML_HEADER = (
    "# The rules of this run, frozen by 'decentra init'. "
    "To change them make another run: --from this file.\n\n"
)
_COMPUTED_KEYS = ("nonce", "kind", "initial_checkpoint", "files", "file_sizes", "hub", "libraries")
_EARLY_KEYS = (
    "name",
    "mode",
    "memorise",
    "seed",
    "model",
    "sft",
    "stop",
    "dataset",
    "rounds",
    "codec",
)
# The settings that a mode does not have, and that `Manifest` cannot tell from their defaults.
_UNUSED_KEYS = {
    "sync": (
        ("rounds", "inner_steps"),
        ("rounds", "min_interval_s"),
        ("rounds", "straggler_timeout_s"),
        ("placement", "adoption_timeout_s"),
        ("codec", "error_decay"),
    ),
    "async": (("rounds", "history_bytes"),),
}
_COMPUTED_MODEL_KEYS = ("layout", "num_experts", "is_pretrained", "has_new_adapter", "size")


def read_rules(run: RunDir, file: Path | None, *overrides: Settings) -> dict[str, Any]:
    """Returns the run's name and the settings that the organiser chose, without defaults.

    Args:
        run: The new run's folder.
        file: A run.toml; default: the one in that folder, if there is one.
        *overrides: Settings over those of the file.

    Raises:
        ConfigError: The file cannot be read, or a setting is one that `init` computes.
    """
    written = read_toml(file or run.toml) if file or run.toml.exists() else {}
    _drop_settings_of_replaced_parts(written, merge_settings({}, *overrides))
    name = run.root.resolve().name[:64] or "run"
    empty = {"name": name, "model": {}, "placement": {}, "sft": {}}
    rules = merge_settings(empty, written, *overrides)
    for table in ("model", "placement", "sft"):
        if not isinstance(rules[table], Mapping):
            raise ConfigError(f"init: expected a table for '{table}', got {rules[table]!r:.80}")
    for key in _COMPUTED_KEYS:
        if key in rules:
            raise ConfigError(f"init: '{key}' is computed; leave it out")
    for key in rules["model"]:
        if key in _COMPUTED_MODEL_KEYS or key not in ModelSpec.model_fields:
            raise ConfigError(
                f"model.{key:.60}: a model's shape is its configuration in transformers; "
                "change that with --set model.config.KEY=VALUE, or give one with --config"
            )
    return rules


def _drop_settings_of_replaced_parts(written: dict[str, Any], overrides: Settings) -> None:
    """A file's settings depend on its codec, its outer optimizer, and whether it memorises."""
    match written, overrides:
        case {"codec": {"name": old}}, {"codec": {"name": new}} if old != new:
            del written["codec"]
    match written, overrides:
        case {"outer": {"optimizer": old}}, {"outer": {"optimizer": new}} if old != new:
            written["outer"].pop("lr", None)
            written["outer"].pop("options", None)
    match written, overrides:
        case {"memorise": False, "stop": dict(stop)}, {"memorise": True}:
            stop.pop("epochs", None)


def parse_early_rules(chosen: Settings) -> Manifest:
    """Returns a manifest with only those rules that are needed before the defaults are known."""
    keys = chosen.keys() & _EARLY_KEYS
    return parse_config(Manifest, {key: chosen[key] for key in keys}, "init")


def with_mode(chosen: Settings, default_mode: Mode, default_epochs: float) -> dict[str, Any]:
    """Returns the organiser's settings with a mode, and with epochs if that mode is sync.

    Raises:
        ConfigError: A setting does not fit the mode.
    """
    rules = merge_settings({"mode": default_mode}, chosen)
    if rules["mode"] == "sync":
        rules = merge_settings({"stop": {"epochs": default_epochs}}, rules)
    mode = parse_early_rules(rules).mode
    for table, key in _UNUSED_KEYS[mode]:
        if key in rules.get(table, {}):
            raise ConfigError(f"init: {describe_wrong_mode(f'{table}.{key}', mode)}")
    return rules


def to_toml(manifest: Manifest) -> str:
    """Returns the contents of `run.toml`: the manifest without computed or unused keys."""
    rules = manifest.model_dump(mode="json", exclude=set(_COMPUTED_KEYS))
    for key in _COMPUTED_MODEL_KEYS:
        del rules["model"][key]
    for table, key in _UNUSED_KEYS[manifest.mode]:
        del rules[table][key]
    if manifest.model.num_experts == 1:
        del rules["placement"]
    if not manifest.is_from_scratch:
        del rules["model"]["config"]
    return _TOML_HEADER + tomli_w.dumps(_without_nulls(rules))


def _without_nulls(table: dict[str, Any]) -> dict[str, Any]:
    """Drops the keys whose value is None, which TOML cannot express."""
    result = {}
    for key, value in table.items():
        if isinstance(value, dict):
            result[key] = _without_nulls(value)
        elif value is not None:
            result[key] = value
    return result
