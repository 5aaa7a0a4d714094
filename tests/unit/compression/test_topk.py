"""The sparse codec's parts: which values are kept, and what naming them costs."""

from __future__ import annotations

from math import comb, log2

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.compression.codec.support import (
    CHUNK_ELEMENTS,
    decode_support,
    encode_support,
    max_support_bytes,
)
from decentra.compression.codec.topk import TopK, top_rows
from decentra.errors import RejectedPayload
from decentra.fragments.raw import Ints

from .helpers import vector

counts = st.lists(st.integers(1, 300) | st.sampled_from([1, 2, 64, 4096]), min_size=1, max_size=6)


def support(kept: list[int], seed: int) -> Ints:
    rng = np.random.default_rng(seed)
    return np.concatenate([np.sort(rng.choice(CHUNK_ELEMENTS, k, replace=False)) for k in kept])


@settings(deadline=None, max_examples=60)
@given(counts, st.integers(0, 1 << 30))
def test_a_support_comes_back(kept: list[int], seed: int) -> None:
    kept_M, positions_K = np.array(kept), support(kept, seed)
    data = encode_support(positions_K, kept_M)
    assert np.array_equal(decode_support(data, kept_M), positions_K)
    assert len(data) <= max_support_bytes(kept_M)


@pytest.mark.parametrize("kept", [1, 2, 63, 64, 4095, 4096])
@pytest.mark.parametrize("where", ["first", "last", "even"])
def test_no_support_costs_more_than_the_bound(kept: int, where: str) -> None:
    positions_K = {
        "first": np.arange(kept),
        "last": np.arange(CHUNK_ELEMENTS - kept, CHUNK_ELEMENTS),
        "even": np.arange(kept) * (CHUNK_ELEMENTS // kept),
    }[where]
    kept_M = np.array([kept])
    data = encode_support(positions_K, kept_M)
    assert np.array_equal(decode_support(data, kept_M), positions_K)
    assert len(data) <= max_support_bytes(kept_M)


@settings(deadline=None, max_examples=60)
@given(st.binary(max_size=600), counts)
def test_any_bytes_name_a_support_or_are_refused(data: bytes, kept: list[int]) -> None:
    kept_M = np.array(kept)
    try:
        positions_K = decode_support(data[: len(data) // 4 * 4 + 2], kept_M)
    except RejectedPayload:
        return
    assert len(positions_K) == sum(kept)
    for chunk in np.split(positions_K, np.cumsum(kept)[:-1]):
        assert bool((np.diff(chunk) > 0).all())
        assert 0 <= chunk[0] <= chunk[-1] < CHUNK_ELEMENTS


def bound_bits(kept: int) -> float:
    return log2(comb(CHUNK_ELEMENTS, kept))


def test_the_code_is_close_to_the_bound_on_a_large_matrix() -> None:
    assert len(
        encode_support(support([64] * 500, 1), np.full(500, 64))
    ) * 8 <= 1.02 * 500 * bound_bits(64)


def test_clustered_supports_cost_less_than_the_bound() -> None:
    """Rows of 256 columns of which some move eight times as often."""
    rng = np.random.default_rng(1)
    weight = np.repeat(rng.choice([1.0, 8.0], (500, 16), p=[0.8, 0.2]), 256, axis=1)
    positions_K = np.concatenate(
        [np.sort(rng.choice(CHUNK_ELEMENTS, 64, replace=False, p=w / w.sum())) for w in weight]
    )
    kept_M = np.full(500, 64)
    data = encode_support(positions_K, kept_M)
    assert np.array_equal(decode_support(data, kept_M), positions_K)
    assert len(data) * 8 < 500 * bound_bits(64)


@settings(deadline=None, max_examples=60)
@given(st.integers(1, 40), st.integers(0, 1 << 30), st.sampled_from([2, 5, 1000, 1 << 20]))
def test_the_largest_are_kept(k: int, seed: int, num_values: int) -> None:
    x_MC = torch.randint(
        -num_values, num_values, (300, 40), generator=torch.Generator().manual_seed(seed)
    ).float()
    columns_Mk = torch.from_numpy(top_rows(x_MC.numpy(), k)).view(300, k)
    assert bool((columns_Mk.diff(dim=1) > 0).all())
    assert torch.equal(
        x_MC.abs().gather(1, columns_Mk).sort(dim=1).values,
        x_MC.abs().sort(dim=1).values[:, 40 - k :],
    )


def test_no_chunk_crosses_a_tensor() -> None:
    codec, spans = TopK(64, 18), ((0, 4096), (4096, 5000), (9500, 8192), (17692, 70))
    x_N = vector(17762, 1)

    def decoded(*spans: tuple[int, int]) -> np.ndarray:
        values_N = np.zeros(len(x_N), np.float32)
        positions_K, values_K = codec.decode(codec.encode(x_N, spans), spans)
        values_N[positions_K] = values_K
        return values_N

    assert np.array_equal(decoded(*spans), sum(map(decoded, spans)))
