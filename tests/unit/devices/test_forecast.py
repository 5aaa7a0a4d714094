"""A peer's memory and traffic follow from the run's model and rules."""

import pytest

from decentra.config import (
    Manifest,
    ModelSize,
    ModelSpec,
    PlacementSpec,
    RoundSpec,
)
from decentra.devices.forecast import (
    forecast_resources,
    lr_warning,
    round_costs,
)
from tests.support.pretraining import describe_run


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


def test_a_peer_sends_only_its_delta_if_the_host_reduces() -> None:
    size = ModelSize(dense_delta_bytes=130_000)
    manifest = Manifest(name="a", model=ModelSpec(size=size))
    assert forecast_resources(manifest)["up_bytes_per_round"] == 130_000


def test_a_learning_rate_that_is_too_high_for_a_pretrained_model_gives_a_warning() -> None:
    def warning(lr: float, *, is_pretrained: bool) -> str:
        model = ModelSpec(is_pretrained=is_pretrained, size=ModelSize(hidden_size=512))
        return lr_warning(Manifest(name="a", model=model, sft={"learning_rate": lr}))

    assert warning(1e-3, is_pretrained=False) == ""
    assert "2e-5" in warning(1e-3, is_pretrained=True)
    assert warning(2e-5, is_pretrained=True) == ""


def test_the_hosts_traffic_grows_faster_than_the_peers_once_they_take_turns() -> None:
    def traffic_of(num_peers: int) -> float:
        manifest, _ = describe_run(Manifest(name="crowd", stop={"peers": num_peers}))
        return round_costs(manifest).host_cycle_bytes

    assert traffic_of(8) == 2 * traffic_of(4)
    assert traffic_of(64) == 4 * traffic_of(32)
