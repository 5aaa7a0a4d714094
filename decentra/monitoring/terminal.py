"""Renders a run's status as tables for the terminal, and formats numbers for people. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from decentra.ids import DENSE, ROUTER, experts_of, format_experts, short
from decentra.monitoring.coverage import describe_coverage
from decentra.monitoring.progress_bar import format_bar
from decentra.monitoring.status import (
    ModuleReport,
    PeerReport,
    RunReport,
    describe_shares,
)


def render_status(status: RunReport, *, with_modules: bool = False) -> RenderableType:
    """Returns the run's state and a table of its peers, and optionally a table of its modules."""
    sections: list[RenderableType] = [_header(status), Text(), _peers_table(status)]
    learners = [peer for peer in status["peers"] if _has_learning_figures(peer)]
    if learners:
        sections += [Text(), _learning_table(learners, status["loss_unit"])]
    if with_modules:
        sections += [Text(), _modules_table(status)]
    return Group(*sections)


def format_count(number: int) -> str:
    """Formats a count with three digits from 10,000 on: 1234567 becomes "1.23M"."""
    if number >= 1e9:
        return f"{number / 1e9:.3g}G"
    if number >= 1e6:
        return f"{number / 1e6:.3g}M"
    if number >= 1e4:
        return f"{number / 1e3:.3g}k"
    return str(number)


def format_bytes(num_bytes: float) -> str:
    """Formats a size in decimal units: 1500 becomes "1.5 kB"."""
    for unit, unit_bytes in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if num_bytes >= unit_bytes:
            return f"{num_bytes / unit_bytes:.3g} {unit}"
    return f"{num_bytes:.0f} B"


def _header(status: RunReport) -> Text:
    text = Text.assemble((status["name"], "bold"), f": {status['headline']}")
    if status["reason"]:
        text.append(f" ({status['reason']})", "dim")
    if status["progress"] is not None:
        text.append(f"\n{format_bar(status['progress'], status['time_left_s'])}")
    if not status["is_over"]:
        waits_for = status["waits_for"].replace(": decentra ", ":\n    decentra ")
        text.append(f"\n{waits_for[:1].upper()}{waits_for[1:]}", "" if status["awaited"] else "dim")
    text.append(f"\nrun {status['run'][:12]}: {format_count(status['num_tokens'])} tokens", "dim")
    peers = status["peers"]
    coverage = {peer["name"]: peer["coverage"] for peer in peers if peer["coverage"] is not None}
    if coverage and status["num_rounds"]:
        text.append(f"\n{describe_coverage(coverage)}")
    if status["traffic"]:
        text.append(f"\n{status['traffic']}", "dim")

    trusted = [peer["name"] for peer in status["peers"] if peer["is_trusted"]]
    if len(trusted) > 1:
        text.append(f"\ntrusted to reduce: {', '.join(trusted)}", "dim")

    if status["has_fixed_shares"]:
        text.append(f"\n{describe_shares(status)}")
    elif _has_experts(status) and status["experts_without_peers"] and not status["is_over"]:
        experts = ", ".join(map(str, status["experts_without_peers"]))
        text.append(
            f"\nexperts that no peer trains: {experts}; "
            "the run continues, and a new peer would take them",
            "yellow",
        )
    for warning in (status["clipping"], *status["coverage_warnings"], status["overfitting"]):
        if warning:
            text.append(f"\n{warning}", "yellow")
    return text


def _has_experts(status: RunReport) -> bool:
    return len(status["tokens_per_expert"]) > 1


def _peers_table(status: RunReport) -> Table:
    text_columns = ["peer"]
    if not status["is_over"]:
        text_columns.append("state")
    if any(peer["route"] for peer in status["peers"]):
        text_columns.append("route")
    if _has_experts(status):
        text_columns.append("experts")
    number_columns = ["steps", "tokens/s", "loss", "sent", "received"]

    table = Table(box=None, pad_edge=False, header_style="dim")
    for column in text_columns:
        table.add_column(column)
    for column in number_columns:
        table.add_column(column, justify="right", no_wrap=True)
    for peer in status["peers"]:
        cells = _peer_cells(peer)
        table.add_row(*(cells[column] for column in text_columns + number_columns))
    return table


