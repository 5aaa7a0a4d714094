"""Other peers' experts are in memory as far as they fit, and the user learns what the rest cost."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from decentra.deltas.fragments import layout as layout_module
from decentra.devices.forecast import describe_writes
from decentra.peer.dependencies import Dependencies
from decentra.peer.weights.residency import AMPLE_SPARE_BYTES, MIN_SPARE_BYTES, Residency
from decentra.peer.weights.weight_table import WeightTable
from decentra.runtime.units import GIB
from decentra.storage.files import BlobStore, Folder
from decentra.storage.fragment_store import hash_weights
from tests.support.in_process_swarm import in_event_loop
from tests.support.runs import scratch_run


async def compute(job: Callable[..., Any], *args: Any) -> Any:
    return job(*args)


class Machine:
    """A peer's weights, on a machine whose free memory the test sets."""

    def __init__(self, folder: Path) -> None:
        run, manifest = scratch_run(folder / "run", ["model.config.num_hidden_layers=1"])
        layout = run.layout(manifest)
        self.available_bytes = 100 * GIB
        self.notices: list[str] = []
        blobs = BlobStore(folder / "blobs")
        ports = Dependencies(None, None, blobs, blobs, Folder(folder), None, compute, self, None)
        self.weights = WeightTable(layout, ports, is_storage_peer=False)
        self.residency = Residency(
            self.weights, self, lambda: self.available_bytes, partial(describe_writes, manifest)
        )
        for fragment in layout.fragments:
            values_N = torch.randn(fragment.num_elements)
            empty = self.weights.empty_store(fragment.id)
            self.weights.put(empty.overwrite(1, hash_weights(values_N), values_N))

    def emit(self, event: str, **fields: Any) -> None:
        self.notices.append(fields["reason"])

    def in_files(self) -> list[str]:
        stores = self.weights.items()
        return [name for name, store in stores if store.values_N.untyped_storage().filename]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setattr(layout_module, "LARGE_MODEL_ELEMENTS", 0)
    return Machine(tmp_path)


@in_event_loop
async def test_only_others_experts_follow_the_free_memory(machine: Machine) -> None:
    own, *others = machine.in_files()
    await machine.weights.set_trained(frozenset([own]))
    assert machine.in_files() == others
    await machine.residency.balance()
    assert not machine.in_files()
    assert not machine.notices

    for num_bytes in (0, MIN_SPARE_BYTES):
        machine.available_bytes = num_bytes
        await machine.residency.balance()
        assert machine.in_files() == others
    (notice,) = machine.notices
    assert "B a day" in notice

    machine.available_bytes = 100 * GIB
    await machine.residency.balance()
    assert not machine.in_files()
    assert "fit into memory now" in machine.notices[1]
    for store in machine.weights.values():
        assert hash_weights(store.values_N) == store.digest


@in_event_loop
async def test_experts_leave_room_for_the_trainers_step(machine: Machine) -> None:
    first, *rest = machine.in_files()
    await machine.residency.balance(AMPLE_SPARE_BYTES + machine.weights[first].values_N.nbytes)
    assert machine.in_files() == rest
