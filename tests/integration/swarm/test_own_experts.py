"""A loop with whole weights and its sidecar, over a real socket: which experts cost what."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from test_between_steps import Loop, between, joined, put, snapshot_of
from torch import Tensor

from decentra.fragments.flatten import scatter
from decentra.fragments.layout import Layout, build_layout
from decentra.hf.pretrained import without_values
from decentra.ids import FragmentId, is_trained
from decentra.ipc.trainer_proxy import TrainerProgress, TrainerProxy
from decentra.models.building import build_empty
from decentra.models.checkpoints import tensor_shapes
from decentra.models.experts import Projection, projections_of
from decentra.models.frozen import FrozenMatrix, Storage
from decentra.models.scratch import make_config
from decentra.models.size import modules_of

CONFIG = {"hidden_size": 64, "num_hidden_layers": 2, "moe_intermediate_size": 32, "num_experts": 4}
SECOND = FragmentId("expert.1/0")
CPU = torch.device("cpu")


@dataclass
class Peer:
    """A model whose optimizer was made before it joined, as the Trainer makes it."""

    model: Any
    optimizer: torch.optim.Optimizer
    layout: Layout
    loop: Loop
    sidecar: TrainerProxy
    exact: dict[FragmentId, Tensor]

    def step(self) -> None:
        tokens = torch.randint(256, (2, 16))
        self.model(tokens, labels=tokens, use_cache=False).loss.backward()
        self.optimizer.step()

    async def load(self, fragments: Collection[FragmentId]) -> None:
        for fragment in fragments:
            put(self.sidecar, "load", fragment, self.exact[fragment])
        await between(self.loop, self.step, self.sidecar.settled())

    async def place(self, experts: Collection[int]) -> None:
        trained = {one.id for one in self.layout.fragments if is_trained(one.module, experts)}
        await self.sidecar.set_trained(frozenset(trained))

    def matrices(self, expert: int) -> list[Projection]:
        named = projections_of(self.model).items()
        return [matrix for name, matrix in named if f".experts.{expert}." in name]


def with_peer(bits: int, story: Callable[[Peer], Awaitable[None]]) -> None:
    """Runs the story with a peer that trains expert 0 and has got all weights."""
    torch.manual_seed(0)
    config = make_config(CONFIG)
    shapes = tensor_shapes(without_values(config))
    modules = modules_of(without_values(config), shapes)
    layout = build_layout(shapes.items(), module_of=modules.__getitem__)
    exact = {one.id: 0.1 * torch.randn(one.num_elements) for one in layout.fragments}
    model = build_empty(config, Storage(bits))
    optimizer = torch.optim.AdamW([value for value in model.parameters() if value.requires_grad])

    async def main() -> None:
        loop = Loop("", model, optimizer)
        async with joined(loop, layout) as sidecar:
            peer = Peer(model, optimizer, layout, loop, sidecar, exact)
            await peer.place([0])
            await peer.load(exact)
            await story(peer)

    asyncio.run(main())


def test_only_own_experts_have_exact_weights_gradients_and_optimizer_state() -> None:
    async def story(peer: Peer) -> None:
        await asyncio.to_thread(peer.step)
        for matrix in peer.matrices(0):
            assert matrix.frozen is None
            assert matrix.weight.grad is not None
            assert matrix.weight in peer.optimizer.state
        for matrix in (*peer.matrices(1), *peer.matrices(3)):
            assert matrix.weight.numel() == 0
            assert matrix.weight.grad is None
            assert matrix.weight not in peer.optimizer.state

    with_peer(8, story)


@pytest.mark.parametrize("bits", [16, 8, 4])
def test_a_frozen_copy_is_made_from_the_exact_weights_so_rounding_does_not_add_up(
    bits: int,
) -> None:
    async def story(peer: Peer) -> None:
        for _ in range(5):
            peer.exact[SECOND] += 1e-3 * torch.randn_like(peer.exact[SECOND])
            await peer.load([SECOND])
        for slot, values in scatter(peer.exact[SECOND], peer.layout[SECOND]):
            packed_once = FrozenMatrix(slot.shape, Storage(bits), CPU)
            packed_once.write(values)
            matrix = peer.model.get_submodule(slot.name.removesuffix(".weight"))
            assert torch.equal(matrix.read(), packed_once.unpack(torch.float32, CPU))

    with_peer(bits, story)


def test_an_adopted_expert_starts_from_its_exact_weights_with_a_fresh_optimizer_state() -> None:
    async def story(peer: Peer) -> None:
        await peer.place([0, 1])
        await peer.load([SECOND])
        await asyncio.to_thread(peer.step)
        assert all(matrix.weight in peer.optimizer.state for matrix in peer.matrices(1))

        await peer.place([0])
        await peer.load([SECOND])
        assert all(matrix.weight not in peer.optimizer.state for matrix in peer.matrices(1))
        assert all(matrix.frozen is not None for matrix in peer.matrices(1))

        for group in peer.optimizer.param_groups:
            group["lr"] = 0.0
        await peer.place([0, 1])
        await peer.load([SECOND])
        snapshot = await between(peer.loop, peer.step, snapshot_of(peer.sidecar, SECOND))
        assert torch.equal(snapshot.live_N, peer.exact[SECOND])
        assert not snapshot.is_replaced

    with_peer(4, story)


def test_a_new_sidecar_knows_the_tokens_that_were_trained_beside_the_one_before() -> None:
    """Otherwise its first delta would claim them all again."""
    model = torch.nn.Linear(2, 2)
    layout = build_layout((name, value.shape) for name, value in model.named_parameters())

    async def story() -> None:
        loop = Loop("", model)
        loop._num_steps = 150
        loop._num_tokens = 4800
        async with joined(loop, layout) as sidecar:
            assert sidecar.taken(layout.fragments[0].id) == TrainerProgress(150, (4800,))

    asyncio.run(story())
