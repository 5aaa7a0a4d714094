"""Training windows in an order that is a pure function of (seed, peer, index). No model, no hidden
state.

Shapes: B batch, T window length in tokens; a window has T + 1 tokens because the targets are the
inputs shifted by one.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from decentra.config import Manifest, PeerConfig
from decentra.data.domains import embedded_domain, embedded_domains
from decentra.data.files import FileTexts
from decentra.data.rows import read_texts
from decentra.data.tokens import BYTES, Tokenizer, Tokens, check_vocabulary, numbers_of
from decentra.errors import ConfigError, DataError
from decentra.ids import PeerId


class _Pool:
    """Texts to cut windows from; every possible start is equally likely."""

    def __init__(self, texts: Sequence[Tokens], window_size: int) -> None:
        self._arrays = [numbers_of(text) for text in texts if len(text) >= window_size]
        self._ends = list(accumulate(len(array) - window_size + 1 for array in self._arrays))
        self._window_size = window_size
        self.num_starts = self._ends[-1] if self._ends else 0

    def at(self, place: bytes) -> np.ndarray:
        """The window at a share of the way through all possible starts: eight bytes, little-endian,
        over 2^64.
        """
        number = int.from_bytes(place, "little") * self.num_starts >> 64
        index = bisect_right(self._ends, number)
        start = number - (self._ends[index - 1] if index else 0)
        return self._arrays[index][start : start + self._window_size]


class WindowSource:
    """Windows of ``seq_len`` + 1 tokens at places drawn by a counter-based generator (BLAKE2b of
    the window's index, keyed).

    A share ``shared_fraction`` of the windows comes from ``shared_texts``, the rest from ``texts``.
    Not thread-safe: one owner. Raises DataError when the texts have no room for one window.
    """

    def __init__(
        self,
        texts: Sequence[Tokens],
        seq_len: int,
        seed: int,
        peer_key: str,
        shared_texts: Sequence[Tokens] = (),
        shared_fraction: float = 0.0,
    ) -> None:
        self._own, self._shared = _Pool(texts, seq_len + 1), _Pool(shared_texts, seq_len + 1)
        if not self._own.num_starts:
            longest = max(map(len, texts), default=0)
            raise DataError(
                f"one window needs {seq_len + 1} tokens of text, the longest text has {longest}; add text"
            )
        if shared_fraction > 0 and not self._shared.num_starts:
            raise DataError(
                f"shared_fraction is {shared_fraction}, but no common text with {seq_len + 1} tokens was given"
            )
        self.seq_len = seq_len
        self._key = hashlib.sha256(f"{seed}:{peer_key}".encode()).digest()
        # an integer threshold: float comparisons of a drawn number would be equal everywhere too,
        # but this is exact at 0 and 1
        self._shared_below = round(shared_fraction * (1 << 64))
        self._index = 0

    def next_batch(self, batch_size: int) -> Tensor:
        """The next ``batch_size`` windows, int64 [B, T + 1]."""
        windows = [self._window(self._index + i) for i in range(batch_size)]
        self._index += batch_size
        return torch.from_numpy(np.stack(windows).astype(np.int64))

    def _window(self, index: int) -> np.ndarray:
        drawn = hashlib.blake2b(
            index.to_bytes(16, "little"), key=self._key, digest_size=16
        ).digest()
        pool = (
            self._own if int.from_bytes(drawn[:8], "little") >= self._shared_below else self._shared
        )
        return pool.at(drawn[8:])


def source_for(
    manifest: Manifest, config: PeerConfig, peer_id: PeerId, tokenizer: Tokenizer = BYTES
) -> WindowSource:
    """The training windows of one peer: its own files, one embedded domain, or all of them, mixed
    with common text.

    Common text is all embedded domains of the run, as a share ``shared_fraction``; a run with free
    domain names has none. Raises ConfigError, DataError.
    """
    spec, common = manifest.data, _common_texts(manifest)
    if not common and config.shared_fraction:
        raise DataError(
            f"run '{manifest.name}' has no embedded domains, so there is no common text; leave out shared_fraction"
        )
    own = _own_texts(manifest, config, common)
    check_vocabulary(tokenizer, manifest.model.size.vocab_size, f"run '{manifest.name}'")
    fraction = spec.shared_fraction if config.shared_fraction is None else config.shared_fraction
    encoded = {text: tokenizer.encode(text) for text in common.values()}
    numbers = [
        encoded[text.data] if text.data in encoded else tokenizer.encode(text.data) for text in own
    ]
    if config.data and (longest := max(map(len, numbers))) <= spec.seq_len:
        raise DataError(
            f"{', '.join(config.data)}: {longest} tokens of text, at least {spec.seq_len + 1} (one window) are needed; add text"
        )
    return WindowSource(
        numbers,
        spec.seq_len,
        manifest.seed,
        peer_id,
        list(encoded.values()),
        fraction if common else 0.0,
    )


def _common_texts(manifest: Manifest) -> dict[str, bytes]:
    """Training text of all embedded domains of the run; empty when one of its domains is a free
    name.
    """
    names = manifest.data.domains
    if not names or any(name not in embedded_domains() for name in names):
        return {}
    return {name: embedded_domain(name, manifest.data).train for name in names}


def _own_texts(manifest: Manifest, config: PeerConfig, common: dict[str, bytes]) -> list[FileTexts]:
    if config.data:
        if config.domain is not None:
            raise ConfigError(
                f"both data and domain '{config.domain}' are given; own files replace the embedded domain, leave one out"
            )
        return [read_texts(config.data)]
    if not common:
        domains = ", ".join(manifest.data.domains) or "none"
        raise DataError(
            f"run '{manifest.name}' has domains that are not embedded ({domains}); give your own text with --data"
        )
    if config.domain is None:
        return [FileTexts(text) for text in common.values()]
    if config.domain not in common:
        raise ConfigError(
            f"domain '{config.domain}' is not in run '{manifest.name}'; it has: {', '.join(common)}"
        )
    return [FileTexts(common[config.domain])]
