"""A peer's account of what it trained. Shapes: N elements of the fragment."""

from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from decentra.config import Manifest, parse_config
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import build_layout
from decentra.ids import Digest, FragmentId
from decentra.ipc.trainer_proxy import TrainerProgress
from decentra.peer.sending.delta_tracker import DeltaTracker
from decentra.protocol import log
from decentra.protocol.messages import DeltaId

FRAGMENT = build_layout([("up.weight", (64, 128))])[FragmentId("dense/0")]
MOVED = log.FragmentState(FRAGMENT.id, Digest("w"))
PROGRESS = TrainerProgress(num_steps=10, tokens=(1000,))


def new_tracker(codec: str, **sections: Any) -> DeltaTracker:
    values = {"name": "m", "codec": {"name": codec}, **sections}
    return DeltaTracker(FRAGMENT, resolve(parse_config(Manifest, values, "test")).codecs)


def noise(seed: int) -> Tensor:
    return torch.randn(FRAGMENT.num_elements, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("codec", ["int2", "topk64"])
def test_a_finished_peer_sends_what_its_last_coarse_delta_left_out(codec: str) -> None:
    tracker = new_tracker(codec)
    live_N = noise(1)
    weights_N = torch.zeros_like(live_N)
    for sequence_number, is_last in ((1, False), (2, True)):
        delta = tracker.encode(
            live_N, weights_N, PROGRESS, DeltaId("p", sequence_number), is_last=is_last
        )
        assert delta is not None
        weights_N += delta.decoded(FRAGMENT).dense()
        assert tracker.settle(MOVED, log.MergedDelta("p", sequence_number)) is delta
        assert tracker.is_complete == is_last
    assert (live_N - weights_N).norm() < 0.15 * live_N.norm()
    assert tracker.counted_tokens == PROGRESS.tokens


def test_a_finished_peer_sends_the_rest_of_a_shortened_delta() -> None:
    tracker = new_tracker("fp32", outer={"optimizer": "mean"})
    live_N = noise(0)
    weights_N = torch.zeros_like(live_N)
    for sequence_number, step_fraction in enumerate((0.25, 0.5, 1.0), start=1):
        assert not tracker.is_complete
        delta = tracker.encode(
            live_N, weights_N, PROGRESS, DeltaId("p", sequence_number), is_last=True
        )
        assert delta is not None
        weights_N += step_fraction * delta.decoded(FRAGMENT).dense()
        tracker.settle(MOVED, log.MergedDelta("p", sequence_number, step_fraction))
    assert tracker.is_complete
    torch.testing.assert_close(weights_N, live_N)


@pytest.mark.parametrize(
    ("newest", "num_rollbacks", "is_in_flight", "counted"),
    [
        pytest.param(log.MergedDelta("p", 3), 0, False, (1000,), id="merged"),
        pytest.param(log.MergedDelta("p", 2), 0, True, (), id="not in the update"),
        pytest.param(log.MergedDelta("old", 3), 0, True, (), id="earlier process"),
        pytest.param(None, 1, True, (), id="rollback"),
    ],
)
def test_the_tokens_of_a_delta_count_once_the_log_has_it(
    newest: log.MergedDelta | None, num_rollbacks: int, is_in_flight: bool, counted: tuple[int, ...]
) -> None:
    tracker = new_tracker("fp32")
    live_N = torch.ones(FRAGMENT.num_elements)
    delta = tracker.encode(
        live_N, torch.zeros_like(live_N), PROGRESS, DeltaId("p", 3), is_last=False
    )
    tracker.settle(replace(MOVED, num_rollbacks=num_rollbacks), newest)
    offered = replace(delta, delta_id=DeltaId("p", 3, num_rollbacks))
    assert tracker.delta == (offered if is_in_flight else None)
    assert tracker.counted_tokens == counted


@pytest.mark.parametrize("run_format", [13, 14])
def test_with_error_decay_a_trainer_keeps_a_part_of_what_nobody_else_has(run_format: int) -> None:
    manifest = Manifest(
        name="m",
        format=run_format,
        outer={"optimizer": "nesterov"},
        codec={"name": "topk64", "error_decay": 0.25},
    )
    tracker = DeltaTracker(FRAGMENT, resolve(manifest).codecs)
    weights_N = noise(0)
    trained_N = noise(1)
    live_N = weights_N + trained_N
    delta = tracker.encode(live_N, weights_N, PROGRESS, DeltaId("p", 1), is_last=False)
    assert delta.tokens == PROGRESS.tokens
    live_N += tracker.decay(live_N, weights_N)

    sent_N = delta.decoded(FRAGMENT).dense()
    taken_N = torch.where(sent_N > 0, sent_N, 0.0)
    update_N = 2 * taken_N
    weights_N += update_N
    live_N += tracker.subtract_merged(update_N, tracker.count(1.0), 1.0)
    torch.testing.assert_close(
        live_N - weights_N, 0.75 * (trained_N - (taken_N if run_format == 13 else sent_N))
    )
    assert tracker.is_complete
