"""What people see of a run with fixed shares."""

from __future__ import annotations

import io

from rich.console import Console

from decentra.ids import PeerId
from decentra.monitoring.logs import FewLines
from decentra.monitoring.page import shown
from decentra.monitoring.snapshot import snapshot
from decentra.monitoring.terminal import render
from decentra.protocol.log import RunSummary
from decentra.protocol.messages import Goodbye
from tests.unit.protocol.coordinating import started, with_shares


def test_status_names_all_owners_and_raises_no_alarm() -> None:
    rules = with_shares(32, 4)
    coordinator, _ = started(rules, "anna", "ben")
    coordinator.handle(PeerId("ben"), Goodbye("bye"), 0.0)
    counts = RunSummary(0, coordinator.number, tuple(coordinator.fragment_states.values()))
    snap = snapshot(rules, coordinator.swarm(), counts)
    assert snap["shares"] == [
        {"peer": "anna", "name": "anna", "experts": list(range(8)), "is_live": True},
        {"peer": "ben", "name": "ben", "experts": list(range(8, 16)), "is_live": False},
    ]
    output = io.StringIO()
    Console(file=output, width=200).print(render(snap, with_modules=True))
    text = output.getvalue()
    assert shown(snap)["shares"] in text
    assert "Owners of experts: anna 0-7; ben 8-15." in text
    assert "Experts without an owner stay the base model's: 16-31." in text
    assert "ben (away)" in text
    assert "no peer" not in text


def test_a_trainer_prints_its_share() -> None:
    fields = {"event": "share", "peer": "anna", "reason": "trains experts 0-7"}
    assert FewLines()(None, "info", fields) == "decentra: anna: trains experts 0-7"
