"""The app with all its commands: importing this module registers them. Imports neither torch nor
hivemind.
"""

from __future__ import annotations

from decentra.cli import admin, doctor, init, join, model, status
from decentra.cli.app import app

__all__ = ["admin", "app", "doctor", "init", "join", "model", "status"]
