"""Formats the help output. Commands and options are grouped, with the most common ones first."""

from __future__ import annotations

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

If the model is a mixture of experts, each peer trains a subset of them.
Without --model, the peers train a new model from scratch.
"""
GROUPS = {
    "Start here": {
        "init": "create a run",
        "host": "serve a run, and print invites for the other peers",
        "join": "join a run and train on this machine",
        "status": "show peers, losses, and what the run is waiting for",
        "pull": "download the model",
        "eval": "compare a model with its base model on your test data",
        "generate": "ask a model a question, or continue a text",
    },
    "Peers": {
        "show": "describe a run, and what it reveals about your data",
        "doctor": "check this machine and its connection to a run",
        "store": "store and serve the model, without training",
    },
    "Organisers": {
        "simulate": "estimate each peer's gain by simulating a run locally",
        "invite, revoke": "create another invite; revoke an invite or a peer",
        "stage": "cool down, extend, or change the learning rate or dataset",
        "stop, resume": "end the run; continue a run that has ended",
        "excuse, allow": "skip an absent peer; exempt a peer from clipping",
        "history": "plot each peer's loss, and verify the run's log",
        "rollback": "continue from earlier weights",
        "bootstrap": "run a public node that relays for hosts without an open port",
        "demo": "train a small model with several local peers",
    },
    "Model builders": {
        "train, library": "train an adapter locally; route questions among adapters",
        "model": "merge, upcycle, slice and inspect models",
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
