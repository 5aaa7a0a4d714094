"""Reads configurations, and turns validation errors into messages that name the key."""

from __future__ import annotations

import codecs
import difflib
import json
import tomllib
from pathlib import Path
from typing import Any, TypeVar, get_args

from pydantic import BaseModel, ValidationError

from decentra.config.manifest import Manifest
from decentra.errors import ConfigError

MAX_MANIFEST_BYTES = 1 << 20

ConfigT = TypeVar("ConfigT", bound=BaseModel)


def parse_config(cls: type[ConfigT], raw: dict[str, Any], where: str) -> ConfigT:
    """Validates a dictionary as a configuration.

    Args:
        cls: The type of the configuration.
        raw: Its keys and values.
        where: The file or command that they came from, for the error message.

    Raises:
        ConfigError: It names each wrong key, what was expected, and a similar key if there is one.
    """
    try:
        return cls.model_validate(raw)
    except ValidationError as error:
        problems = [_explain(cls, problem) for problem in error.errors()]
        raise ConfigError(f"{where}: {'; '.join(problems)}") from None


def load_toml(cls: type[ConfigT], path: Path) -> ConfigT:
    """Reads a TOML file, in UTF-8 or UTF-16, as a configuration of type `cls`.

    Raises:
        ConfigError: The file cannot be read, or is not a valid configuration.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read ({error.strerror}); give the path of a TOML file"
        ) from None
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding = "utf-16" if is_utf16 else "utf-8-sig"
    try:
        raw = tomllib.loads(data.decode(encoding))
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: not TOML: {error}") from None
    return parse_config(cls, raw, str(path))


def manifest_from_bytes(data: bytes, where: str = "manifest") -> Manifest:
    """Parses a manifest from an untrusted source.

    Args:
        data: The manifest as JSON.
        where: Its source, for the error message.

    Raises:
        ConfigError: The data is too long, or is not a valid manifest.
    """
    if len(data) > MAX_MANIFEST_BYTES:
        raise ConfigError(
            f"{where}: {len(data)} bytes, a manifest has at most {MAX_MANIFEST_BYTES}"
        )
    try:
        raw = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{where}: not JSON: {error}") from None
    if not isinstance(raw, dict):
        raise ConfigError(f"{where}: expected a JSON object, got {type(raw).__name__}")
    return parse_config(Manifest, raw, where)


def _explain(cls: type[BaseModel], problem: Any) -> str:
    """Describes one entry of `ValidationError.errors`."""
    path = [str(part) for part in problem["loc"]]
    key = ".".join(path)
    if problem["type"] == "extra_forbidden":
        known_keys = list(_section_at(cls, path[:-1]).model_fields)
        similar = difflib.get_close_matches(path[-1], known_keys, n=1)
        if similar:
            return f"unknown key '{key}'; did you mean '{similar[0]}'?"
        return f"unknown key '{key}'; known keys: {', '.join(sorted(known_keys))}"

    reason = str(problem["msg"]).removeprefix("Value error, ")
    if not key:
        return reason
    value = str(problem.get("input"))[:80]
    return f"'{key}': {reason}, got {value!r}"


def _section_at(cls: type[BaseModel], path: list[str]) -> type[BaseModel]:
    """Follows a path of field names to the type of a nested section, which may be optional."""
    section = cls
    for name in path:
        annotation = section.model_fields[name].annotation
        for candidate in (annotation, *get_args(annotation)):
            if isinstance(candidate, type) and issubclass(candidate, BaseModel):
                section = candidate
                break
    return section
