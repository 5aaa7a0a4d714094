"""What clipping costs honest members, and what it defends against."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from decentra.config.manifest import Mode
from tests.support.attacks import Attack
from tests.support.classifier_group import ALL, HIGH, LOW, Group

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("mode", "num_peers"), [("sync", 3), ("sync", 5), ("async", 3)])
def test_with_equal_rows_clipping_costs_each_peer_at_most_two_points(
    mode: Mode, num_peers: int
) -> None:
    group = Group([LOW] * (num_peers - 1) + [HIGH], [300] * num_peers, mode)
    costs = replace(group, is_clipped=False).all_accuracies() - group.all_accuracies()
    assert costs.max() <= 2


@pytest.mark.parametrize(
    "group",
    [
        Group([LOW, HIGH, HIGH], [2000, 100, 100]),
        Group([LOW, HIGH, HIGH], [3000, 300, 300], "async", uses_adam=True),
    ],
)
def test_small_peers_are_protected_from_a_large_one(group: Group) -> None:
    small = group.all_accuracies()[:, 1:]
    assert small.mean() > replace(group, is_clipped=False).all_accuracies()[:, 1:].mean() + 20


def test_a_large_peer_with_the_same_data_is_not_held_back() -> None:
    group = Group([ALL] * 3, [1000, 100, 100])
    assert group.accuracies(seed=0)[0] > replace(group, is_clipped=False).accuracies(seed=0)[0] - 2


def test_guests_that_cannot_be_judged_and_stored_runs_get_the_same_bounds() -> None:
    group = Group([LOW, LOW, HIGH], [300] * 3)
    expected = group.accuracies(seed=0)
    assert torch.equal(replace(group, are_guests=True).accuracies(seed=0), expected)
    assert torch.equal(replace(group, format=13).accuracies(seed=0), expected)


def test_a_diverging_peer_is_contained() -> None:
    group = Group([ALL] * 4, [300] * 4, attack=Attack("random", scale=100))
    assert group.all_accuracies().mean() > 65
    assert replace(group, is_clipped=False).accuracies(seed=0).mean() < 50


@pytest.mark.parametrize(("mode", "scale"), [("sync", 3), ("sync", 100), ("async", 10)])
def test_a_peer_that_reverses_its_deltas_is_contained(mode: Mode, scale: int) -> None:
    group = Group([ALL] * 4, [300] * 4, mode, attack=Attack("reversed", scale=scale))
    assert group.all_accuracies().mean() > 70


def test_the_only_peer_with_other_classes_is_not_taken_for_a_mirror_at_convergence() -> None:
    group = Group([HIGH, LOW, LOW, LOW], [3000] * 4, uses_adam=True, make_model=make_linear)
    unclipped = replace(group, is_clipped=False)
    assert group.accuracies(seed=0)[0] > unclipped.accuracies(seed=0)[0] - 2


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_one_of_two_peers_cannot_ruin_the_model(mode: Mode) -> None:
    pair = Group([ALL] * 2, [300] * 2, mode, uses_adam=True, make_model=make_deep)
    mistaken = replace(pair, lr_factor=100)
    assert mistaken.accuracies(seed=0)[0] > pair.accuracies(seed=0)[0] - 5
    assert replace(mistaken, is_clipped=False).accuracies(seed=0)[0] < 50


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_peer_with_tiny_deltas_does_not_throttle_the_other(mode: Mode) -> None:
    pair = Group([ALL] * 2, [300] * 2, mode, lr_factor=1e-6, uses_adam=True)
    unclipped = replace(pair, is_clipped=False)
    assert pair.accuracies(seed=0)[0] > unclipped.accuracies(seed=0)[0] - 1


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_mistaken_peer_is_bounded_in_the_experts_that_only_it_trains(mode: Mode) -> None:
    pair = Group([ALL] * 2, [300] * 2, mode, uses_adam=True, make_model=Moe, experts="experts")
    mistaken = replace(pair, lr_factor=100)
    assert mistaken.accuracies(seed=0)[0] > pair.accuracies(seed=0)[0] - 12


class Moe(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(32, 64)
        self.router = nn.Linear(64, 4)
        self.experts = nn.ModuleList(
            nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 64)) for _ in range(4)
        )
        self.head = nn.Linear(64, 10)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        hidden = self.up(inputs)
        gates = self.router(hidden).softmax(-1)
        outputs = torch.stack([expert(hidden) for expert in self.experts], dim=1)
        return self.head(hidden + (gates[..., None] * outputs).sum(1))


def make_linear() -> nn.Module:
    return nn.Linear(32, 10)


def make_deep() -> nn.Module:
    hidden = [nn.Linear(32, 512), nn.ReLU(), nn.Linear(512, 64), nn.ReLU()]
    return nn.Sequential(*hidden, nn.Linear(64, 10))