def _peer_cells(peer: PeerReport) -> dict[str, RenderableType]:
    is_trainer = peer["role"] == "trainer"
    is_live = peer["is_live"]
    state = peer["state"] or "connecting"
    return {
        "peer": Text(peer["name"] or short(peer["peer"]), "bold" if is_live else "dim"),
        "state": state if is_live else peer["absence"],
        "route": peer["route"] or "",
        "experts": format_experts(peer["experts"]),
        "steps": format_count(peer["num_steps"]) if is_trainer else "",
        "tokens/s": f"{peer['tokens_per_s']:.0f}" if is_trainer and is_live else "",
        "loss": "" if peer["loss"] is None else f"{peer['loss']:.3f}",
        "sent": format_bytes(peer["sent_bytes"]),
        "received": format_bytes(peer["received_bytes"]),
    }


def _has_learning_figures(peer: PeerReport) -> bool:
    return peer["num_rows"] is not None or peer["held_out_round"] is not None


def _learning_table(peers: Sequence[PeerReport], unit: str) -> Table:
    """Puts each peer's training loss beside its held-out loss. Empty columns are left out."""
    rows = [_learning_cells(peer) for peer in peers]
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    table = Table(
        box=None,
        pad_edge=False,
        header_style="dim",
        caption=f"losses in {unit}" if unit else None,
        caption_justify="left",
    )
    table.add_column("peer")
    for column in columns:
        table.add_column(column, justify="right", no_wrap=True)
    for peer, row in zip(peers, rows, strict=True):
        name = Text(peer["name"] or short(peer["peer"]))
        style = "yellow" if peer["is_overfitting"] else None
        table.add_row(name, *(row[column] for column in columns), style=style)
    return table


def _learning_cells(peer: PeerReport) -> dict[str, str]:
    return {
        "rows": "" if peer["num_rows"] is None else format_count(peer["num_rows"]),
        "epochs": _format_known(peer["epochs"], ".2f"),
        "learning rate": _format_known(peer["learning_rate"], ".2e"),
        "train": _format_known(peer["loss"], ".3f"),
        "held-out": _format_known(peer["held_out_loss"], ".3f"),
        "at first": _format_known(peer["initial_held_out_loss"], ".3f"),
        "forgetting": _format_known(peer["forgetting"], "+.3f"),
    }


def _format_known(value: float | None, spec: str) -> str:
    return "" if value is None else format(value, spec)


def _modules_table(status: RunReport) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    table.add_column("part of the model", no_wrap=True)
    table.add_column("trained by")
    table.add_column("rounds", justify="right", no_wrap=True)
    table.add_column("tokens", justify="right", no_wrap=True)
    for module in sorted(status["modules"], key=_module_order):
        trained_by = ", ".join(module["trained_by"]) or _explain_no_trainer(status, module)
        is_split = len(module["fragments"]) > 1
        for fragment in module["fragments"]:
            label = fragment["fragment"] if is_split else module["module"]
            table.add_row(
                label, trained_by, str(fragment["rounds"]), format_count(fragment["num_tokens"])
            )
    return table


def _module_order(module: ModuleReport) -> tuple[bool, bool, tuple[int, ...]]:
    """Sorts the dense parameters first, then the router, then the experts by number."""
    name = module["module"]
    return name != DENSE, name != ROUTER, experts_of(name)


def _explain_no_trainer(status: RunReport, module: ModuleReport) -> Text:
    experts = experts_of(module["module"])
    if not status["has_fixed_shares"] or not experts:
        return Text("no peer", "red")
    # With fixed shares this is normal, so it raises no alarm.
    owners = [share["name"] for share in status["shares"] if experts[0] in share["experts"]]
    if not owners:
        return Text("no owner", "dim")
    return Text(f"{', '.join(owners)} (away)", "dim")
