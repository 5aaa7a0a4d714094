"""Samples training windows in an order that depends only on the seed, the peer and the index.

A window has T + 1 tokens, because the targets are the inputs shifted by one.

Shapes: B batch, T tokens that the model reads.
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
from decentra.data.domains import embedded_domain_names, read_embedded_domain
from decentra.data.rows import read_text
from decentra.data.tokens import (
    BYTE_TOKENIZER,
    Tokenizer,
    Tokens,
    check_vocabulary,
    tokens_to_array,
)
from decentra.errors import ConfigError, DataError
from decentra.ids import PeerId

_DRAW_BYTES = 8
_NUM_DRAWS = 1 << (8 * _DRAW_BYTES)  # a draw is an integer below this


class _WindowPool:
    """All windows of some texts. Texts that are shorter than a window have none."""

    def __init__(self, texts: Sequence[Tokens], window_size: int) -> None:
        self._texts = [tokens_to_array(text) for text in texts if len(text) >= window_size]
        self._window_size = window_size
        counts = [len(text) - window_size + 1 for text in self._texts]
        self._first_windows = [0, *accumulate(counts)]  # the number of each text's first window
        self.num_windows = sum(counts)

    def select(self, draw: int) -> np.ndarray:
        """Returns one window. With a uniform draw, every window is equally likely."""
        window_number = draw * self.num_windows // _NUM_DRAWS
        text_number = bisect_right(self._first_windows, window_number) - 1
        start = window_number - self._first_windows[text_number]
        return self._texts[text_number][start : start + self._window_size]


class WindowSampler:
    """An endless sequence of random windows. It is not thread-safe.

    The generator is counter-based: a keyed BLAKE2b of a window's index decides where the window
    lies. So the sequence does not depend on the batch sizes.

    Args:
        texts: The peer's own texts.
        seq_len: The tokens that the model reads at a time, T.
        seed: The run's seed.
        peer_key: Gives each peer a sequence of its own.
        shared_texts: The texts that all peers have.
        shared_fraction: The fraction of the windows that come from `shared_texts`.

    Raises:
        DataError: The texts are shorter than one window.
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
        window_size = seq_len + 1
        self._own_pool = _WindowPool(texts, window_size)
        self._shared_pool = _WindowPool(shared_texts, window_size)
        if not self._own_pool.num_windows:
            longest = max(map(len, texts), default=0)
            raise DataError(
                f"one window needs {window_size} tokens of text, the longest text has {longest}; "
                "add text"
            )
        if shared_fraction > 0 and not self._shared_pool.num_windows:
            raise DataError(
                f"shared_fraction is {shared_fraction}, "
                f"but no common text with {window_size} tokens was given"
            )
        self.seq_len = seq_len
        self._key = hashlib.sha256(f"{seed}:{peer_key}".encode()).digest()
        # An integer, so that the fractions 0 and 1 are exact.
        self._shared_threshold = round(shared_fraction * _NUM_DRAWS)
        self._next_index = 0

    def next_batch(self, batch_size: int) -> Tensor:
        """Returns the next `batch_size` windows, int64 [B, T + 1]."""
        indices = range(self._next_index, self._next_index + batch_size)
        windows = [self._window_at(index) for index in indices]
        self._next_index += batch_size
        return torch.from_numpy(np.stack(windows).astype(np.int64))

    def _window_at(self, index: int) -> np.ndarray:
        counter = index.to_bytes(16, "little")
        digest = hashlib.blake2b(counter, key=self._key, digest_size=2 * _DRAW_BYTES).digest()
        pool_draw = int.from_bytes(digest[:_DRAW_BYTES], "little")
        window_draw = int.from_bytes(digest[_DRAW_BYTES:], "little")
        pool = self._shared_pool if pool_draw < self._shared_threshold else self._own_pool
        return pool.select(window_draw)


def make_window_sampler(
    manifest: Manifest,
    config: PeerConfig,
    peer_id: PeerId,
    tokenizer: Tokenizer = BYTE_TOKENIZER,
) -> WindowSampler:
    """Returns the training windows of one peer.

    The peer's own text is its files, one embedded domain, or by default all of them. It is mixed
    with the shared text, which is all domains of the run. A run has no shared text if one of its
    domains is not embedded.

    Args:
        manifest: Gives the run's domains, seed and window size.
        config: Gives the peer's files or domain, and may override the run's `shared_fraction`.
        peer_id: Gives the peer a sequence of its own.
        tokenizer: The run's tokenizer.

    Raises:
        ConfigError: The settings contradict each other, or the tokenizer does not fit the model.
        DataError: The text is missing, unreadable or too short.
    """
    spec = manifest.data
    shared_texts = _read_shared_texts(manifest)
    if not shared_texts and config.shared_fraction:
        raise DataError(
            f"run '{manifest.name}' has no embedded domains, so there is no common text; "
            "leave out shared_fraction"
        )
    _check_choice_of_text(manifest, config, has_shared_texts=bool(shared_texts))
    own_text = read_text(config.data) if config.data else None
    check_vocabulary(tokenizer, manifest.model.size.vocab_size, f"run '{manifest.name}'")

    shared_tokens = {name: tokenizer.encode(text) for name, text in shared_texts.items()}
    if own_text is not None:
        own_tokens = [tokenizer.encode(own_text)]
        if len(own_tokens[0]) <= spec.seq_len:
            raise DataError(
                f"{', '.join(config.data)}: {len(own_tokens[0])} tokens of text, "
                f"at least {spec.seq_len + 1} (one window) are needed; add text"
            )
    elif config.domain is not None:
        own_tokens = [shared_tokens[config.domain]]
    else:
        own_tokens = list(shared_tokens.values())

    fraction = spec.shared_fraction if config.shared_fraction is None else config.shared_fraction
    return WindowSampler(
        own_tokens,
        seq_len=spec.seq_len,
        seed=manifest.seed,
        peer_key=peer_id,
        shared_texts=list(shared_tokens.values()),
        shared_fraction=fraction if shared_texts else 0.0,
    )


def _read_shared_texts(manifest: Manifest) -> dict[str, bytes]:
    names = manifest.data.domains
    if any(name not in embedded_domain_names() for name in names):
        return {}
    return {name: read_embedded_domain(name, manifest.data).train for name in names}


def _check_choice_of_text(
    manifest: Manifest,
    config: PeerConfig,
    *,
    has_shared_texts: bool,
) -> None:
    if config.data and config.domain is not None:
        raise ConfigError(
            f"both data and domain '{config.domain}' are given; "
            "own files replace the embedded domain, leave one out"
        )
    if config.data:
        return
    domains = ", ".join(manifest.data.domains) or "none"
    if not has_shared_texts:
        raise DataError(
            f"run '{manifest.name}' has domains that are not embedded ({domains}); "
            "give your own text with --data"
        )
    if config.domain is not None and config.domain not in manifest.data.domains:
        raise ConfigError(
            f"domain '{config.domain}' is not in run '{manifest.name}'; it has: {domains}"
        )
