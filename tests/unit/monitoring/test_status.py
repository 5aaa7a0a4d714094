"""The snapshot, its tables and its plots, from views of the real coordinator."""

from __future__ import annotations

import io
import json
from datetime import datetime
from typing import Any

from rich.console import Console

from decentra.config import Manifest, ModelSpec
from decentra.ids import Digest, FragmentId, PeerId
from decentra.monitoring.plot import loss_text
from decentra.monitoring.snapshot import headline, snapshot
from decentra.monitoring.terminal import count, render, size
from decentra.protocol.admission import Applicant
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.log import FragmentState, RunSummary
from decentra.protocol.messages import (
    Counters,
    Heartbeat,
    Hello,
    IncludedDelta,
    Role,
    Stamp,
    SwarmView,
    UpdateReport,
)

TRAINER, STORAGE = PeerId("12D3KooWTrainer1"), PeerId("12D3KooWKeeper01")
FRAGMENTS = tuple(map(FragmentId, ("dense/0", "router/0", "expert.0/0", "expert.1/0")))


def snap_of(num_merges: int) -> dict[str, Any]:
    """A storage peer that merges deltas of expert 0, and the trainer that they are from; before the first
    one it still gets the weights.
    """
    manifest = Manifest(
        name="looked-at",
        model=ModelSpec(num_experts=2),
        genesis=dict.fromkeys(FRAGMENTS, Digest("0" * 64)),
    )
    one = Coordinator(manifest, 0.0)
    one.start()
    for peer, role, experts in ((STORAGE, Role.STORAGE, None), (TRAINER, Role.TRAINER, (0,))):
        one.admit(Applicant(peer, role, "p", role.value, "t", 9), 0.0)
        has_weights = role is Role.STORAGE or num_merges > 0
        hello = Hello(
            peer,
            "p",
            role,
            role.value,
            experts=experts,
            position=1,
            may_reduce=role is Role.STORAGE,
            has_weights=has_weights,
        )
        one.handle(peer, hello, 1.0)
    one.commit(1.0)
    for number in range(num_merges):
        start, after = Digest(f"{number:064}"), Digest(f"{number + 1:064}")
        included = (IncludedDelta(TRAINER, Stamp("p", number + 1), 500),)
        one.handle(
            STORAGE,
            UpdateReport(FRAGMENTS[2], start, Digest("b" * 64), 10, after, included, (500,)),
            3.0,
        )
        one.commit(3.0)
    counters = Counters(12, 900, 1000, 2000, 2.5, 99.0, "training", ((0, 500),))
    one.handle(TRAINER, Heartbeat(5 if num_merges else 0, counters), 5.0)
    contributed = tuple((m.peer, m.contributed) for m in one.peers.values() if m.contributed)
    return snapshot(
        manifest,
        one.swarm(),
        RunSummary(
            one.num_commits,
            one.number,
            tuple(one.fragment_states.values()),
            contributed,
            reason=one.waits_for(5.0),
        ),
    )


def text_of(snap: dict[str, Any], width: int = 160, *, with_modules: bool = False) -> str:
    out = io.StringIO()
    Console(file=out, width=width).print(render(snap, with_modules=with_modules))
    return out.getvalue()


def test_tokens_of_the_log_count_when_a_restarted_host_has_no_counters() -> None:
    dense = FragmentState(FRAGMENTS[0], Digest("0" * 64), tokens=(700,))
    assert (
        snapshot(Manifest(name="restarted"), SwarmView(), RunSummary(1, 2, (dense,)))["num_tokens"]
        == 700
    )


def test_a_finished_run_has_no_column_for_states() -> None:
    snap = snap_of(1)
    assert "state" in text_of(snap).split()
    assert "state" not in text_of(snap | {"is_over": True}).split()


