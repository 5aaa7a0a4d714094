"""The warnings of a status report: when each applies, and its text."""

import math
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Literal

from decentra.config import Manifest
from decentra.config.sft import MEASURED_ROUND_STEPS
from decentra.config.stages import few_rounds_warning
from decentra.monitoring.peer_reports import current_members
from decentra.monitoring.report import PeerReport, RunReport
from decentra.monitoring.summary import MAX_NAMED_PEERS
from decentra.protocol.clipping_notices import allow_hint
from decentra.protocol.run_state import RunState
from decentra.runtime.units import format_truncated_list
from decentra.storage.rescued import rescued_path

MANY_LEFT_OUT_FRACTION = 0.1  # warn if a peer skips this fraction of the dataset's rows
MIN_JUDGED_ROWS = 100  # minimum denominator of that fraction, to avoid warnings on small samples
OFTEN_CLIPPED_FRACTION = 0.5  # warn if this fraction of a peer's recent deltas was clipped


def short_run_warning(manifest: Manifest, state: RunState) -> str:
    """Returns a warning if the first stage of a pretraining run will have few rounds, or ""."""
    is_planned = state.rules.stages.can_change and manifest.is_pretraining and not state.staged
    if not (is_planned and state.progress and state.num_rounds) or state.is_stopping:
        return ""
    return few_rounds_warning(round(state.num_rounds / state.progress), manifest.stop)


def describe_clipping(peers: Sequence[PeerReport], state: RunState) -> str:
    """Returns a warning that lists the peers whose deltas are often clipped, or "" if none are.

    Large deltas may come from a fast machine or from an attacker. An exemption from clipping
    (`decentra allow`) is therefore suggested only for peers with a trusted invite. In a synchronous
    run, that suggestion is part of the coverage warnings instead.
    """
    clipped_peers = [peer for peer in peers if peer["clipped_share"] >= OFTEN_CLIPPED_FRACTION]
    clipped = [peer for peer in clipped_peers if peer["name"] not in state.allowed]
    if not clipped:
        return ""
    shares = [f"{peer['name']} ({peer['clipped_share']:.0%})" for peer in clipped]
    trusted = [peer["name"] for peer in clipped if peer["is_trusted"]]
    hint = "If you do not trust it, remove it with 'decentra revoke'."
    if trusted:
        hint = f"{trusted[0]} was invited as trusted. {allow_hint(trusted[0])}"
    return (
        f"Recent deltas were clipped: {', '.join(shares[:MAX_NAMED_PEERS])}. "
        "Such a peer has too high a learning rate, trains much more than the others, moves the "
        "weights in an opposing direction, or sends forged deltas. "
        f"{hint}"
    )


def skipped_rows_warning(peers: Sequence[PeerReport]) -> str:
    """Returns a warning if a peer skips many rows of the run's dataset, otherwise ""."""
    reports = {peer["name"]: peer["left_out"] for peer in peers if peer["left_out"]}
    fractions = {
        name: report["num_rows"] / max(report["num_read"], MIN_JUDGED_ROWS)
        for name, report in reports.items()
    }
    worst = max(fractions, key=fractions.__getitem__, default=None)
    if worst is None or fractions[worst] < MANY_LEFT_OUT_FRACTION:
        return ""
    report = reports[worst]
    return (
        f"{worst} has skipped {report['num_rows']:,} of {report['num_read']:,} rows of the "
        f"dataset, mostly for this reason: {report['reason']}. The model is not trained on these "
        "rows; see that peer's output for examples"
    )


def describe_own_data(peers: Sequence[PeerReport], manifest: Manifest) -> str:
    """Returns a warning if peers replace the dataset without the organiser's permission, or "".

    A run of an earlier format cannot refuse that. Only a peer with its own data reports a number
    of rows.
    """
    names = [peer["name"] for peer in peers if peer["num_rows"] is not None]
    if manifest.dataset is None or manifest.allow_own_data or not names:
        return ""
    return (
        "These peers train on their own data instead of the run's dataset: "
        f"{format_truncated_list(names, MAX_NAMED_PEERS)}. Ask them to join without --data, or "
        "remove them with 'decentra revoke'."
    )


def describe_mixed_bits(peers: Sequence[PeerReport]) -> str:
    """Returns a warning if only some peers quantize their frozen weights to 4 bits, or ""."""
    bits = {peer["name"]: peer["num_frozen_bits"] for peer in peers if peer["num_frozen_bits"]}
    rounded = [name for name in bits if bits[name] == 4]
    if len(rounded) in (0, len(bits)):
        return ""
    return (
        f"Only some peers quantize frozen weights to 4 bits: "
        f"{', '.join(rounded[:MAX_NAMED_PEERS])}. "
        "The model can be much worse on their data, and their held-out loss does not show this. "
        "Have all peers join with --bits 4, or create the run with 'decentra init --bits 4'."
    )


