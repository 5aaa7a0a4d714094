"""What clipping costs honest peers with personal invites, and what it still defends against."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from decentra.config.manifest import Mode
from tests.support.attacks import ATTACKS, Attack
from tests.support.classifier_group import ALL, HIGH, LOW, Group

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("mode", "num_peers"), [("sync", 3), ("sync", 5), ("async", 3)])
def test_with_equal_rows_clipping_costs_each_peer_at_most_two_points(
    mode: Mode, num_peers: int
) -> None:
    group = Group([LOW] * (num_peers - 1) + [HIGH], [300] * num_peers, mode)
    costs = replace(group, is_clipped=False).all_accuracies() - group.all_accuracies()
    assert costs.max() <= 2


def test_small_peers_are_protected_from_a_large_one_whatever_their_invites() -> None:
    group = Group([LOW, HIGH, HIGH], [2000, 100, 100])
    small = group.all_accuracies()[:, 1:]
    assert (small >= replace(group, format=13).all_accuracies()[:, 1:] - 1).all()
    assert small.mean() > replace(group, is_clipped=False).all_accuracies()[:, 1:].mean() + 20


def test_a_stored_run_clips_all_peers_as_if_they_shared_an_invite() -> None:
    group = Group([LOW, LOW, HIGH], [300] * 3)
    stored = replace(group, format=13).accuracies(seed=0)
    assert torch.equal(stored, replace(group, is_personal=False).accuracies(seed=0))
    assert not torch.equal(stored, group.accuracies(seed=0))


def test_an_attacker_with_a_shared_invite_is_contained() -> None:
    attack = ATTACKS["reversed, scaled, false tokens"]
    assert (
        Group([ALL] * 4, [300] * 4, is_personal=False, attack=attack).all_accuracies().mean() > 65
    )


def test_a_diverging_peer_with_a_personal_invite_is_contained() -> None:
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
@pytest.mark.parametrize("is_personal", [True, False])
def test_one_of_two_peers_cannot_ruin_the_model(mode: Mode, is_personal: bool) -> None:
    pair = Group(
        [ALL] * 2, [300] * 2, mode, is_personal=is_personal, uses_adam=True, make_model=make_deep
    )
    mistaken = replace(pair, lr_factor=100)
    assert mistaken.accuracies(seed=0)[0] > pair.accuracies(seed=0)[0] - 5
    assert replace(mistaken, format=14).accuracies(seed=0)[0] < 50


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
