"""A peer's memory and traffic follow from the run's model and rules."""

from __future__ import annotations

import pytest

from decentra.config import (
    ADAPTER,
    Manifest,
    ModelSize,
    ModelSpec,
    PlacementSpec,
    RoundSpec,
    RunKind,
    TrainSpec,
)
from decentra.doctor.forecast import (
    Memory,
    Workload,
    describe_memory,
    fit_to_memory,
    forecast_resources,
    lr_warning,
)
from decentra.errors import ConfigError
from tests.bench.lab import describe_run

WORKLOAD = Workload(num_experts=1, step_tokens=256)


def test_a_peer_with_fewer_experts_needs_less_memory_and_upload() -> None:
    draft = Manifest(
        name="a",
        rounds=RoundSpec(min_interval_s=10.0),
        placement=PlacementSpec(experts_per_peer=8),
    )
    manifest, _ = describe_run(draft)
    smaller_shares = manifest.model_copy(update={"placement": PlacementSpec(experts_per_peer=4)})
    full = forecast_resources(manifest)
    half = forecast_resources(smaller_shares)
    assert half["memory_bytes"] < full["memory_bytes"]
    assert half["up_bytes_per_round"] < full["up_bytes_per_round"]
    assert half["up_mb_per_hour"] == pytest.approx(half["up_bytes_per_round"] * 360 / 1e6)


def adapter_run(num_parameters: int) -> Manifest:
    """Returns a run that trains an adapter on a dense model, a tenth of which is embeddings."""
    size = ModelSize(
        dense_parameters=num_parameters,
        quantizable_parameters=num_parameters * 9 // 10,
    )
    return Manifest(
        name="a", kind=RunKind.FINETUNE, model=ModelSpec(size=size), files={ADAPTER: ()}
    )


@pytest.mark.parametrize(("free_gib", "bits"), [(10, 32), (3, 4)])
def test_a_model_gets_as_many_bits_as_fit(free_gib: int, bits: int) -> None:
    manifest = adapter_run(10**9)
    free = Memory(0, free_gib << 30)
    workload = fit_to_memory(manifest, WORKLOAD, free, None)
    assert workload.bits == bits
    assert f"in {bits} bits, a peer needs" in describe_memory(manifest, workload, free)


def test_a_model_that_does_not_fit_is_refused_unless_bits_are_asked_for() -> None:
    manifest = adapter_run(10**12)
    free = Memory(0, 3 << 30)
    assert fit_to_memory(manifest, WORKLOAD, free, 16).bits == 16
    with pytest.raises(ConfigError, match="more memory"):
        fit_to_memory(manifest, WORKLOAD, free, None)


def test_a_learning_rate_that_is_too_high_for_a_pretrained_model_gives_a_warning() -> None:
    def warning(lr: float, *, is_pretrained: bool) -> str:
        model = ModelSpec(is_pretrained=is_pretrained, size=ModelSize(hidden_size=512))
        return lr_warning(Manifest(name="a", model=model, train=TrainSpec(lr=lr)))

    assert warning(1e-3, is_pretrained=False) == ""
    assert "2e-5" in warning(1e-3, is_pretrained=True)
    assert warning(2e-5, is_pretrained=True) == ""