def describe_round_length(live_peers: Sequence[PeerReport], manifest: Manifest) -> str:
    """Returns advice if the local steps per pretraining round are outside the tested range.

    Returns "" if they are within the range, or if the run is not a pretraining run.
    """
    steps = {peer["name"]: peer["round_steps"] for peer in live_peers if peer["round_steps"]}
    if not manifest.is_pretraining or not steps:
        return ""
    min_steps, max_steps = MEASURED_ROUND_STEPS[0], MEASURED_ROUND_STEPS[-1]
    tested_range = f"The defaults were tested with {min_steps} to {max_steps} steps per round"
    fast_peers = sorted((name for name in steps if steps[name] > max_steps), key=steps.__getitem__)
    if fast_peers:
        factors = {
            name: math.ceil(steps[name] / max_steps) for name in fast_peers[-MAX_NAMED_PEERS:]
        }
        descriptions = [f"{name} ({steps[name]} steps) by {factors[name]}" for name in factors]
        return (
            f"{tested_range}. Peers that take more steps should rejoin and multiply their "
            f"--sft gradient_accumulation_steps: {', '.join(descriptions)}."
        )
    if max(steps.values()) < min_steps:
        return (
            f"{tested_range}, but the peers take at most {max(steps.values())}. "
            f"For a new run, pass --set rounds.inner_steps={min_steps} to 'init'."
        )
    return ""


def other_warnings(status: RunReport) -> list[str]:
    """Returns the active warnings, except the one that is displayed with the result table."""
    result_warning = status["result"] and status["result"]["warning"]
    return [warning for warning in status["warnings"].values() if warning != result_warning]


def _list_names(status: RunReport, flag: Literal["is_non_finite", "is_disk_full"]) -> str:
    names = [peer["name"] for peer in current_members(status["peers"]) if peer[flag]]
    return format_truncated_list(names, MAX_NAMED_PEERS)


def _non_finite_warning(status: RunReport) -> str:
    names = _list_names(status, "is_non_finite")
    return names and (
        f"These peers have paused, because their steps are not finite (NaN or overflow): {names}. "
        "If all peers are affected, the run's weights or learning rate are the likely cause. "
        "They retry after 'decentra rollback' or 'decentra stage'."
    )


def _full_disk_warning(status: RunReport) -> str:
    names = _list_names(status, "is_disk_full")
    return names and f"The disk is full on: {names}. Work there resumes once space is freed."


def _stall_warning(status: RunReport) -> str:
    if not status["is_stalled"]:
        return ""
    return f"The run has stalled after round {status['num_rounds']}: {status['waits_for']}"


def _lost_rounds_warning(status: RunReport) -> str:
    peers = [peer for peer in current_members(status["peers"]) if peer["rescued_round"]]
    if not peers:
        return ""
    peers.sort(key=itemgetter("is_trusted", "rescued_round"), reverse=True)
    claims = [f"{peer['name']} (round {peer['rescued_round']})" for peer in peers]
    folder = rescued_path(peers[0]["rescued_round"] or 0)
    return (
        "These peers report saved weights that are missing on this host, for example after a "
        f"restore from a backup: {format_truncated_list(claims, MAX_NAMED_PEERS)}. "
        "To discard the weights, "
        f"ask these peers to delete the folder '{folder.parent}' in their state directories. To "
        f"continue from them instead of the current weights, copy the folder {folder} of "
        f"{peers[0]['name']} here, stop the host, and run:\n"
        f"    decentra host RUN_DIR --take-over {folder.name}"
    )


def _idle_experts_warning(status: RunReport) -> str:
    if not status["num_idle_experts"]:
        return ""
    return (
        f"idle experts, summed over all layers: {status['num_idle_experts']}. Each receives less "
        "than 10% of the tokens that uniform routing would give it. If this persists, use a higher "
        "--sft router_aux_loss_coef in the next run"
    )


def _untrained_experts_warning(status: RunReport) -> str:
    has_trainers = any(peer["is_live"] and peer["experts"] for peer in status["peers"])
    if status["has_fixed_shares"] or status["is_stopping"] or not has_trainers:
        return ""
    experts = ", ".join(map(str, status["experts_without_peers"]))
    return experts and (
        f"experts that no peer trains: {experts}; the run continues, but they are not updated "
        "until they are assigned to a peer with enough memory"
    )


# All kinds of warning. Each function returns the warning's text, or "" if it does not apply.
# `decentra status`, the web page, the host's output and Prometheus all use this table.
WARNING_KINDS: dict[str, Callable[[RunReport], str]] = {
    "lost_rounds": _lost_rounds_warning,
    "disk_full": _full_disk_warning,
    "non_finite": _non_finite_warning,
    "divergence": itemgetter("divergence"),
    "no_improvement": itemgetter("no_improvement"),
    "stalled": _stall_warning,
    "idle_experts": _idle_experts_warning,
    "untrained_experts": _untrained_experts_warning,
    "clipping": itemgetter("clipping"),
    "coverage": lambda status: "\n".join(status["coverage_warnings"]),
    "exposure": itemgetter("exposure"),
    "round_length": itemgetter("round_length"),
    "few_rounds": itemgetter("few_rounds"),
    "mixed_bits": itemgetter("mixed_bits"),
    "left_out_rows": itemgetter("left_out_warning"),
    "own_data": itemgetter("own_data_warning"),
}
