"""In pretraining, a peer trains as many experts as fit in its own memory."""

from dataclasses import replace
from pathlib import Path

import pytest

from decentra.config import Manifest
from decentra.devices.plan import Machine, PlanRequest, best_workload, fitting_share, plan_device
from decentra.runs.creating.recipe import Sharing, create_run
from decentra.runs.creating.shares import REFERENCE_MACHINE
from decentra.runs.run_dir import RunDir
from decentra.runtime.units import GIB
from tests.support.pretraining import describe_run, scratch_manifest

# 1.3 B parameters, of which a GPU of 12 GiB trains about a third.
LARGE = {"hidden_size": 1024, "num_hidden_layers": 16, "moe_intermediate_size": 768}
LARGE |= {"num_experts": 32, "num_attention_heads": 16, "head_dim": 64}


def large_run(num_experts: int) -> Manifest:
    rules = {"name": "large", "model": {"config": LARGE}}
    return describe_run(scratch_manifest(rules | {"placement": {"experts_per_peer": num_experts}}))[
        0
    ]


def with_gpu(free_gib: float) -> Machine:
    gpu = replace(REFERENCE_MACHINE.accelerators[0], free_bytes=int(free_gib * GIB))
    return replace(REFERENCE_MACHINE, accelerators=(gpu,))


def test_peers_train_all_experts_of_a_small_model_unless_a_share_is_named(tmp_path: Path) -> None:
    assert create_run(tmp_path / "all").experts_per_peer == 8
    named = create_run(tmp_path / "named", sharing=Sharing(num_experts=2))
    again = create_run(tmp_path / "again", rules=RunDir(tmp_path / "named").toml)
    for manifest in (named, again):
        assert manifest.experts_per_peer == 2
        assert fitting_share(with_gpu(48), manifest, PlanRequest()) == 2


def test_memory_decides_a_share_and_the_uplink_does_not(tmp_path: Path) -> None:
    shares = []
    for up in ("1gbit", "1mbit"):
        settings = {"model": {"config": LARGE}, "rounds": {"up": up}, "stop": {"peers": 16}}
        manifest = create_run(tmp_path, settings=settings, dry_run=True)
        shares.append(
            [fitting_share(with_gpu(gib), manifest, PlanRequest()) for gib in (8, 12, 48)]
        )
        small, usual, large = shares[-1]
        assert small < usual == manifest.experts_per_peer < large == 32
    assert shares[0] == shares[1]


@pytest.mark.parametrize("free_gib", [6, 8, 12, 16, 48])
def test_a_machine_takes_the_largest_share_that_it_trains_without_offloading(free_gib: int) -> None:
    manifest = large_run(32)
    machine = with_gpu(free_gib)

    def is_on_device(num_experts: int) -> bool:
        workload = best_workload(machine, manifest, PlanRequest(num_experts=num_experts))
        return workload is not None and workload.place == "device"

    share = fitting_share(machine, manifest, PlanRequest())
    assert share == max(filter(is_on_device, range(4, 33, 4)))
    reasons = plan_device(machine, manifest, PlanRequest(num_experts=share)).reasons
    assert not any("warning" in reason for reason in reasons)


def test_a_plan_knows_how_many_experts_it_can_adopt() -> None:
    manifest = large_run(4)
    limits = [
        plan_device(with_gpu(gib), manifest, PlanRequest()).max_held_experts for gib in (8, 16, 48)
    ]
    small, middle, large = limits
    assert 4 <= small < middle < large == 32
