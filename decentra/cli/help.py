"""Lays out the help: commands and options in groups, with those that most people need first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from typer.core import TyperCommand, TyperGroup

# Click does not rewrap a paragraph that begins with "\b".
INTRODUCTION = """Fine-tune a language model together, each on their own machine and data.

\b
  decentra init tuned --model HuggingFaceTB/SmolLM2-135M-Instruct
  decentra host tuned --invite anna,ben
  decentra join INVITE --data my-chats.jsonl
  decentra pull INVITE my-model

If the model is a mixture of experts, each peer trains only some of them.
Without --model, the peers train a new model from scratch.
"""
GROUPS = {
    "Start here": {
        "init": "create a run",
        "host": "serve it, and print the invite for the other peers",
        "join": "train with this machine",
        "status": "show peers, losses, and what the run waits for",
        "pull": "download the model",
        "eval": "compare it with its base model on your test rows",
        "generate": "ask it a question, or continue a text",
    },
    "Peers": {
        "show": "describe a run, and what it reveals of your data",
        "doctor": "check this machine and its connection to a run",
        "store": "store and serve the model, without training",
    },
    "Organisers": {
        "simulate": "try a run on this machine first: what would each peer gain?",
        "invite, revoke": "create another invite; revoke an invite or a peer",
        "stage": "cool down or extend a run; change its learning rate or dataset",
        "stop, resume": "end the run; continue a run that has ended",
        "excuse, allow": "skip an absent peer; exempt a peer from clipping",
        "history": "plot each peer's loss, and verify the run's log",
        "rollback": "continue from earlier weights",
        "bootstrap": "run a public node that relays for hosts without an open port",
        "demo": "run a swarm on this machine",
    },
    "Model builders": {
        "train, library": "train an adapter alone; route among several owners' adapters",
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
    """The top level, whose help shows `GROUPS` on one screen."""

    def format_options(self, _ctx: Any, formatter: Any) -> None:
        for title, commands in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl(list(commands.items()))
        formatter.write_paragraph()
        formatter.write_text("Each command has --help. Options: --version, --install-completion.")


def with_option_groups(groups: Mapping[str, str]) -> type[TyperCommand]:
    """Returns a class for a command whose help has a section for each group.

    Args:
        groups: By title, the names of its options, with spaces between them. The remaining options
            come last.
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
