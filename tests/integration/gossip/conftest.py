"""Registers hivemind before the tests import from it: its own `__init__` fails with torch 2.16."""

import decentra.gossip  # noqa: F401
