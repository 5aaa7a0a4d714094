"""The sparse codec: which values it keeps, and what their positions cost."""

import zlib
from math import comb, log2

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from decentra.deltas.compression.codec import CODECS
from decentra.deltas.compression.codec.support import (
    CHUNK_ELEMENTS,
    decode_steps,
    encode_support,
    max_support_bytes,
)
from decentra.deltas.compression.codec.topk import top_k_indices
from decentra.deltas.fragments.vectors import Floats, Ints, Spans
from decentra.errors import RejectedPayload
from tests.unit.deltas.compression.helpers import vector

NUM_CHUNKS = 500
NUM_KEPT = 64
# The entropy of a uniformly random support of this size.
UNIFORM_BITS = NUM_CHUNKS * log2(comb(CHUNK_ELEMENTS, NUM_KEPT))

GAP_SPANS = ((0, 1024), (1024, 4096))

seeds = st.integers(0, 1 << 30)
kept_counts = st.lists(
    st.integers(1, 300) | st.sampled_from([1, 2, 64, 4096]), min_size=1, max_size=6
)


def random_support(kept: list[int], seed: int) -> Ints:
    rng = np.random.default_rng(seed)
    chunks = [np.sort(rng.choice(CHUNK_ELEMENTS, k, replace=False)) for k in kept]
    return np.concatenate(chunks)


def checked_size(positions_K: Ints, kept: list[int]) -> int:
    """Returns the bytes of an encoded support, after checking the round trip and the bound."""
    kept_M = np.array(kept)
    data = encode_support(positions_K, kept_M)
    chunks = np.split(decode_steps(data, kept_M, np.int32), kept_M.cumsum()[:-1])
    assert np.array_equal(np.concatenate([steps.cumsum() - 1 for steps in chunks]), positions_K)
    assert len(data) <= max_support_bytes(kept_M)
    return len(data)


@settings(deadline=None, max_examples=60)
@given(kept_counts, seeds)
def test_a_random_support_survives_the_round_trip(kept: list[int], seed: int) -> None:
    checked_size(random_support(kept, seed), kept)


@pytest.mark.parametrize("k", [1, 2, 63, 64, 4095, 4096])
def test_extreme_supports_stay_within_the_bound(k: int) -> None:
    at_start_K = np.arange(k)
    at_end_K = np.arange(CHUNK_ELEMENTS - k, CHUNK_ELEMENTS)
    evenly_spread_K = np.arange(k) * (CHUNK_ELEMENTS // k)
    for positions_K in (at_start_K, at_end_K, evenly_spread_K):
        checked_size(positions_K, [k])


def section_of_gaps(gap_bytes: bytes, **options: int) -> bytes:
    """Returns a topk16 section for `GAP_SPANS`: 16 values of a full chunk, and 4 of a short one."""
    return b"\x80\x3f" * 2 + bytes(3) + zlib.compress(gap_bytes, wbits=-15, **options)


@settings(deadline=None, max_examples=200)
@given(st.lists(st.integers(0, 1000) | st.integers(0, 255), min_size=20, max_size=20))
@example([0] * 15 + [4080] + [0, 0, 0, 1020])
@example([0] * 15 + [4081] + [0, 0, 0, 0])
@example([0] * 16 + [0, 0, 0, 1021])
def test_gaps_are_decoded_if_they_stay_within_their_chunks(gaps: list[int]) -> None:
    section = section_of_gaps(b"".join(b"\xff" * (gap // 255) + bytes([gap % 255]) for gap in gaps))
    full, short = (np.cumsum(np.add(chunk, 1)) - 1 for chunk in (gaps[:16], gaps[16:]))
    if full[-1] < 4096 and short[-1] < 1024:
        positions_K = CODECS["topk16"].decode(section, GAP_SPANS).positions_K
        assert positions_K.tolist() == [*short, *(1024 + full)]
    else:
        with pytest.raises(RejectedPayload):
            CODECS["topk16"].decode(section, GAP_SPANS)


@pytest.mark.parametrize(
    "section",
    [
        section_of_gaps(b""),
        section_of_gaps(bytes(19)),
        section_of_gaps(bytes(21)),
        section_of_gaps(bytes(20) + b"\xff"),
        section_of_gaps(bytes(1 << 20)),
        section_of_gaps(bytes(20), level=0)[:-1],
        section_of_gaps(b"")[:7] + b"\xff" * 20,
    ],
    ids=["empty", "too few", "too many", "dangling escape", "bomb", "truncated", "no deflate"],
)
def test_a_malformed_support_is_refused(section: bytes) -> None:
    with pytest.raises(RejectedPayload, match="malformed"):
        CODECS["topk16"].decode(section, GAP_SPANS)


@pytest.mark.parametrize("k", [16, 512, 4096])
def test_earlier_releases_can_inflate_the_support_with_zlib(k: int) -> None:
    kept_M = np.full(300, k)
    data = encode_support(random_support(kept_M.tolist(), seed=k), kept_M)
    gap_bytes = np.frombuffer(zlib.decompress(data, wbits=-15), np.uint8)
    assert (gap_bytes != 255).sum() == kept_M.sum()
    assert len(data) <= max_support_bytes(kept_M)


def test_a_uniform_support_costs_little_more_than_its_entropy() -> None:
    kept = [NUM_KEPT] * NUM_CHUNKS
    assert 8 * checked_size(random_support(kept, seed=1), kept) <= 1.02 * UNIFORM_BITS


def test_a_clustered_support_costs_less_than_a_uniform_one() -> None:
    """Each chunk has 16 rows of 256 columns, and some rows are kept eight times as often."""
    rng = np.random.default_rng(1)
    chunks = []
    for row_weights in rng.choice([1.0, 8.0], (NUM_CHUNKS, 16), p=[0.8, 0.2]):
        weights_C = np.repeat(row_weights, 256)
        chosen = rng.choice(CHUNK_ELEMENTS, NUM_KEPT, replace=False, p=weights_C / weights_C.sum())
        chunks.append(np.sort(chosen))
    assert 8 * checked_size(np.concatenate(chunks), [NUM_KEPT] * NUM_CHUNKS) < UNIFORM_BITS


@settings(deadline=None, max_examples=60)
@given(st.integers(1, 40), seeds, st.sampled_from([2, 5, 1000, 1 << 20]))
def test_the_largest_magnitudes_are_kept_even_among_ties(k: int, seed: int, bound: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    values_MC = torch.randint(-bound, bound, (300, 40), generator=generator).float()
    columns_Mk = (
        torch.from_numpy(top_k_indices(values_MC.numpy(), k)) - 40 * torch.arange(300)[:, None]
    )
    assert (columns_Mk.diff(dim=1) > 0).all()
    kept_Mk = values_MC.abs().gather(1, columns_Mk).sort(dim=1).values
    largest_Mk = values_MC.abs().sort(dim=1).values[:, -k:]
    assert torch.equal(kept_Mk, largest_Mk)


def test_tensors_are_encoded_independently_of_their_neighbours() -> None:
    codec = CODECS["topk64"]
    values_N = vector(17762, seed=1)

    def round_trip(spans: Spans) -> Floats:
        sparse = codec.decode(codec.encode(values_N, spans), spans)
        decoded_N = np.zeros(len(values_N), np.float32)
        decoded_N[sparse.positions_K] = sparse.values_K
        return decoded_N

    spans = ((0, 4096), (4096, 5000), (9500, 8192), (17692, 70))
    separately_N = sum(round_trip((span,)) for span in spans)
    assert np.array_equal(round_trip(spans), separately_N)
