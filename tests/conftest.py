"""Configures the test process, and adds the suite's options to pytest."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

# gRPC warns about the fork before each p2p daemon. The fork is harmless, because exec follows.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# No test may open a port at the real router of the network that it runs in.
os.environ["DECENTRA_NO_UPNP"] = "1"
# A full collection walks all of torch and transformers. The `decentra` command does the same.
gc.set_threshold(50_000)

# The duration of an example depends on the machine's load, so it must not fail a test.
_NO_CLOCK = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
# `make test` tries the same examples every time, and `make trials` searches with "random".
settings.register_profile("fixed", _NO_CLOCK, derandomize=True, database=None)
settings.register_profile("random", _NO_CLOCK, derandomize=False, print_blob=True)
settings.load_profile("fixed")


@pytest.fixture(scope="session", autouse=True)
def _own_state_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keeps what `status` and `pull` remember about a run out of the user's home."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--other-torch",
        metavar="FOLDER",
        help="one peer uses the torch from 'pip install --target FOLDER torch==...'",
    )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Moves the swarm tests to the front.

    With the slowest tests first, short ones fill the gaps and the workers finish together.
    """
    items.sort(key=_is_quick)
    gc.freeze()


def _is_quick(item: pytest.Item) -> bool:
    markers = {marker.name for marker in item.iter_markers()}
    return markers.isdisjoint({"slow", "trial"})
