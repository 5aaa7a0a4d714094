"""A peer's account of what it trained."""

from __future__ import annotations

import pytest
import torch

from decentra.compression.packet import decode_packet
from decentra.config import Manifest, parse_config
from decentra.fragments.layout import build_layout
from decentra.ids import Digest, FragmentId
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.peer.delta_tracker import PART_MERGES, PART_SHARE, DeltaTracker
from decentra.protocol import log
from decentra.protocol.messages import Stamp

FRAGMENT = build_layout([("up.weight", (64, 128))])[FragmentId("dense/0")]
MOVED = log.FragmentState(FRAGMENT.id, Digest("w"))


def progress_with(codec: str) -> DeltaTracker:
    return DeltaTracker(
        FRAGMENT, parse_config(Manifest, {"name": "m", "codec": {"name": codec}}, "test")
    )


@pytest.mark.parametrize("codec", ["int2", "topk64"])
def test_a_peer_that_ends_sends_what_its_last_coarse_delta_left_out(codec: str) -> None:
    progress = progress_with(codec)
    live_N = torch.randn(FRAGMENT.num_elements, generator=torch.Generator().manual_seed(1))
    weights_N, taken = torch.zeros(FRAGMENT.num_elements), TrainerProgress(10, (1000,))
    for serial, is_last in ((1, False), (2, True)):
        delta = progress.encode(live_N, weights_N, taken, Stamp("p", serial), is_last=is_last)
        assert delta is not None
        weights_N += delta.decoded(FRAGMENT).dense()
        assert progress.settle(MOVED, log.MergedDelta(FRAGMENT.id, "p", serial)) is delta
        assert progress.is_whole == is_last
    assert (live_N - weights_N).norm() < 0.15 * live_N.norm()
    assert progress.counted == taken.tokens


@pytest.mark.parametrize(("rate", "expected"), [(1.0, "own - update"), (2.0, "2 own - update")])
def test_a_peers_part_is_what_merges_take_away(rate: float, expected: str) -> None:
    """Of two peers that always train the same, each towards its own side."""
    rules = {"name": "m", "codec": {"name": "fp32"}, "outer": {"rule": "average", "lr": rate}}
    progress, part_N = (
        DeltaTracker(FRAGMENT, parse_config(Manifest, rules, "test")),
        torch.zeros(FRAGMENT.num_elements),
    )
    own_N, other_N = (
        torch.randn(FRAGMENT.num_elements, generator=torch.Generator().manual_seed(seed))
        for seed in (1, 2)
    )
    update_N = rate * (own_N + other_N) / 2
    assert progress.part() == b"", "no merge has any of it"
    for serial in range(1, 30):
        progress.delta = None
        delta = progress.encode(
            own_N,
            torch.zeros_like(own_N),
            TrainerProgress(10 * serial, (1000 * serial,)),
            Stamp("p", serial),
            is_last=False,
        )
        assert delta is not None, expected
        progress.keep_part(update_N - own_N, delta, 0.5)
        part_N = (1 - 1 / PART_MERGES) * part_N + PART_SHARE * (rate * own_N - update_N)
        progress.counted = (
            delta.tokens if not progress.counted else (progress.counted[0] + delta.tokens[0],)
        )
    found_N = decode_packet(progress.part(), FRAGMENT).dense()
    assert (found_N - part_N).norm() < 0.15 * part_N.norm()
    assert torch.cosine_similarity(found_N, own_N - other_N, 0) > 0.98


@pytest.mark.parametrize(
    ("newest", "num_rollbacks", "is_open", "counted"),
    [
        (log.MergedDelta(FRAGMENT.id, "p", 3), 0, False, (1000,)),
        (log.MergedDelta(FRAGMENT.id, "p", 2), 0, True, ()),
        (log.MergedDelta(FRAGMENT.id, "before", 3), 0, False, ()),
        (None, 1, False, ()),
    ],
    ids=[
        "it is in the log",
        "the update is without it",
        "the log has one of an earlier process",
        "the weights went back",
    ],
)
def test_the_tokens_of_a_delta_count_once_the_log_has_it(
    newest: log.MergedDelta | None, num_rollbacks: int, is_open: bool, counted: tuple[int, ...]
) -> None:
    progress, live_N = progress_with("fp32"), torch.ones(FRAGMENT.num_elements)
    delta = progress.encode(
        live_N, torch.zeros_like(live_N), TrainerProgress(10, (1000,)), Stamp("p", 3), is_last=False
    )
    progress.settle(
        log.FragmentState(FRAGMENT.id, Digest("w"), num_rollbacks=num_rollbacks), newest
    )
    assert progress.delta is (delta if is_open else None)
    assert progress.counted == counted
