"""A trainer that copies a packed fragment has the frozen copy that it would have packed itself."""

import pytest
import torch
from torch import nn

from decentra.deltas.fragments.layout import build_layout
from decentra.models.building import CPU
from decentra.models.moe.frozen import FrozenExperts, FrozenMatrix, FrozenStorage
from decentra.models.moe.layers import Projection
from decentra.models.moe.offloading import Prefetcher
from decentra.models.moe.packing import pack_fragment
from decentra.models.sharing.shared import SharedModel
from decentra.models.sharing.tensors import shared_tensors
from decentra.runtime.ranks import Ranks


@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize("shape", [(3, 13), (5, 70), (1100, 1001)])  # the last is cut into rows
def test_a_packed_load_equals_an_exact_one(bits: int, shape: tuple[int, int]) -> None:
    vectors = {}
    states = []
    for is_packed in (False, True):
        # The rows of the second matrix would grow if they were packed.
        shapes = {"up": (1, *shape), "down": (1, 2, 1)}
        frozen = FrozenExperts(shapes, FrozenStorage(bits), CPU, Prefetcher())
        matrices = [Projection(FrozenMatrix(frozen, name, 0), True, CPU) for name in shapes]
        module = nn.ModuleList([*matrices, frozen])
        model = SharedModel(module, shared_tensors(module))
        assert model.packed_bits == {"0.weight": bits}
        layout = build_layout((name, shared.shape) for name, shared in model.shared.items())
        memory_M = torch.zeros(layout.num_elements)
        sizes = [fragment.num_elements for fragment in layout.fragments]
        model.attach(layout.fragments, torch.split(memory_M, sizes))
        model.stop_training(["0.weight", "1.weight"])

        sizes = [fragment.num_elements for fragment in layout.fragments]
        for fragment, vector_N in zip(layout.fragments, memory_M.split(sizes), strict=True):
            values = vectors.setdefault(fragment.id, torch.randn_like(vector_N))
            if is_packed:
                values = pack_fragment(fragment, values, model.packed_bits)
            vector_N[: len(values)] = values
            model.transfer("load-packed" if is_packed else "load", fragment.id, Ranks())
        assert all(matrix.is_frozen and matrix.read().any() for matrix in matrices)
        states.append(module.state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)
