"""Checks the arguments for TRL's `SFTConfig` that a run or a peer sets."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from decentra.errors import ConfigError


def check_arguments(arguments: Mapping[str, Any]) -> None:
    """Names, and numbers where SFTConfig has numbers. Raises ConfigError."""
    from transformers import SchedulerType
    from trl import SFTConfig

    known: dict[str, Any] = {field.name: field.default for field in fields(SFTConfig)}
    for name, value in arguments.items():
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            raise ConfigError(
                f"--sft {name}: trl.SFTConfig has no such argument"
                + (f"; did you mean {near[0]}?" if near else "")
            )
        default = known[name]
        if (
            isinstance(default, int | float)
            and value is not None
            and (not isinstance(value, int | float) or default > 0 > value)
        ):
            raise ConfigError(
                f"--sft {name}: expected a number such as {default}, got {str(value)[:80]!r}"
            )
        if name == "lr_scheduler_type" and value not in set(SchedulerType):
            raise ConfigError(
                f"--sft {name}: expected one of {', '.join(SchedulerType)}, got {str(value)[:80]!r}"
            )
