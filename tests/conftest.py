"""Settings of the test process itself, before anything is imported."""

from __future__ import annotations

import gc
import os

import pytest
from hypothesis import settings

# p2p daemons are started with exec: gRPC's warnings about the fork before it say nothing, once per
# daemon
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# as the decentra command does: a full collection walks all of torch and transformers
gc.set_threshold(50_000)

# an example's time is the machine's, not the code's
settings.register_profile("no-clock", deadline=None)
settings.load_profile("no-clock")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--full-length",
        action="store_true",
        help="also what takes long, and what has a short form as a user would run it",
    )
    parser.addoption(
        "--other-torch",
        metavar="FOLDER",
        help="of 'pip install --target FOLDER torch==...': a peer trains with that version",
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Swarms of real processes first: they mostly wait, and whoever is done with short tests takes
    over what is left of them.
    """
    if not config.getoption("--full-length"):
        for item in items:
            if item.get_closest_marker("long") is not None:
                item.add_marker(pytest.mark.skip(reason="--full-length runs it"))
    items.sort(
        key=lambda item: not {"slow", "trial"} & {marker.name for marker in item.iter_markers()}
    )
    gc.freeze()
