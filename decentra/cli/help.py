"""Lays out the help: commands in groups, with those that most people need first."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup

# Click does not rewrap a paragraph that begins with "\b".
INTRODUCTION = """Fine-tune a language model together, each on their own machine and data.

\b
  decentra init tuned --model HuggingFaceTB/SmolLM2-135M-Instruct
  decentra host tuned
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
        "stop, resume": "end the run; continue a run that has ended",
        "excuse, allow": "go on without a peer; let a large one count in full",
        "history": "plot each peer's loss, and verify the run's log",
        "rollback": "continue from earlier weights",
        "bootstrap": "run a public node that relays for hosts without an open port",
        "demo": "run a swarm on this machine",
    },
    "Model builders": {
        "model": "upcycle, merge, combine and inspect models",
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
