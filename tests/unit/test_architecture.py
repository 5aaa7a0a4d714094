"""Keeps decisions in the places that ARCHITECTURE.md names. import-linter checks the imports."""

import ast

from tests.support.command_line import REPOSITORY

PACKAGE = REPOSITORY / "decentra"
CORE = ("protocol", "deltas", "storage", "averaging", "gossip", "ipc", "peer")
# Each chooses between the classes of the two modes, once. Do not add to this list.
MODE_CHOOSERS = [
    "averaging/service.py",
    "peer/agent.py",
    "protocol/coordination/coordinator.py",
    "protocol/modes.py",
    "storage/retention.py",
]


def find_attribute(name: str) -> list[str]:
    """Returns a path for each place in the core that reads an attribute of this name."""
    return sorted(
        path.relative_to(PACKAGE).as_posix()
        for package in CORE
        for path in (PACKAGE / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute) and node.attr == name
    )


def test_the_core_asks_for_the_mode_only_to_choose_classes() -> None:
    assert find_attribute("is_sync") == MODE_CHOOSERS


def test_the_core_touches_a_manifest_only_to_send_or_receive_it() -> None:
    assert set(find_attribute("manifest")) == {"averaging/client.py", "averaging/server.py"}
