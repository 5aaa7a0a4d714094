"""The model that people get is the mean of the last weights, made from the log and its updates."""

from __future__ import annotations

from itertools import accumulate

import torch

from decentra.compression.packet import encode_packet
from decentra.fragments.layout import build_layout
from decentra.ids import Digest, FragmentId
from decentra.protocol import log
from decentra.runs.weight_average import mean_of_last, num_averaged, updates_before

DENSE = FragmentId("dense/0")
FRAGMENT = build_layout([("a.weight", (4, 3))])[DENSE]


def test_it_is_the_mean_of_the_weights_after_each_of_the_last_merges() -> None:
    updates = [torch.randn(12, generator=torch.Generator().manual_seed(seed)) for seed in range(4)]
    weights = list(accumulate(updates, initial=torch.zeros(12)))
    packets = [encode_packet(FRAGMENT, update, "fp32") for update in updates[:0:-1]]
    torch.testing.assert_close(
        mean_of_last(weights[-1].clone(), packets, FRAGMENT), torch.stack(weights[1:]).mean(0)
    )
    assert torch.equal(mean_of_last(weights[-1].clone(), [], FRAGMENT), weights[-1])


def test_it_goes_back_over_a_part_of_the_run_and_no_rollback() -> None:
    book = log.HashChain()

    def merged(number: int) -> log.Commit:
        return log.Commit(
            (), (log.Update(DENSE, Digest(f"update {number}"), 1, Digest(f"weights {number}"), ()),)
        )

    entries = [
        merged(1),
        log.Rollback(((DENSE, Digest("weights 0")),), "a liar"),
        merged(2),
        merged(3),
        log.Stopping(""),
        merged(4),
    ]
    lines = [log.parse(book.append(entry)) for entry in entries]
    asked = log.FragmentState(DENSE, Digest("weights 3"), entry=4, num_updates=100)
    assert updates_before(asked, lines) == ["update 3", "update 2"]
    assert updates_before(
        log.FragmentState(DENSE, Digest("weights 3"), entry=4, num_updates=12), lines
    ) == ["update 3"]
    assert [num_averaged(num) for num in (0, 11, 12, 60, 10_000)] == [1, 1, 2, 10, 16]
