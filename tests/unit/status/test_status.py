"""The snapshot, its tables and its plots, from views of the real coordinator."""

from __future__ import annotations

import io
import json
from datetime import datetime
from typing import Any

from rich.console import Console

from decentra.config import Manifest, ModelSpec
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.events import Beat, Counters, Hello, Included, Report, Role, Stamp, SwarmView
from decentra.protocol.log import Counts, Standing
from decentra.status.plot import loss_text
from decentra.status.snapshot import headline, snapshot
from decentra.status.terminal import count, render, size

TRAINER, KEEPER = PeerId("12D3KooWTrainer1"), PeerId("12D3KooWKeeper01")
FRAGMENTS = tuple(map(FragmentId, ("trunk/0", "router/0", "expert.0/0", "expert.1/0")))


def snap_of(num_merges: int) -> dict[str, Any]:
    """A keeper that merges deltas of expert 0, and the trainer that they are from; before the first
    one it still gets the weights.
    """
    manifest = Manifest(
        name="looked-at",
        model=ModelSpec(num_experts=2),
        genesis=dict.fromkeys(FRAGMENTS, Digest("0" * 64)),
    )
    one, _ = Coordinator.start(manifest, 0.0)
    for peer, role, experts in ((KEEPER, Role.KEEPER, None), (TRAINER, Role.TRAINER, (0,))):
        one.admit(peer, role, "p", role.value, "t", 9, 0.0)
        has_weights = role is Role.KEEPER or num_merges > 0
        hello = Hello(
            peer,
            "p",
            role,
            role.value,
            experts=experts,
            position=1,
            may_reduce=role is Role.KEEPER,
            has_weights=has_weights,
        )
        one.handle(peer, hello, 1.0)
    one.commit(1.0)
    for number in range(num_merges):
        start, after = Digest(f"{number:064}"), Digest(f"{number + 1:064}")
        included = (Included(TRAINER, Stamp("p", number + 1), 500),)
        one.handle(
            KEEPER, Report(FRAGMENTS[2], start, Digest("b" * 64), 10, after, included, (500,)), 3.0
        )
        one.commit(3.0)
    counters = Counters(12, 900, 1000, 2000, 2.5, 99.0, "training", ((0, 500),))
    one.handle(TRAINER, Beat(5 if num_merges else 0, counters), 5.0)
    contributed = tuple((m.peer, m.contributed) for m in one.members.values() if m.contributed)
    return snapshot(
        manifest,
        one.swarm(),
        Counts(
            one.num_merged,
            one.number,
            tuple(one.standings.values()),
            contributed,
            why=one.waits_for(5.0),
        ),
    )


def text_of(snap: dict[str, Any], width: int = 160, *, with_modules: bool = False) -> str:
    out = io.StringIO()
    Console(file=out, width=width).print(render(snap, with_modules=with_modules))
    return out.getvalue()


def test_tokens_of_the_log_count_when_a_restarted_host_has_no_counters() -> None:
    trunk = Standing(FRAGMENTS[0], Digest("0" * 64), tokens=(700,))
    assert (
        snapshot(Manifest(name="restarted"), SwarmView(), Counts(1, 2, (trunk,)))["num_tokens"]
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
        after["rounds_trunk"],
        after["rounds_least_expert"],
        after["experts_without_members"],
    ) == (0, 0, [1])


def test_the_snapshot_names_members_modules_and_reasons() -> None:
    snap = snap_of(1)
    json.dumps(snap)
    assert {m["name"]: m["role"] for m in snap["members"]} == {
        "keeper": "keeper",
        "trainer": "trainer",
    }
    modules = {m["module"]: m["trained_by"] for m in snap["modules"]}
    assert modules == {
        "trunk": ["trainer"],
        "router": ["trainer"],
        "expert.0": ["trainer"],
        "expert.1": [],
    }
    assert snap["round"]["why"] == "members train; the newest merge was 2 s ago"
    assert snap_of(0)["round"]["why"] == "waits for trainer to get the weights", (
        "by name, not by the end of an id"
    )


def test_tables_fit_eighty_columns() -> None:
    for with_modules in (False, True):
        text = text_of(snap_of(1), 80, with_modules=with_modules)
        assert "…" not in text
        assert max(map(len, text.splitlines())) <= 80
        for word in (
            "looked-at",
            "1 member trains",
            "Members train; the newest merge",
            "experts that no member trains: 1",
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
            "1 member trains. 0 merges done. The shared model's loss on text that no member trains on: 1.93 (5 December, 14:03), at first 5.60.",
        ),
        (
            {"members": [snap["members"][1] | {"position": 0}]},
            "1 member downloads the model. 0 merges done.",
        ),
        (
            {"members": []},
            "No member trains now. 0 merges done; training goes on when a member joins.",
        ),
        (
            {"is_over": True, "rounds_trunk": 1},
            "The run is finished, with 1 merge done. 'decentra pull' gets the model.",
        ),
        (
            {
                "is_over": True,
                "held_out_loss": 2.0,
                "held_out_first_loss": 5.6,
                "held_out_at": datetime(2026, 12, 5, 14, 3).timestamp(),
            },
            "The run is finished, with 0 merges done. 'decentra pull' gets the model. The shared model's loss on text that no member trains on: "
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
    assert "no member has trained yet" in loss_text(manifest, {})
