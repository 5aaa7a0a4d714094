"""The app with all its commands: importing this module registers them. Imports neither torch nor
hivemind.
"""

from __future__ import annotations

from decentra.cli import doctor, initialize, organise, parts, take_part, watch
from decentra.cli.app import app

__all__ = ["app", "doctor", "initialize", "organise", "parts", "take_part", "watch"]