def test_live_taking_part_and_tokens_are_three_numbers() -> None:
    before, after = snap_of(0), snap_of(1)
    assert (before["num_live"], before["num_participating"], before["tokens_per_expert"]) == (
        2,
        0,
        [0, 0],
    )
    assert (after["num_live"], after["num_participating"], after["tokens_per_expert"]) == (
        2,
        1,
        [500, 0],
    )
    assert (after["loss"], after["round"]["number"], after["contributed"]) == (
        2.5,
        1,
        {"trainer": 1},
    )
    assert (
        after["num_rounds"],
        after["rounds_least_expert"],
        after["experts_without_peers"],
    ) == (0, 0, [1])


def test_the_snapshot_names_peers_modules_and_reasons() -> None:
    snap = snap_of(1)
    json.dumps(snap)
    assert {m["name"]: m["role"] for m in snap["peers"]} == {
        "storage": "storage",
        "trainer": "trainer",
    }
    modules = {m["module"]: m["trained_by"] for m in snap["modules"]}
    assert modules == {
        "dense": ["trainer"],
        "router": ["trainer"],
        "expert.0": ["trainer"],
        "expert.1": [],
    }
    assert snap["round"]["reason"] == "peers train; the newest merge was 2 s ago"
    assert snap_of(0)["round"]["reason"] == "waits for trainer to get the weights", (
        "by name, not by the end of an id"
    )


def test_tables_fit_eighty_columns() -> None:
    for with_modules in (False, True):
        text = text_of(snap_of(1), 80, with_modules=with_modules)
        assert "…" not in text
        assert max(map(len, text.splitlines())) <= 80
        for word in (
            "looked-at",
            "1 peer trains",
            "Peers train; the newest merge",
            "experts that no peer trains: 1",
        ):
            assert word in text, word
        assert any(line.startswith("expert.1 ") for line in text.splitlines()) == with_modules


def test_the_first_sentence_says_how_the_run_is() -> None:
    snap = snap_of(1)
    for changes, said in (
        (
            {
                "held_out_loss": 1.934,
                "held_out_first_loss": 5.6,
                "held_out_at": datetime(2026, 12, 5, 14, 3).timestamp(),
            },
            "1 peer trains. 0 merges done. The shared model's loss on text that no peer trains on: 1.93 (5 December, 14:03), at first 5.60.",
        ),
        (
            {"peers": [snap["peers"][1] | {"position": 0}]},
            "1 peer downloads the model. 0 merges done.",
        ),
        (
            {"peers": []},
            "No peer trains now. 0 merges done; training goes on when a peer joins.",
        ),
        (
            {"is_over": True, "num_rounds": 1},
            "The run is finished, with 1 merge done. 'decentra pull' gets the model.",
        ),
        (
            {
                "is_over": True,
                "held_out_loss": 2.0,
                "held_out_first_loss": 5.6,
                "held_out_at": datetime(2026, 12, 5, 14, 3).timestamp(),
            },
            "The run is finished, with 0 merges done. 'decentra pull' gets the model. The shared model's loss on text that no peer trains on: "
            "2.00 (5 December, 14:03, before the run ended), at first 5.60.",
        ),
    ):
        assert headline(snap | changes) == said


def test_numbers_for_people() -> None:
    assert [count(n) for n in (7, 9_999, 12_345, 1_234_567)] == ["7", "9999", "12.3k", "1.23M"]
    assert [size(n) for n in (999, 1_500, 2_500_000, 3_000_000_000)] == [
        "999 B",
        "1.5 kB",
        "2.5 MB",
        "3 GB",
    ]


def test_plots_are_drawn() -> None:
    manifest = Manifest(name="$\\frac")
    curves = {"peer-1": [(0.0, 5.5), (7200.0, 3.0)], "_$x^": [(1.0, 5.4), (9.0, 1e300)]}
    text = loss_text(manifest, curves)
    # a loss beyond twice that of guessing is cut
    for words in ("peer-1", "nats per byte", "minutes since 1970-01-01 00:00 UTC", "11.1"):
        assert words in text
    assert "\x1b" not in text
    assert text.splitlines()[-1] == "o peer-1   x _$x^"
    assert "no peer has trained yet" in loss_text(manifest, {})
