"""Counting the experts that a router passes over. Shapes: L layers, E experts."""

import torch

from decentra.swarm.routed_tokens import count_idle_experts


def test_an_expert_is_idle_in_one_layer_whatever_the_other_layers_do() -> None:
    counts_LE = torch.tensor([[0, 9, 191, 200], [300, 60, 10, 30], [0, 0, 0, 0]])
    assert count_idle_experts(counts_LE) == 2
