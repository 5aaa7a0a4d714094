"""Checks the arguments for TRL's `SFTConfig` that a run or a peer sets."""

import difflib
from collections.abc import Mapping
from dataclasses import fields
from typing import Any

lazy from transformers import SchedulerType
lazy from transformers.integrations.integration_utils import get_available_reporting_integrations
lazy from trl import SFTConfig

from decentra.errors import ConfigError


def check_arguments(arguments: Mapping[str, Any]) -> None:
    """Checks for common mistakes, before any model is loaded.

    Raises:
        ConfigError: An argument is unknown, is not a valid number, or specifies an unknown learning
            rate scheduler or a logger that is not installed.
    """
    defaults: dict[str, Any] = {field.name: field.default for field in fields(SFTConfig)}
    for name, value in arguments.items():
        if name not in defaults:
            close_matches = difflib.get_close_matches(name, defaults, n=1)
            hint = f"; did you mean {close_matches[0]}?" if close_matches else ""
            raise ConfigError(f"--sft {name}: trl.SFTConfig has no such argument{hint}")

        value_text = repr(str(value)[:80])
        if _is_invalid_number(value, defaults[name]):
            raise ConfigError(
                f"--sft {name}: expected a number such as {defaults[name]}, got {value_text}"
            )
        if name == "lr_scheduler_type" and value not in set(SchedulerType):
            raise ConfigError(
                f"--sft {name}: expected one of {', '.join(SchedulerType)}, got {value_text}"
            )
        if name == "report_to":
            _check_loggers(value)


def _check_loggers(report_to: Any) -> None:
    installed: list[str] = get_available_reporting_integrations()
    choices = [*installed, "all", "none"]
    for logger in report_to if isinstance(report_to, list) else [report_to or "none"]:
        if logger not in choices:
            raise ConfigError(
                f"--sft report_to: expected one of {', '.join(choices)}, got {logger!r:.80}. "
                "To use another logger, install its package, such as tensorboard"
            )


def needs_output_dir(arguments: Mapping[str, Any]) -> bool:
    """Returns whether the arguments make the `Trainer` write logs or checkpoints."""
    has_logs = arguments.get("report_to") not in (None, "none", ["none"], [])
    return has_logs or arguments.get("save_strategy", "no") != "no"


def _is_invalid_number(value: Any, default: Any) -> bool:
    """Returns whether `value` is invalid for an argument with a numeric default.

    The value must be a number, and must not be negative if the default is positive.
    """
    if value is None or not isinstance(default, int | float):
        return False
    if not isinstance(value, int | float):
        return True
    return default > 0 and value < 0
