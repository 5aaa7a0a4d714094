"""How the help shows the commands: in groups, what most people need first. Text and its layout
only.
"""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup

GROUPS = {
    "Start here": {
        "init": "make a run",
        "host": "serve it, and print the invite for the others",
        "join": "take part with this machine",
        "status": "peers, losses, and what the run waits for",
        "pull": "fetch the model",
        "generate": "continue a text with it",
    },
    "Peers": {
        "show": "what a run is, and what it reveals of your data",
        "doctor": "check this machine and the way to a run",
        "store": "store and serve the model, train nothing",
    },
    "Organisers": {
        "invite, revoke": "make another invite; take back one, or an admission",
        "stop": "end the run",
        "history": "the loss of each peer over time; every merge, checked",
        "rollback": "go on from earlier weights",
        "bootstrap": "run another node for peers to find each other",
        "demo": "a swarm on this machine",
    },
    "Model builders": {"model": "upcycle, merge, combine, measure and take apart models"},
}


class Commands(TyperGroup):
    """A group of commands that shows its help when it is called alone."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args or ["--help"])

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """The first sentence of each, whole."""
        with formatter.section("Commands"):
            formatter.write_dl(
                [
                    (name, (command.help or "").partition(". ")[0])
                    for name, command in self.commands.items()
                ]
            )


class GroupedCommands(Commands):
    """All of decentra, on one screen."""

    def format_options(self, _ctx: Any, formatter: Any) -> None:
        for title, group in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl(list(group.items()))
        formatter.write_paragraph()
        formatter.write_text("Each of them has --help. Options: --version, --install-completion.")
