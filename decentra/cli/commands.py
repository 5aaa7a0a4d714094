"""The app with all its commands. Importing a command's module registers it."""

from __future__ import annotations

from decentra.cli import (  # noqa: F401
    bootstrap,
    demo,
    doctor,
    evaluate,
    generate,
    history,
    host,
    init,
    invite,
    join,
    model,
    pull,
    resume,
    revoke,
    rollback,
    roster,
    show,
    simulate,
    status,
    stop,
    store,
)
from decentra.cli.app import app

__all__ = ["app"]
