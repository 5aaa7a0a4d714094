"""Exports the Typer app with all commands. Importing a command's module registers the command."""

# ruff: noqa: F401
from decentra.cli import demo, doctor, history, simulate, status, train
from decentra.cli.app import app
from decentra.cli.joining import join, show, store
from decentra.cli.models import evaluate, generate, library, merge, model, pull
from decentra.cli.organising import (
    admission,
    bootstrap,
    host,
    init,
    invite,
    participants,
    resume,
    revoke,
    rollback,
    stage,
    stop,
)

__all__ = ["app"]
