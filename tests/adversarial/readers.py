"""Checks that whatever reads a run still works after a hostile message."""

import io
import json
import math
from typing import Any

import pytest
from rich.console import Console

from decentra.monitoring import page_data
from decentra.monitoring.history_report import describe_history, summarise_history
from decentra.monitoring.page_joining import Offer
from decentra.monitoring.prometheus import format_metrics
from decentra.monitoring.status import build_status
from decentra.monitoring.terminal import render_status
from decentra.protocol.messages import Counters, Role
from decentra.runs.exporting.credit import total_credit
from decentra.runs.reading.sources import fetch_history
from tests.support.hosting import Hosted


def check_strict_json(text: str) -> None:
    """Fails for NaN and Infinity, which browsers do not parse."""
    json.loads(text, parse_constant=pytest.fail)


def check_status(status: dict[str, Any]) -> None:
    check_strict_json(json.dumps(status))
    check_strict_json(json.dumps(page_data.organiser_details(status)))

    terminal = io.StringIO()
    Console(file=terminal, markup=False).print(render_status(status, with_modules=True))
    assert all(line.isprintable() for line in terminal.getvalue().split("\n"))

    for line in format_metrics(status).splitlines():
        if not line.startswith("#"):
            _, _, value = line.rpartition(" ")
            assert math.isfinite(float(value))


async def check_readers(host: Hosted) -> None:
    """Does what `status`, `history` and `pull` do with the service."""
    host.running.evaluations.sample()
    invite = host.invite()
    observer = await host.admit(invite, "pull", Role.OBSERVER)
    status = build_status(await observer.client.status(host.running.manifest))
    check_status(status)
    summary = page_data.public_summary(
        host.running.manifest, host.state, status, total_credit(host.state), Offer(), 0
    )
    check_strict_json(json.dumps(summary))

    history = await fetch_history(invite)
    describe_history(history, summarise_history(history, host.run.root / "losses.csv"))

    status = await observer.client.status(history.manifest, with_counters=False)
    assert status.diagnostics.evaluations == ()
    assert all(peer.counters == Counters() for peer in status.swarm.peers)
