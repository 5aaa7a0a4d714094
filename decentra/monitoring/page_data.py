"""Builds the JSON of the web page from a run's state, status and curves.

The page's URL may be posted in public. `public_summary` therefore judges no peer: it has no
verdicts, warnings, revocations or self-reported texts. Those are in `organiser_details`.
"""

import math
from collections.abc import Mapping
from itertools import chain
from typing import Any

from decentra.config import Manifest
from decentra.config.formats import Feature
from decentra.config.manifest import MODE_DESCRIPTIONS
from decentra.errors import without_invites
from decentra.monitoring.metrics import Curve, RunCurves, metric_names
from decentra.monitoring.page_facts import describe_needs, describe_run
from decentra.monitoring.page_joining import Offer, describe_joining
from decentra.monitoring.peer_reports import current_members
from decentra.monitoring.progress_bar import format_progress
from decentra.monitoring.report import PeerReport, RunReport
from decentra.monitoring.run_warnings import other_warnings
from decentra.monitoring.summary import (
    MAX_NAMED_PEERS,
    describe_guests,
    describe_shares,
    describe_stages,
    describe_standing,
)
from decentra.protocol.run_state import RunState
from decentra.runs.exporting.credit import Credit, rank_contributors
from decentra.runs.result import ResultReport, format_legend, result_table
from decentra.runtime.units import format_truncated_list

MAX_CURVES = 20
MAX_POINTS_PER_CURVE = 300
MAX_PEERS = 200
NUM_LEADERS = 10  # The other contributors are sent on request.
SHARED_CURVE = "the shared model"

_DETAILED_PEER_KEYS = (
    "name",
    "role",
    "is_live",
    "absence",
    "coverage",
    "state",
    "route",
    "num_steps",
    "num_merged_tokens",
    "tokens_per_s",
    "sent_bytes",
    "received_bytes",
    "max_up",
    "experts",
    "num_rows",
    "num_held_out_rows",
    "metrics",
)


def public_summary(
    manifest: Manifest,
    state: RunState,
    status: RunReport,
    credit: Credit,
    offer: Offer,
    num_missing: int,
) -> dict[str, Any]:
    """Returns what every visitor sees.

    Args:
        manifest: The run's configuration.
        state: The run's state.
        status: Its status report.
        credit: The contributors' tokens in the newest weights.
        offer: The invite and the links that everyone may see.
        num_missing: The number of trainers that must still join before the run starts.
    """
    leaderboard = list_contributors(manifest, state, status, credit)
    phase, note = _describe_phase(state, status, num_missing)
    revoked = state.revoked_names() if manifest.has(Feature.CREDIT) else ()
    return {
        "name": status["name"],
        "description": without_invites(manifest.description),
        "phase": phase,
        "note": note,
        "progress": status["progress"],
        "time_left": format_progress(status["progress"], status["time_left_s"]),
        "held_out_loss": status["held_out_loss"],
        "initial_held_out_loss": status["initial_held_out_loss"],
        "forgetting": status["forgetting"],
        "loss_unit": status["loss_unit"],
        "count_unit": status["count_unit"],
        "num_rounds": status["num_rounds"],
        "num_tokens": sum(credit.values())
        if manifest.has(Feature.CREDIT)
        else status["num_tokens"],
        "num_unlisted_tokens": sum(credit.get(name, 0) for name in revoked),
        "num_online": len(_live_trainers(status)),
        "num_contributors": len(leaderboard),
        "leaders": leaderboard[:NUM_LEADERS],
        "marks": _list_marks(state),
        "result": status["result"] and _public_result(status["result"], state),
        "about": describe_run(manifest, state),
        "needs": describe_needs(manifest, state, status["time_left_s"]),
        "join": describe_joining(manifest, state, offer),
    }


def list_contributors(
    manifest: Manifest, state: RunState, status: RunReport, credit: Credit
) -> list[dict[str, Any]]:
    """Returns the rows of the leaderboard. A guest is listed once it has accepted tokens."""
    online = {peer["name"]: peer["verdict"] for peer in _live_trainers(status)}
    newcomers = {name: 0 for name, verdict in online.items() if verdict is None}
    has_credit = manifest.has(Feature.CREDIT)
    ranked = rank_contributors(state, newcomers | credit)
    return [
        {
            "rank": rank,
            "name": name,
            "num_tokens": num_tokens if has_credit else None,
            "is_online": name in online,
        }
        for rank, (name, num_tokens) in enumerate(ranked, start=1)
    ]


def _live_trainers(status: RunReport) -> list[PeerReport]:
    return [peer for peer in status["peers"] if peer["role"] == "trainer" and peer["is_live"]]


