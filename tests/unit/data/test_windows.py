"""Windows are sampled uniformly and reproducibly, from the texts that a peer has chosen."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from decentra.config import DataSpec, Manifest, ModelSize, ModelSpec, PeerConfig
from decentra.data.domains import read_embedded_domain
from decentra.data.windows import WindowSampler, make_window_sampler
from decentra.errors import ConfigError, DataError
from decentra.ids import PeerId

OWN_TEXT = bytes(range(100))
SHARED_TEXT = bytes(range(100, 200))
PEER_ID = PeerId("12D3KooWtest")


def own_source(seed: int = 0, peer: str = "p") -> WindowSampler:
    return WindowSampler([OWN_TEXT], 8, seed, peer)


@settings(max_examples=50)
@given(
    texts=st.lists(st.binary(max_size=40), min_size=1, max_size=5),
    common=st.binary(min_size=5, max_size=40),
    fraction=st.floats(0, 1),
    sizes=st.lists(st.integers(1, 7), min_size=1, max_size=4),
    seed=st.integers(0, 2**63 - 1),
)
def test_windows_are_pieces_of_the_texts_and_independent_of_batching(
    texts: list[bytes],
    common: bytes,
    fraction: float,
    sizes: list[int],
    seed: int,
) -> None:
    texts.append(b"long enough")

    def source() -> WindowSampler:
        return WindowSampler(texts, 4, seed, "peer", [common], fraction)

    batched = source()
    windows = torch.cat([batched.next_batch(size) for size in sizes])
    assert windows.dtype == torch.int64
    assert windows.shape == (sum(sizes), 5)
    assert torch.equal(windows, source().next_batch(sum(sizes)))
    for window in windows.tolist():
        assert any(bytes(window) in text for text in (*texts, common))


def test_seed_and_peer_decide_the_order() -> None:
    first = own_source().next_batch(8)
    assert torch.equal(first, own_source().next_batch(8))
    assert not torch.equal(first, own_source(seed=1).next_batch(8))
    assert not torch.equal(first, own_source(peer="q").next_batch(8))


def test_the_order_is_the_same_in_every_version() -> None:
    assert own_source().next_batch(8)[:, 0].tolist() == [27, 1, 58, 24, 91, 48, 70, 46]


def test_every_start_is_drawn_evenly_over_texts_of_different_length() -> None:
    source = WindowSampler([bytes(range(10)), bytes(range(50, 80))], 4, 0, "p")
    starts = source.next_batch(6400)[:, 0]
    counts = torch.bincount(starts, minlength=80)
    possible = [*range(6), *range(50, 76)]  # 32 starts, 200 draws each
    assert counts.sum() == counts[possible].sum()
    assert 140 < counts[possible].min() < counts[possible].max() < 260


@pytest.mark.parametrize(("fraction", "tolerance"), [(0.0, 0.0), (0.3, 0.03), (1.0, 0.0)])
def test_the_shared_fraction_is_kept(fraction: float, tolerance: float) -> None:
    windows = WindowSampler([OWN_TEXT], 8, 0, "p", [SHARED_TEXT], fraction).next_batch(4000)
    measured = (windows[:, 0] >= SHARED_TEXT[0]).double().mean().item()
    assert measured == pytest.approx(fraction, abs=tolerance)


def test_texts_without_room_for_a_window_are_refused() -> None:
    with pytest.raises(DataError, match=r"9 tokens.*longest text has 8"):
        WindowSampler([b"12345678", b"abc"], 8, 0, "p")
    with pytest.raises(DataError, match="common text"):
        WindowSampler([OWN_TEXT], 8, 0, "p", [b"short"], 0.5)


# ---------------------------------------------------------------- source_for


def fraction_from(source: WindowSampler, text: bytes) -> float:
    """Returns the fraction of the next windows that occur in a text."""
    windows = source.next_batch(60).tolist()
    return sum(bytes(window) in text for window in windows) / len(windows)


def test_by_default_a_peer_trains_on_all_domains_and_never_on_held_out_text() -> None:
    manifest = Manifest(name="run")
    domains = [read_embedded_domain(name, manifest.data) for name in manifest.data.domains]
    source = make_window_sampler(manifest, PeerConfig(), PEER_ID)
    windows = [bytes(window) for window in source.next_batch(60).tolist()]
    assert len(windows[0]) == 129
    for window in windows:
        assert any(window in domain.train for domain in domains)
    for domain in domains:
        assert sum(window in domain.train for window in windows) >= 3


def test_one_domain_is_mixed_with_the_shared_fraction() -> None:
    manifest = Manifest(name="run")
    code = read_embedded_domain("code", manifest.data).train
    unmixed = make_window_sampler(manifest, PeerConfig(domain="code", shared_fraction=0.0), PEER_ID)
    assert fraction_from(unmixed, code) == 1.0
    mixed = make_window_sampler(manifest, PeerConfig(domain="code"), PEER_ID)
    assert 0.6 < fraction_from(mixed, code) < 0.95  # expected: 0.7 + 0.3 / 4


def test_own_files_are_mixed_with_shared_text_if_the_run_has_any(tmp_path: Path) -> None:
    text = b"to be or not to be, " * 50
    (tmp_path / "mine.txt").write_bytes(text)
    config = PeerConfig(data=(str(tmp_path),))
    assert (
        0.5 < fraction_from(make_window_sampler(Manifest(name="run"), config, PEER_ID), text) < 0.9
    )
    custom_run = Manifest(name="run", data=DataSpec(domains=("hamlet",)))
    assert fraction_from(make_window_sampler(custom_run, config, PEER_ID), text) == 1.0


def test_contradicting_settings_are_refused(tmp_path: Path) -> None:
    (tmp_path / "mine.txt").write_bytes(b"x" * 500)
    own_data = (str(tmp_path),)
    default_run = Manifest(name="run")
    custom_run = Manifest(name="run", data=DataSpec(domains=("hamlet", "code")))
    small_vocabulary = Manifest(name="run", model=ModelSpec(size=ModelSize(vocab_size=128)))
    cases = [
        (default_run, PeerConfig(data=own_data, domain="code"), "leave one out"),
        (default_run, PeerConfig(domain="poetry"), "it has: code, prose, headers, math"),
        (default_run, PeerConfig(data=(str(tmp_path / "absent"),)), "no such file"),
        (custom_run, PeerConfig(), "give your own text"),
        (custom_run, PeerConfig(data=own_data, shared_fraction=0.5), "no common text"),
        (small_vocabulary, PeerConfig(), "the tokenizer has 256 tokens"),
    ]
    for manifest, config, message in cases:
        with pytest.raises((ConfigError, DataError), match=message):
            make_window_sampler(manifest, config, PEER_ID)
