"""A decoded packet is measured, split and summed like its dense vector."""

import pytest
import torch
from torch import Tensor

from decentra.deltas.compression.batch import inner_products, weighted_sum
from decentra.deltas.compression.decoded import DecodedPacket
from decentra.deltas.fragments.layout import Fragment, Slot
from decentra.errors import TrainingError
from tests.unit.deltas.compression.helpers import CODEC_NAMES, same_bits, through_packet, vector

# Short chunks lie between full ones, and one tensor is longer than a tile.
LARGE = ((50, 100), (7,), (0, 3), (3, 5), (730, 730), (0,), (40, 40))
SMALL = ((50, 100), (7,), (0, 3), (40, 40))  # is dequantized at once


def make_fragment(shapes: tuple[tuple[int, ...], ...]) -> Fragment:
    slots = []
    num_elements = 0
    for index, shape in enumerate(shapes):
        slots.append(Slot(f"tensor{index}", shape, offset=num_elements))
        num_elements += slots[-1].size
    return Fragment("dense/0", "dense", tuple(slots), num_elements)


def assert_is_measured_like(decoded: DecodedPacket, dense_N: Tensor, sizes: list[int]) -> None:
    assert same_bits(decoded.dense(), dense_N)
    norms_T = torch.stack([tensor.double().norm() for tensor in dense_N.split(sizes)])
    assert torch.allclose(decoded.norms(sizes), norms_T, rtol=1e-4)
    assert decoded.max_abs() >= max(dense_N.abs().numpy(), default=0)
    total_N = torch.ones(len(dense_N))
    decoded.add_to(total_N, 0.5)
    assert torch.allclose(total_N, 1 + 0.5 * dense_N, atol=1e-6)


@pytest.mark.parametrize("codec", ["fp32", "int8", "int4", "int2", "topk16", "topk512"])
def test_a_packet_and_its_parts_are_measured_like_the_dense_vector(codec: str) -> None:
    fragment = make_fragment(LARGE)
    decoded = through_packet(fragment, vector(fragment.num_elements, seed=1), codec)
    dense_N = decoded.dense()
    assert_is_measured_like(decoded, dense_N, [slot.size for slot in fragment.slots])

    spans = [(slot.offset, slot.size) for slot in fragment.slots]
    spans += [(1, 1), (4000, 1020), (4097, 30_001)]  # these cut through chunks and blocks
    for part, (start, length) in zip(decoded.split(spans), spans, strict=True):
        dense_n = dense_N[start : start + length]
        third = length // 3
        assert_is_measured_like(part, dense_n, [third, 0, length - third])
        assert_is_measured_like(part.split([(third, third)])[0], dense_n[third:][:third], [third])


@pytest.mark.parametrize(("shapes", "first"), [(LARGE, 0), (LARGE, 1), (SMALL, 0)])
def test_sums_and_products_of_mixed_packets_are_those_of_their_dense_vectors(
    shapes: tuple[tuple[int, ...], ...], first: int
) -> None:
    fragment = make_fragment(shapes)
    sizes = [slot.size for slot in fragment.slots[first:]]
    span = (fragment.slots[first].offset, sum(sizes))
    packets = [
        through_packet(fragment, vector(fragment.num_elements, seed), codec).split([span])[0]
        for seed, codec in enumerate(CODEC_NAMES)
    ]
    dense_PN = torch.stack([packet.dense() for packet in packets]).double()

    random_PT = vector(len(packets) * len(sizes), seed=20).view(len(packets), -1).double()
    for weights_PT in (random_PT.relu(), random_PT[:, :1].expand_as(random_PT), 0 * random_PT):
        expected_N = (dense_PN * weights_PT.repeat_interleave(torch.tensor(sizes), dim=1)).sum(0)
        assert torch.allclose(
            weighted_sum(packets, weights_PT, sizes), expected_N.float(), atol=1e-5
        )

    other_N = vector(sum(sizes), seed=21)
    tensors = (dense_PN * other_N).split(sizes, dim=1)
    expected_PT = torch.stack([tensor.sum(dim=1) for tensor in tensors], dim=1)
    assert torch.allclose(inner_products(packets, other_N, sizes), expected_PT, atol=0.05)


def test_no_packets_sum_to_zero() -> None:
    assert weighted_sum([], torch.zeros(0, 2).double(), [2, 1]).tolist() == [0, 0, 0]
    assert inner_products([], torch.ones(3), [2, 1]).shape == (0, 2)


@pytest.mark.parametrize("codec", ["int8", "topk512"])
def test_changing_the_dense_vector_leaves_a_compressed_packet_alone(codec: str) -> None:
    fragment = make_fragment(SMALL)
    decoded = through_packet(fragment, vector(fragment.num_elements, seed=1), codec)
    decoded.dense().zero_()
    assert decoded.dense().any()


@pytest.mark.parametrize("codec", ["fp32", "int8", "int2", "topk16"])
@pytest.mark.parametrize("value", [torch.nan, -torch.nan, -torch.inf])
@pytest.mark.parametrize(("position", "name"), [(9, "tensor0"), (5003, "tensor1"), (-1, "tensor3")])
def test_one_non_finite_value_is_reported(
    codec: str, value: float, position: int, name: str
) -> None:
    fragment = make_fragment(SMALL)
    values_N = vector(fragment.num_elements, seed=1)
    values_N[position] = value
    with pytest.raises(TrainingError, match=name):
        through_packet(fragment, values_N, codec)
