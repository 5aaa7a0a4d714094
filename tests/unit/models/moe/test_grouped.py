"""Grouped products are right for any routing, and ask little of a device."""

from itertools import cycle

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from decentra.devices.plan import PlanRequest, plan_device
from decentra.models.building import CPU, META
from decentra.models.moe import grouped
from decentra.models.moe.experts import expert_layers
from decentra.models.moe.frozen import FrozenExperts, FrozenMatrix, FrozenStorage
from decentra.models.moe.grouped import Grouped, Grouping, Loop, Stack, Tiles
from decentra.models.moe.grouping_tuner import GroupingTuner
from decentra.models.moe.offloading import Prefetcher
from tests.support.mixtures import grouped_linear
from tests.support.operation_counts import (
    GAMING_PC,
    count_arithmetic,
    count_layer,
    count_step,
    narrow_mixture,
)
from tests.support.published_mixtures import adapter_run

NUM_EXPERTS = 6
SHAPE = (8, 16)
experts = st.integers(0, NUM_EXPERTS - 1)


def frozen_layer(bits: int) -> tuple[FrozenExperts, list[Tensor]]:
    """Returns a layer with one random projection, and its matrices as they were rounded."""
    layer = FrozenExperts({"up": (NUM_EXPERTS, *SHAPE)}, FrozenStorage(bits), CPU, Prefetcher())
    matrices = [FrozenMatrix(layer, "up", number) for number in range(NUM_EXPERTS)]
    for matrix in matrices:
        matrix.write(torch.randn(SHAPE))
    return layer, [matrix.read() for matrix in matrices]


@pytest.mark.slow_variants
@pytest.mark.parametrize("grouping", [Loop, Tiles, Grouped])
@given(
    routing=st.lists(experts, min_size=1, max_size=40).map(sorted),
    trained=st.sets(experts),
    bits=st.sampled_from([32, 8, 4]),
)
def test_each_row_meets_the_matrix_of_its_expert(
    grouping: type[Grouping], routing: list[int], trained: set[int], bits: int
) -> None:
    torch.manual_seed(0)
    layer, matrices = frozen_layer(bits)
    exact = {number: torch.randn(SHAPE, requires_grad=True) for number in sorted(trained)}
    stack = Stack(NUM_EXPERTS, SHAPE, exact, lambda device: layer.stack("up", device))
    x_SI = torch.randn(len(routing), SHAPE[1], requires_grad=True)

    y_SO = grouped_linear(grouping, x_SI, torch.tensor(routing), stack)

    own_matrices = [exact.get(number, matrices[number]) for number in routing]
    expected_SO = torch.einsum("soi,si->so", torch.stack(own_matrices), x_SI)
    torch.testing.assert_close(y_SO, expected_SO)
    inputs = [x_SI, *exact.values()]
    grad_SO = torch.randn_like(y_SO)
    torch.testing.assert_close(
        torch.autograd.grad(y_SO, inputs, grad_SO),
        torch.autograd.grad(expected_SO, inputs, grad_SO, materialize_grads=True),
    )


def test_tiles_give_the_same_results_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    layer, _ = frozen_layer(bits=8)
    exact = {number: torch.randn(SHAPE, requires_grad=True) for number in (1, 4)}
    stack = Stack(NUM_EXPERTS, SHAPE, exact, lambda device: layer.stack("up", device))
    expert_S = torch.tensor([0] * 3 + [1] * 50 + [4] * 7 + [5] * 20)
    x_SI = torch.randn(len(expert_S), SHAPE[1], requires_grad=True)
    monkeypatch.setattr(grouped, "CPU_CHUNK_VALUES", 3 * SHAPE[0] * SHAPE[1])

    def results(grouping: type[Grouping]) -> tuple[Tensor, ...]:
        y_SO = grouped_linear(grouping, x_SI, expert_S, stack)
        return y_SO, *torch.autograd.grad(y_SO.sin().sum(), [x_SI, *exact.values()])

    torch.testing.assert_close(results(Tiles), results(Loop), atol=1e-3, rtol=1e-4)


