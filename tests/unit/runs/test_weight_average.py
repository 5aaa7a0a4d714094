"""The pulled model is the mean of the last weights, rebuilt from the log and its updates."""

from itertools import accumulate

import torch

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.deltas.compression.packet import encode_packet
from decentra.deltas.fragments.layout import build_layout
from decentra.ids import FragmentId
from decentra.protocol import log
from decentra.protocol.log_encoding import HashChain, parse_entry
from decentra.runs.exporting.weight_average import (
    is_averaged,
    mean_of_last,
    num_averaged_rounds,
    updates_before,
)
from tests.support.digests import fake_digest

DENSE = FragmentId("dense/0")
FRAGMENT = build_layout([("a.weight", (4, 3))])[DENSE]


def commit(number: int) -> log.Commit:
    update = log.Update(
        DENSE, fake_digest(f"update {number}"), 1, fake_digest(f"weights {number}"), ()
    )
    return log.Commit((), (update,))


def test_the_mean_covers_the_weights_after_each_of_the_last_rounds() -> None:
    updates = [torch.randn(12, generator=torch.Generator().manual_seed(seed)) for seed in range(4)]
    weights = list(accumulate(updates, initial=torch.zeros(12)))
    newest_first = [encode_packet(FRAGMENT, update, "fp32") for update in reversed(updates[1:])]
    mean = mean_of_last(weights[-1].clone(), newest_first, FRAGMENT)
    torch.testing.assert_close(mean, torch.stack(weights[1:]).mean(0))
    assert torch.equal(mean_of_last(weights[-1].clone(), [], FRAGMENT), weights[-1])


def test_the_mean_covers_a_fraction_of_the_run_and_stops_at_a_rollback() -> None:
    entries = [
        commit(1),
        log.Rollback(((DENSE, fake_digest("weights 0")),), "a liar"),
        commit(2),
        commit(3),
        log.Stopping(""),
        commit(4),
    ]
    chain = HashChain()
    parsed = [parse_entry(chain.append(entry)) for entry in entries]
    long_run = log.FragmentState(DENSE, fake_digest("weights 3"), entry=4, num_updates=100)
    short_run = log.FragmentState(DENSE, fake_digest("weights 3"), entry=4, num_updates=12)
    assert updates_before(long_run, parsed) == [fake_digest("update 3"), fake_digest("update 2")]
    assert updates_before(short_run, parsed) == [fake_digest("update 3")]


def test_longer_runs_average_more_rounds_up_to_a_limit() -> None:
    averaged = [num_averaged_rounds(num_rounds) for num_rounds in (0, 11, 12, 60, 10_000)]
    assert averaged == [1, 1, 2, 10, 16]


def test_weights_are_not_averaged_once_the_learning_rate_has_decayed() -> None:
    decaying = Manifest(name="run", sft={})
    constant = Manifest(name="run", sft={"lr_scheduler_type": "constant"})
    with_decay = resolve(decaying).stages.first
    assert is_averaged(decaying, with_decay, progress=0.5)
    assert not is_averaged(decaying, with_decay, progress=1.0)
    assert is_averaged(constant, resolve(constant).stages.first, progress=1.0)
    assert not is_averaged(constant, with_decay, progress=1.0), "as after a cooldown"
