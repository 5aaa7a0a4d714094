"""A trainer of full weights pays for its own experts, and has frozen copies of the others."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import build_layout
from decentra.errors import ConfigError
from decentra.ids import FragmentId, is_trained
from decentra.models.building import build_empty, check_savable
from decentra.models.checkpoints import tensor_shapes
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.moe.experts import named_projections
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.moe.layers import Projection
from decentra.models.moe.packing import pack_fragment
from decentra.models.scratch import make_config
from decentra.models.size import assign_modules
from tests.support.in_process_swarm import Pair, in_event_loop, in_thread, paired
from tests.support.mixtures import frozen_matrix

CONFIG = {"hidden_size": 64, "num_hidden_layers": 2, "moe_intermediate_size": 32, "num_experts": 4}
EXPERT_1 = FragmentId("expert.1/0")
CPU = torch.device("cpu")


@dataclass
class MixturePeer:
    """A peer with a small mixture. `run_weights` are the exact weights of each fragment."""

    model: Any
    optimizer: torch.optim.Optimizer
    pair: Pair
    run_weights: dict[FragmentId, Tensor]

    def step(self) -> None:
        tokens = torch.randint(256, (2, 16))
        self.model(tokens, labels=tokens, use_cache=False).loss.backward()
        self.optimizer.step()

    async def load(self, fragments: Collection[FragmentId]) -> None:
        for fragment in fragments:
            exact_N = self.run_weights[fragment]
            bits = self.pair.proxy.get_packed_bits(fragment)
            if bits:
                packed_W = pack_fragment(self.pair.layout[fragment], exact_N, bits)
                self.pair.put("load-packed", packed_W, fragment)
            else:
                self.pair.put("load", exact_N, fragment)
        await self.pair.settle()

    async def assign(self, experts: Collection[int]) -> None:
        fragments = self.pair.layout.fragments
        trained = [fragment.id for fragment in fragments if is_trained(fragment.module, experts)]
        await self.pair.proxy.set_trained(frozenset(trained))

    def matrices(self, expert: int) -> list[Projection]:
        by_name = named_projections(self.model)
        return [matrix for name, matrix in by_name.items() if f".experts.{expert}." in name]


@asynccontextmanager
async def owner_of_expert_0(bits: int) -> AsyncIterator[MixturePeer]:
    """Yields a peer that has loaded all weights, with frozen copies in this precision."""
    torch.manual_seed(0)
    config = make_config(CONFIG)
    shapes = tensor_shapes(build_meta_model(config))
    modules = assign_modules(build_meta_model(config), shapes)
    layout = build_layout(shapes.items(), get_module=modules.__getitem__)
    run_weights = {part.id: 0.1 * torch.randn(part.num_elements) for part in layout.fragments}
    model = build_empty(config, FrozenStorage(bits))
    # As with the Trainer of transformers, the optimizer exists before the peer has experts.
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained)

    async with paired(model, layout, optimizer) as pair:
        peer = MixturePeer(model, optimizer, pair, run_weights)
        pair.step = peer.step
        await peer.assign([0])
        await peer.load(run_weights)
        yield peer


@in_event_loop
async def test_only_own_experts_have_exact_weights_gradients_and_optimizer_state() -> None:
    async with owner_of_expert_0(bits=8) as peer:
        await in_thread(peer.step)
        for matrix in peer.matrices(0):
            assert not matrix.is_frozen
            assert matrix.weight.grad is not None
            assert matrix.weight in peer.optimizer.state
        for matrix in (*peer.matrices(1), *peer.matrices(3)):
            assert matrix.weight.numel() == 0
            assert matrix.weight.grad is None
            assert matrix.weight not in peer.optimizer.state


@pytest.mark.parametrize("bits", [16, 8, 4])
@in_event_loop
async def test_rounding_does_not_add_up_in_a_frozen_copy(bits: int) -> None:
    async with owner_of_expert_0(bits) as peer:
        assert bool(peer.pair.proxy.get_packed_bits(EXPERT_1)) == (bits <= 8)
        exact_N = peer.run_weights[EXPERT_1]
        for _ in range(5):
            exact_N += 1e-3 * torch.randn_like(exact_N)
            await peer.load([EXPERT_1])
        for slot, values in slot_views(exact_N, peer.pair.layout[EXPERT_1]):
            rounded_once = frozen_matrix(slot.shape, FrozenStorage(bits))
            rounded_once.write(values)
            matrix = peer.model.get_submodule(slot.name.removesuffix(".weight"))
            assert torch.equal(matrix.read(), rounded_once.read())


@in_event_loop
async def test_an_adopted_expert_starts_from_exact_weights_and_fresh_optimizer_state() -> None:
    async with owner_of_expert_0(bits=4) as peer:
        await peer.assign([0, 1])
        await peer.load([EXPERT_1])
        await in_thread(peer.step)
        assert all(matrix.weight in peer.optimizer.state for matrix in peer.matrices(1))

        await peer.assign([0])
        await peer.load([EXPERT_1])
        assert all(matrix.weight not in peer.optimizer.state for matrix in peer.matrices(1))
        assert all(matrix.is_frozen for matrix in peer.matrices(1))

        for group in peer.optimizer.param_groups:
            group["lr"] = 0.0
        await peer.assign([0, 1])
        await peer.load([EXPERT_1])
        snapshot = await peer.pair.snapshot(EXPERT_1)
        assert torch.equal(snapshot.live_N, peer.run_weights[EXPERT_1])


@pytest.mark.parametrize("bits", [16, 4])
@in_event_loop
async def test_rounded_copies_are_not_saved_as_the_runs_model(bits: int, tmp_path: Path) -> None:
    async with owner_of_expert_0(bits) as peer:
        with pytest.raises(ConfigError, match=f"only in {bits} bits.*decentra pull"):
            peer.model.save_pretrained(tmp_path / "saved")
        assert not (tmp_path / "saved").exists()
        with pytest.raises(ConfigError, match="Set save_strategy"):
            check_savable(peer.model, "Set save_strategy. ")
        check_savable(torch.nn.Sequential(peer.model))  # a wrapper decides what it saves
