"""What a member needs follows from the run's model and rules."""

from __future__ import annotations

from decentra.config import Manifest, ModelSpec, PlacementSpec, RoundSpec, TrainSpec
from decentra.doctor.forecast import needs, rate_warning
from decentra.ids import Digest
from decentra.model.decoder import layout_for


def test_a_member_that_trains_less_needs_less() -> None:
    whole = Manifest(
        name="a",
        model=ModelSpec(),
        rounds=RoundSpec(every_s=10.0),
        placement=PlacementSpec(experts_per_peer=8),
    )
    layout = layout_for(whole)
    all_of_it, half = (
        needs(one, layout)
        for one in (
            whole,
            whole.model_copy(update={"placement": PlacementSpec(experts_per_peer=4)}),
        )
    )
    assert half["memory_bytes"] < all_of_it["memory_bytes"]
    assert half["up_bytes_per_round"] < all_of_it["up_bytes_per_round"]
    assert half["up_mb_per_hour"] == half["up_bytes_per_round"] * 360 / 1e6


def test_a_rate_that_spoils_a_pretrained_model_is_said() -> None:
    large = ModelSpec(hidden_size=512)
    files = {"config.json": (Digest("a" * 64),)}
    assert "2e-05" not in rate_warning(Manifest(name="a", model=large, train=TrainSpec(lr=1e-3)))
    assert "2e-5" in rate_warning(
        Manifest(name="a", model=large, train=TrainSpec(lr=1e-3), files=files)
    )
    assert (
        rate_warning(Manifest(name="a", model=large, train=TrainSpec(lr=2e-5), files=files)) == ""
    )
