"""Measures runs of friends at home, with real processes in network namespaces. It needs root.

    python -m tests.bench.homes [--json] [--quick] [--only PART,...]

Parts, and their main figures:
    nat      all_behind_nat          A host and three peers without an open port end with equal
                                     weights.
    restart  survives_relay_restart  Rounds go on after the relay was killed, and no delta is lost.
    spread   pull_without_host       The host is off. Seven peers get the entries that only the
                                     eighth has, in `num_intervals`, and `pull` gives the weights.
    hidden   pull_through_relay      A peer catches up and pulls without the host, while no peer has
                                     an open port.
    crowd    num_peers               The trainers that end a run with churn and a killed host.
             weights_equal           All of them have the log's weights.
             idle_bytes_per_s        What a peer sends and receives on its link while no rounds
                                     happen: the higher of the means among 8 and among 24 peers.

A part that fails prints its reason, and is listed under `failed`.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.bench import homes_crowd, homes_gossip, homes_relay
from tests.bench.commands import scratch_folder
from tests.bench.measure import (
    describe_machine,
    leave_out,
    make_parser,
    print_result,
    report_progress,
)
from tests.netlab.namespaces import lab_unavailable_reason


def _measure_nat(_folder: Path, **_: bool) -> dict[str, Any]:
    return {"all_behind_nat": homes_relay.all_behind_nat()}


def _measure_restart(_folder: Path, **_: bool) -> dict[str, Any]:
    return {"survives_relay_restart": homes_relay.survives_relay_restart()}


def _measure_spread(folder: Path, *, is_quick: bool) -> dict[str, Any]:
    spread = homes_gossip.measure_spread(folder, num_peers=3 if is_quick else 8)
    return {"pull_without_host": spread.pull_without_host, "num_intervals": spread.num_intervals}


def _measure_hidden(folder: Path, **_: bool) -> dict[str, Any]:
    return {"pull_through_relay": homes_gossip.pull_between_hidden_peers(folder)}


PARTS: dict[str, Callable[..., dict[str, Any]]] = {
    "nat": _measure_nat,
    "restart": _measure_restart,
    "spread": _measure_spread,
    "hidden": _measure_hidden,
    "crowd": homes_crowd.measure,
}


def main() -> None:
    parser = make_parser(__doc__, quick_help="use fewer peers")
    parser.add_argument("--only", default=",".join(PARTS), help="some of: %(default)s")
    args = parser.parse_args()
    names = args.only.split(",")
    if not set(names) <= set(PARTS):
        parser.error(f"--only: expected some of {', '.join(PARTS)}, got {args.only}")
    reason = lab_unavailable_reason(needs_filter=True)
    if reason is not None:
        leave_out(reason)

    result: dict[str, Any] = {}
    failed = []
    for name in names:
        report_progress(f"{name} ...")
        with scratch_folder(f"homes-{name}") as folder:
            try:
                result |= PARTS[name](folder, is_quick=args.quick)
            except AssertionError:  # the other parts' figures are still of use
                traceback.print_exc()
                failed.append(name)
    print_result(result | {"failed": failed, "machine": describe_machine()}, args.json)
    if failed:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
