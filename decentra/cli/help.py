"""Formats the help output. Commands and options are grouped, with the most common ones first."""

from collections.abc import Mapping
from typing import Any

from typer.core import TyperCommand, TyperGroup

# Click does not rewrap a paragraph that begins with "\b".
INTRODUCTION = """Fine-tune a language model across peers that each use their own data.

\b
  decentra init tuned --model HuggingFaceTB/SmolLM2-135M-Instruct
  decentra host tuned --invite anna,ben
  decentra join INVITE --data my-chats.jsonl
  decentra pull INVITE my-model

Peers can also split an MoE's experts, or train from scratch (omit --model).
"""
GROUPS = {
    "Start here": {
        "init": "create a training run for a model",
        "host": "start the run's coordinator, and print invites for peers",
        "join": "join a run and train on this machine",
        "status": "show a run's progress, losses and peers",
        "pull": "download the trained model",
        "eval": "compare models with their base model on your test data",
        "generate": "generate text from a prompt",
    },
    "Peers": {
        "show": "show a run's settings, requirements and privacy risks",
        "doctor": "check this machine and its connection to a run",
        "store": "keep a backup copy of a run's weights, without training",
    },
    "Organisers": {
        "simulate": "simulate federated training, and compare it with baselines",
        "invite": "create invites for more peers",
        "admission": "close a run to new guests, or reopen it",
        "promote": "make a guest a member",
        "revoke": "remove a peer from a run, or invalidate an invite",
        "stage": "change a run's length, learning rate schedule or dataset",
        "stop": "end a run for all peers",
        "resume": "continue training a run that has ended",
        "excuse": "let a synchronous run continue without an offline peer",
        "allow": "exempt a trusted peer's deltas from relative norm clipping",
        "history": "plot loss curves, and verify the signed record of all updates",
        "rollback": "revert a run to an earlier checkpoint",
        "bootstrap": "start a public relay server for hosts without an open port",
        "demo": "train a small model with several peers on this machine",
    },
    "Model builders": {
        "train": "fine-tune a LoRA adapter on this machine only",
        "library": "collect LoRA adapters, and route each prompt to the best match",
        "model": "merge or truncate models, convert them to MoE, or inspect routing",
    },
}


class CommandGroup(TyperGroup):
    """A group of commands that shows its help when it is called without arguments."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args or ["--help"])

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Lists the commands with the first line of their help, which Click would truncate."""
        rows = []
        for name, command in self.commands.items():
            summary, _, _ = (command.help or "").partition("\n")
            rows.append((name, summary))
        with formatter.section("Commands"):
            formatter.write_dl(rows)


class RootCommandGroup(CommandGroup):
    """The top-level command group, whose help lists `GROUPS` on one screen."""

    def format_options(self, _ctx: Any, formatter: Any) -> None:
        for title, commands in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl(list(commands.items()))
        formatter.write_paragraph()
        formatter.write_text("Each command has --help. Options: --version, --install-completion.")


def with_option_groups(groups: Mapping[str, str]) -> type[TyperCommand]:
    """Returns a command class whose help shows each group of options in its own section.

    Args:
        groups: Maps each section title to a space-separated list of option names. Options that are
            in no group are listed last.
    """

    class GroupedCommand(TyperCommand):
        def format_options(self, ctx: Any, formatter: Any) -> None:
            arguments = []
            options = {}
            for parameter in self.get_params(ctx):
                record = parameter.get_help_record(ctx)
                if record is not None and parameter.param_type_name == "argument":
                    arguments.append(record)
                elif record is not None:
                    options[parameter.opts[0]] = record

            sections = {"Arguments": arguments}
            for title, names in groups.items():
                sections[title] = [options.pop(name) for name in names.split()]
            sections["Other options"] = list(options.values())
            for title, records in sections.items():
                with formatter.section(title):
                    formatter.write_dl(records)

    return GroupedCommand