def _describe_phase(state: RunState, status: RunReport, num_missing: int) -> tuple[str, str]:
    """Returns one word for what the run is doing, and a sentence if it is waiting."""
    trainers = _live_trainers(status)
    if state.is_stopping:
        return "finished" if state.is_over else "ending", ""
    absent = sorted(set(status["awaited"]) - {peer["name"] for peer in trainers})
    if not state.may_merge:
        count = max(1, num_missing, len(absent))
        peers = "1 more peer is" if count == 1 else f"{count} more peers are"
        return "waiting", f"Training begins when {peers} ready."
    if not trainers:
        return "waiting", "Training continues when a peer joins."
    if not current_members(trainers):
        return "waiting", "Training continues when one of the run's members is online."
    if absent:
        names = format_truncated_list(absent, MAX_NAMED_PEERS)
        return "waiting", f"Each round needs all peers, and this one is waiting for {names}."
    if status["is_stalled"]:
        return "waiting", "No round has finished for a while."
    return "training", ""


def _list_marks(state: RunState) -> list[dict[str, Any]]:
    """Returns the stages and rollbacks to mark on the curves, each with its range of rounds."""
    marks: list[dict[str, Any]] = []
    for stage in state.stages[1:]:
        number = stage.start.num_rounds
        label = f"stage {stage.spec.number}"
        marks.append({"kind": "stage", "label": label, "rounds": [number, number]})
    for point in state.branch_points:
        rounds = [point.restored_round, point.first_round]
        marks.append({"kind": "rollback", "label": "rolled back", "rounds": rounds})
    return marks


def _public_result(result: ResultReport, state: RunState) -> dict[str, Any]:
    """Returns the peers' losses, without their coverage, which shows who was clipped."""
    revoked = state.revoked_names()
    peers = [peer for peer in result["peers"] if peer["name"] not in revoked]
    table = result_table({**result, "peers": peers})
    return {
        "choice": f"The result is round {result['round']} of {result['last_round']}.",
        "table": [row[:3] for row in table],
        "legend": "Each peer measured the losses on its own held-out data.",
        "warning": "",
    }


def organiser_details(status: RunReport) -> dict[str, Any]:
    """Returns what only the organiser's page shows. It has no addresses or peer ids."""
    live_first = sorted(
        status["peers"], key=lambda peer: (not peer["is_live"], peer["verdict"] is not None)
    )
    has_guests = any(peer["verdict"] for peer in live_first)
    peers = []
    for peer in live_first[:MAX_PEERS]:
        details = {key: value for key, value in peer.items() if key in _DETAILED_PEER_KEYS}
        peers.append(details | {"standing": describe_standing(peer) if has_guests else ""})
    return {
        "headline": status["headline"],
        "warning": "\n".join(other_warnings(status)),
        "result": status["result"] and _detailed_result(status["result"]),
        "count_unit": status["count_unit"],
        "num_rounds": status["num_rounds"],
        "reason": "" if status["is_over"] else status["waits_for"],
        "is_over": status["is_over"],
        "mode": f"Mode {MODE_DESCRIPTIONS[status['mode']]}.",
        "traffic": status["traffic"],
        "guests": "\n".join(describe_guests(status)),
        "shares": describe_shares(status),
        "has_fixed_shares": status["has_fixed_shares"],
        "stages": "\n".join(describe_stages(status)),
        "num_experts": len(status["tokens_per_expert"]),
        "metrics": metric_names(peer["metrics"] for peer in current_members(live_first)),
        "peers": peers,
    }


def _detailed_result(result: ResultReport) -> dict[str, Any]:
    return {
        "choice": result["choice"],
        "table": result_table(result),
        "legend": format_legend(result),
        "warning": result["warning"],
    }


def page_curves(curves: RunCurves, manifest: Manifest) -> dict[str, dict[str, Curve]]:
    """Returns the longest curves of each metric, downsampled.

    If all peers read the public dataset, they have the same held-out rows, and so one such curve.
    """
    if not manifest.accepts_own_data and "held_out_loss" in curves:
        losses = dict(chain.from_iterable(curves["held_out_loss"].values()))
        curves = {**curves, "held_out_loss": {SHARED_CURVE: sorted(losses.items())}}
    return {name: _longest_curves(by_peer) for name, by_peer in curves.items()}


def _longest_curves(curves: Mapping[str, Curve]) -> dict[str, Curve]:
    labels = sorted(curves, key=lambda label: -len(curves[label]))
    return {label: _downsample(curves[label]) for label in sorted(labels[:MAX_CURVES])}


def _downsample(curve: Curve) -> Curve:
    """Returns about `MAX_POINTS_PER_CURVE` evenly spaced points, including both endpoints."""
    stride = max(1, math.ceil(len(curve) / (MAX_POINTS_PER_CURVE - 1)))
    newest_first = curve[:0:-stride]
    return [*curve[:1], *newest_first[::-1]]
