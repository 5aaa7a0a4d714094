from __future__ import annotations

import struct

import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st

from decentra.compression.codec import CODECS, Block, Blocks, Codec, codec_by_code
from decentra.compression.decoded import Decoded
from decentra.errors import RejectedPayload

from .helpers import CODEC_NAMES, DENSE_NAMES, finite_floats, same_bits, vector

FLT_MAX = 3.4028234663852886e38


def test_registry_knows_names_and_codes() -> None:
    assert tuple(CODECS) == CODEC_NAMES
    assert [codec_by_code(c.code) for c in CODECS.values()] == list(CODECS.values())
    with pytest.raises(RejectedPayload, match="codec"):
        codec_by_code(99)


@pytest.mark.parametrize("codec", [CODECS[n] for n in DENSE_NAMES], ids=lambda c: c.name)
@given(st.lists(finite_floats, max_size=300))
@example([FLT_MAX, -FLT_MAX])
@example([1e-45] * 130)
@example([0.0] * 128 + [1.0])
@example([])
def test_decoded_values_are_finite_near_and_of_the_promised_size(
    codec: Codec, values: list[float]
) -> None:
    x_N = torch.tensor(values, dtype=torch.float32)
    spans = ((0, len(values)),)
    data = codec.encode(x_N, spans)
    assert len(data) == codec.max_size(spans)
    y_N = dense(codec.decode(data, spans))
    assert y_N.dtype == torch.float32
    assert y_N.shape == x_N.shape
    assert bool(torch.isfinite(y_N).all())
    error_N = (x_N.double() - y_N.double()).abs()
    if codec.name == "fp32":
        assert same_bits(x_N, y_N)
    else:
        assert isinstance(codec, Block)
        levels, top = codec.levels, codec.levels * codec.max_scale
        error_N = (x_N.double().clamp(-top, top) - y_N.double()).abs()
        for start in range(0, len(values), 128):
            block = slice(start, start + 128)
            # half a scale, of int2's largest 1.5, and no scale is below 2**-125
            most = 0.501 if codec.bits > 2 else 1.501
            assert bool(
                (
                    error_N[block]
                    <= (x_N[block].double().abs().max() / levels * most).clamp_min(2.0**-125)
                ).all()
            )


def there_and_back(name: str, x_N: torch.Tensor) -> torch.Tensor:
    codec, spans = CODECS[name], ((0, x_N.numel()),)
    return dense(codec.decode(codec.encode(x_N, spans), spans))


def dense(values_N: torch.Tensor | Blocks | tuple[object, object]) -> torch.Tensor:
    assert not isinstance(values_N, tuple)
    return Decoded(values_N.numel(), runs=((0, values_N),)).dense()


@pytest.mark.parametrize("name", ["int8", "int4", "int2"])
def test_a_part_of_a_block_is_what_it_is_of_the_whole(name: str) -> None:
    codec, x_N = CODECS[name], vector(301, 2)
    whole = codec.decode(codec.encode(x_N, ((0, 301),)), ((0, 301),))
    assert isinstance(whole, Blocks)
    for start, stop in ((0, 301), (0, 1), (127, 129), (130, 300), (300, 301), (5, 5)):
        part, expected_n = whole.narrow(0, start, stop - start), dense(whole)[start:stop]
        assert same_bits(dense(part), expected_n)


def test_int8_blocks_do_not_touch_each_other() -> None:
    x_N = torch.cat([torch.full((128,), 1e6), torch.zeros(128), torch.full((5,), 1e-6)])
    assert torch.allclose(there_and_back("int8", x_N), x_N, rtol=1e-6, atol=0)


def test_int8_absmax_comes_back_exactly_enough() -> None:
    y_N = there_and_back("int8", torch.tensor([127.0, -63.0, 0.4, 0.6]))
    assert y_N.tolist() == [127.0, -63.0, 0.0, 1.0]


def test_int4_values_lie_in_halves_of_bytes() -> None:
    x_N = torch.tensor([7.0, -7.0, 3.4, 0.0, -1.0])
    data = CODECS["int4"].encode(x_N, ((0, 2), (2, 3)))
    assert data == struct.pack("<f", 1.0) + bytes([15 | 1 << 4, 11 | 8 << 4, 7])
    assert there_and_back("int4", x_N).tolist() == [7.0, -7.0, 3.0, 0.0, -1.0]


def test_int2_values_lie_in_quarters_of_bytes() -> None:
    x_N = torch.tensor([3.0, -3.0, 0.9, 0.0, -0.1])
    assert CODECS["int2"].encode(x_N, ((0, 5),)) == struct.pack("<f", 1.0) + bytes(
        [3 | 0 << 2 | 2 << 4 | 2 << 6, 1]
    )
    assert there_and_back("int2", x_N).tolist() == [1.5, -1.5, 0.5, 0.5, -0.5]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (struct.pack("<f", float("nan")) + b"\x01", "not-finite"),
        (struct.pack("<f", float("inf")) + b"\x01", "not-finite"),
        (struct.pack("<f", -1.0) + b"\x01", "malformed"),
    ],
)
def test_int8_refuses_what_it_would_never_write(data: bytes, reason: str) -> None:
    with pytest.raises(RejectedPayload) as caught:
        CODECS["int8"].decode(data, ((0, 1),))
    assert caught.value.reason == reason