def test_a_frozen_product_saves_nothing_for_the_backward_pass() -> None:
    layer, _ = frozen_layer(bits=4)
    stack = Stack(NUM_EXPERTS, SHAPE, {}, lambda device: layer.stack("up", device))
    x_SI = torch.randn(3, SHAPE[1], requires_grad=True)
    saved: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: saved[0]):
        grouped_linear(Tiles, x_SI, torch.tensor([0, 0, 2]), stack).sum().backward()
    assert sum(tensor.numel() for tensor in saved) == 0


@pytest.mark.slow
def test_a_layer_makes_few_operations_and_never_waits_for_the_device() -> None:
    many, few = (count_layer(num_experts, META) for num_experts in (128, 16))
    assert many["ops"] <= min(700, 1.5 * few["ops"])
    assert many["waits"] == 0
    assert many["uploaded_bytes"] == 0


@pytest.mark.slow
def test_an_offloaded_layer_is_copied_at_most_twice_in_a_micro_batch() -> None:
    model = narrow_mixture(5, 8, META, is_offloaded=True)
    layer_bytes = expert_layers(model)["model.layers.0.mlp.experts"].frozen.packed_N.nbytes
    # At each of its two turns, the device already has two layers.
    assert count_step(model)["uploaded_bytes"] // layer_bytes == 2 * 5 - 4


def test_the_device_has_the_current_layer_and_the_next_one_and_none_that_is_outdated() -> None:
    on_host = [torch.tensor([number]) for number in range(4)]
    copied = []
    prefetcher = Prefetcher()
    for number, values in enumerate(on_host):
        prefetcher.add_layer(lambda number=number, values=values: copied.append(number) or values)

    for number in (0, 0, 1, 2, 3, 3, 2, 2, 1, 0):
        assert prefetcher.fetch(number, CPU) == number
    assert copied == [0, 1, 2, 3, 1, 0]

    for number in (0, 1):
        prefetcher.forget(number)
        on_host[number] += 10
        assert prefetcher.fetch(number, CPU) == number + 10


@pytest.mark.slow
def test_qwen3_30b_on_a_gaming_card_is_offloaded_in_4_bits() -> None:
    four_micro_batches = {"per_device_train_batch_size": 16}
    manifest = adapter_run("Qwen3-30B-A3B").model_copy(update={"sft": four_micro_batches})
    plan = plan_device(GAMING_PC, manifest, PlanRequest(bits=4))
    assert (plan.workload.bits, plan.workload.place) == (4, "host")
    assert any("each step fetches up to 130.5 GB" in reason for reason in plan.reasons)


@pytest.mark.parametrize("fastest", [Tiles, Loop])
def test_the_fastest_grouping_is_kept(
    fastest: type[Grouping], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fastest one has a slow first pass, a pause, and the longer batches."""
    monkeypatch.setattr(torch.accelerator, "synchronize", lambda _device: None)
    model = narrow_mixture(2, 8, META)
    layers = list(expert_layers(model).values())
    now_s = 0.0
    delays_s = [1e6, 1e6]
    tuner = GroupingTuner(model, META, torch.bfloat16, clock=lambda: now_s)
    for turn in cycle((Tiles, Loop)):
        if tuner.is_done:
            break
        with tuner.measure(num_tokens=300 if turn is fastest else 100):
            assert {layer.grouping_type for layer in layers} == {turn}
            now_s += 150 if turn is not fastest else delays_s.pop() if delays_s else 300
    with tuner.measure(num_tokens=100):
        assert {layer.grouping_type for layer in layers} == {fastest}


def test_nothing_is_timed_on_a_cpu() -> None:
    assert GroupingTuner(narrow_mixture(1, 8, CPU), CPU, torch.float32).is_done


@pytest.mark.slow_variants
@pytest.mark.parametrize(("num_own", "is_skewed"), [(1, True), (16, False)])
def test_tiles_at_most_double_the_arithmetic(num_own: int, is_skewed: bool) -> None:
    assert 1 <= count_arithmetic(num_own=num_own, is_skewed=is_skewed) <= 2
