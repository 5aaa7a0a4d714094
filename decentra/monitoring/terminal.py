"""Renders the output of `decentra status` as text and tables.

The input is the report from `monitoring.status`, and this module performs no I/O. In the report, a
module is the dense parameters, the router or a group of experts. Each module consists of fragments,
which are synchronised separately.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from decentra.config.manifest import MODE_DESCRIPTIONS
from decentra.ids import DENSE, ROUTER, format_experts, get_experts, short
from decentra.monitoring.metrics import format_metric, metric_names
from decentra.monitoring.progress_bar import format_bar
from decentra.monitoring.report import ModuleReport, PeerReport, RunReport
from decentra.monitoring.run_warnings import other_warnings
from decentra.monitoring.summary import (
    describe_guests,
    describe_shares,
    describe_stages,
    describe_standing,
)
from decentra.runs.coverage import describe_coverage
from decentra.runs.result import describe_result
from decentra.runtime.units import format_bytes, format_count

# The peer columns are split over several tables, so that each table fits in 80 characters.
WORK_COLUMNS = ("state", "experts", "rows", "steps", "steps/round")
LINK_COLUMNS = ("route", "sent", "received", "rows left out")
GUEST_COLUMNS = ("standing", "accepted tokens")
TIME_COLUMNS = {
    "step time": "steps",
    "data wait": "rows",
    "update time": "updates",
    "eval time": "evaluation",
    "peer wait": "peers",
}
TEXT_COLUMNS = {"state", "experts", "route", "standing"}
METRICS_CHARS = 68  # the width available after the peer's name
VALUE_CHARS = 7
COLUMN_GAP = 2


def render_status(status: RunReport, *, with_modules: bool = False) -> RenderableType:
    """Returns the run's state and tables of its peers, and optionally a table of its modules."""
    sections: list[RenderableType] = [_header(status)]
    if status["result"] is not None:
        sections += [Text(), Text(describe_result(status["result"]))]
    if any(peer["verdict"] for peer in status["peers"]):
        sections += [Text(), _peers_table(status, GUEST_COLUMNS)]
        sections += map(Text, describe_guests(status))
    for columns in ((*WORK_COLUMNS, _speed_title(status)), LINK_COLUMNS):
        sections += [Text(), _peers_table(status, columns)]
    if any(peer["time_spent"] for peer in status["peers"]):
        sections += [Text(), _peers_table(status, list(TIME_COLUMNS))]
    for table in _metric_tables(status["peers"]):
        sections += [Text(), table]
    if with_modules:
        sections += [Text(), _modules_table(status)]
    return Group(*sections)


def _header(status: RunReport) -> Text:
    text = Text.assemble((status["name"], "bold"), f": {status['headline']}")
    if status["reason"]:
        text.append(f" ({status['reason']})", "dim")
    if status["progress"] is not None:
        text.append(f"\n{format_bar(status['progress'], status['time_left_s'])}")
    if not status["is_over"]:
        wait_reason = status["waits_for"].replace(": decentra ", ":\n    decentra ")
        text.append(
            f"\n{wait_reason[:1].upper()}{wait_reason[1:]}", "" if status["awaited"] else "dim"
        )
    trained = f"{format_count(status['num_tokens'])} {status['count_unit']}"
    text.append(f"\nrun {status['run'][:12]}: {trained}", "dim")
    text.append(f"\nmode {MODE_DESCRIPTIONS[status['mode']]}", "dim")
    if status["is_admission_closed"] and not status["is_over"]:
        text.append("\nAdmission is closed to new peers with a shared or open invite.")
    peers = status["peers"]
    coverage = {peer["name"]: peer["coverage"] for peer in peers if peer["coverage"] is not None}
    if coverage and status["num_rounds"] and status["result"] is None:
        text.append(f"\n{describe_coverage(coverage)}")
    for line in describe_stages(status):
        text.append(f"\n{line}", "dim")
    if status["traffic"]:
        text.append(f"\n{status['traffic']}", "dim")

    trusted = [peer["name"] for peer in status["peers"] if peer["is_trusted"]]
    if len(trusted) > 1:
        text.append(f"\ntrusted to reduce: {', '.join(trusted)}", "dim")

    if status["has_fixed_shares"]:
        text.append(f"\n{describe_shares(status)}")
    for warning in other_warnings(status):
        text.append(f"\n{warning}", "yellow")
    return text


def _speed_title(status: RunReport) -> str:
    return f"{status['count_unit']}/s"


def _has_experts(status: RunReport) -> bool:
    return len(status["tokens_per_expert"]) > 1


