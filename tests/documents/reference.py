"""Extracts the commands, settings and exit codes from the code for `docs/reference.md`."""

import inspect
import json
from collections import Counter
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple, get_args, get_origin

from pydantic import BaseModel

from decentra.cli.help import GROUPS
from decentra.config import Manifest, PeerConfig
from decentra.config.sft import SHARED_SFT_ARGUMENTS
from decentra.errors import ExitCode
from tests.support.cli_lines import root_command

# `decentra init` computes these manifest keys from its options and the model, so the reference
# omits them.
COMPUTED_KEYS = {
    "dataset",
    "file_sizes",
    "files",
    "format",
    "hub",
    "initial_checkpoint",
    "kind",
    "libraries",
    "model.is_pretrained",
    "model.has_new_adapter",
    "model.layout",
    "model.num_experts",
    "model.size",
    "nonce",
}

# An option that is identical in this many commands is described only once.
MIN_COMMON_USES = 4


class Row(NamedTuple):
    """A table row that describes one argument, option or setting."""

    name: str
    default: str
    meaning: str


class Command(NamedTuple):
    usage: str
    help: str
    parameters: list[Row]


def describe() -> dict[str, Any]:
    """Returns the variables for rendering `reference.md.jinja`."""
    groups = {}
    for title, summaries in GROUPS.items():
        names = ", ".join(summaries).split(", ")
        groups[title] = dict(_commands("decentra", root_command(), names))
    return {
        "groups": groups,
        "common_options": _common_options(groups),
        "run_settings": list(_settings(Manifest, hidden=COMPUTED_KEYS)),
        "shared_sft_arguments": [f"`{name}`" for name in SHARED_SFT_ARGUMENTS],
        "peer_settings": list(_settings(PeerConfig, hidden={"role"})),
        "exit_codes": list(ExitCode),
    }


def _common_options(groups: dict[str, dict[str, Command]]) -> list[Row]:
    commands = [command for group in groups.values() for command in group.values()]
    counts = Counter(row for command in commands for row in command.parameters)
    common = [row for row, count in counts.items() if count >= MIN_COMMON_USES]
    return sorted(row for row in common if row.name.startswith("--"))


def _commands(prefix: str, group: Any, names: list[str]) -> Iterator[tuple[str, Command]]:
    for name in names:
        command = group.commands[name]
        path = f"{prefix} {name}"
        if hasattr(command, "commands"):
            yield from _commands(path, command, list(command.commands))
            continue
        shown = [each for each in command.params if not each.hidden]
        arguments = [each for each in shown if each.param_type_name == "argument"]
        usage = " ".join([path, *map(_argument_name, arguments)])
        text = inspect.cleandoc(command.help).replace("\b\n", "")
        yield path, Command(usage, text, [_parameter(each) for each in shown if each.help])


def _argument_name(argument: Any) -> str:
    name = (argument.metavar or argument.name.upper()).strip("[].")
    if argument.nargs == -1:
        name += "..."
    return name if argument.required else f"[{name}]"


def _parameter(parameter: Any) -> Row:
    if parameter.param_type_name == "argument":
        name = _argument_name(parameter)
    else:
        name = " / ".join(parameter.opts + parameter.secondary_opts)
        if parameter.metavar:
            name += f" {parameter.metavar}"
    default = None if getattr(parameter, "is_flag", False) else parameter.default
    return _row(name, default, parameter.help)


def _settings(section: type[BaseModel], hidden: set[str], prefix: str = "") -> Iterator[Row]:
    for name, field in section.model_fields.items():
        key = prefix + name
        if key in hidden:
            continue
        if isinstance(field.default, BaseModel):
            yield from _settings(type(field.default), hidden, f"{key}.")
            continue
        meaning = field.description or ""
        for annotation in (field.annotation, *get_args(field.annotation)):
            if get_origin(annotation) is Literal:
                meaning += f" (one of {', '.join(map(str, get_args(annotation)))})"
        default = None if field.is_required() else field.get_default(call_default_factory=True)
        yield _row(key, default, meaning)


def _row(name: str, default: Any, meaning: str) -> Row:
    is_empty = default in (None, "", (), [], {})
    shown_default = "" if is_empty else f"`{json.dumps(default, default=str)}`"
    return Row(name.replace("|", "\\|"), shown_default, meaning.replace("|", "\\|"))