def _peers_table(status: RunReport, columns: Sequence[str]) -> Table:
    """Returns a table of the peers with the given columns, omitting empty columns and rows."""
    rows = [_peer_cells(peer, status) for peer in status["peers"]]
    non_empty_columns = [column for column in columns if any(row[column] for row in rows)]
    table = Table("peer", box=None, pad_edge=False, header_style="dim")
    for column in non_empty_columns:
        is_text = column in TEXT_COLUMNS
        table.add_column(column, justify="left" if is_text else "right", no_wrap=not is_text)
    for row in rows:
        cells = [row[column] for column in non_empty_columns]
        if any(cells):
            table.add_row(row["peer"], *cells)
    return table


def _peer_cells(peer: PeerReport, status: RunReport) -> dict[str, RenderableType]:
    is_trainer = peer["role"] == "trainer"
    is_live = peer["is_live"]
    time_spent = peer["time_spent"]
    absence = "offline" if peer["absence"] == "away" else peer["absence"]
    state = (peer["state"] or "connecting") if is_live else absence
    return {
        "peer": Text(peer["name"] or short(peer["peer"]), "bold" if is_live else "dim"),
        "state": "" if status["is_over"] else state,
        "standing": describe_standing(peer),
        "accepted tokens": format_count(peer["num_merged_tokens"]) if is_trainer else "",
        "route": peer["route"] or "",
        "experts": format_experts(peer["experts"]) if _has_experts(status) else "",
        "steps": format_count(peer["num_steps"]) if is_trainer else "",
        "steps/round": str(peer["round_steps"] or ""),
        _speed_title(status): f"{peer['tokens_per_s']:.0f}" if is_trainer and is_live else "",
        "rows": "" if peer["num_rows"] is None else format_count(peer["num_rows"]),
        "sent": format_bytes(peer["sent_bytes"]),
        "received": format_bytes(peer["received_bytes"]),
        "rows left out": format_count(peer["left_out"]["num_rows"]) if peer["left_out"] else "",
        **{
            title: f"{time_spent[key]:.0%}" if time_spent else ""
            for title, key in TIME_COLUMNS.items()
        },
    }


def _metric_tables(peers: Sequence[PeerReport]) -> Iterator[Table]:
    """Yields tables with one column per metric, split so that each fits a narrow terminal."""
    names = metric_names(peer["metrics"] for peer in peers)
    while names:
        widths = accumulate(max(len(name), VALUE_CHARS) + COLUMN_GAP for name in names)
        num_columns = max(1, sum(width <= METRICS_CHARS for width in widths))
        yield _metric_table(peers, names[:num_columns])
        del names[:num_columns]


def _metric_table(peers: Sequence[PeerReport], names: Sequence[str]) -> Table:
    table = Table("peer", box=None, pad_edge=False, header_style="dim")
    for name in names:
        table.add_column(Text(name), justify="right", no_wrap=True)
    for peer in peers:
        cells = [format_metric(peer["metrics"].get(name)) for name in names]
        if any(cells):
            table.add_row(Text(peer["name"] or short(peer["peer"])), *cells)
    return table


def _modules_table(status: RunReport) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    table.add_column("part of the model", no_wrap=True)
    table.add_column("trained by")
    table.add_column("rounds", justify="right", no_wrap=True)
    table.add_column(status["count_unit"], justify="right", no_wrap=True)
    for module in sorted(status["modules"], key=_module_order):
        trainer_list = ", ".join(module["trained_by"]) or _explain_no_trainer(status, module)
        is_split = len(module["fragments"]) > 1
        for fragment in module["fragments"]:
            label = fragment["fragment"] if is_split else module["module"]
            table.add_row(
                label, trainer_list, str(fragment["rounds"]), format_count(fragment["num_tokens"])
            )
    return table


def _module_order(module: ModuleReport) -> tuple[bool, bool, tuple[int, ...]]:
    """Sorts the dense parameters first, then the router, then the experts by number."""
    name = module["module"]
    return name != DENSE, name != ROUTER, get_experts(name)


def _explain_no_trainer(status: RunReport, module: ModuleReport) -> Text:
    if status["is_over"]:
        return Text()
    experts = get_experts(module["module"])
    if not status["has_fixed_shares"] or not experts:
        return Text("no peer", "red")
    # An untrained expert is normal when experts have fixed owners, so it is not shown in red.
    owners = [share["name"] for share in status["shares"] if experts[0] in share["experts"]]
    if not owners:
        return Text("no owner", "dim")
    return Text(f"{', '.join(owners)} (offline)", "dim")
