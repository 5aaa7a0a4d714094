"""Describes a status report in sentences, for the terminal and the web page."""

from collections.abc import Sequence

from decentra.deltas.verdicts import Verdict
from decentra.ids import PeerId, format_experts
from decentra.monitoring.report import PeerReport, RunReport
from decentra.protocol.messages import Route
from decentra.runtime.units import format_rounds, format_truncated_list, pluralise

MAX_NAMED_PEERS = 16  # maximum number of peers listed in one sentence
# Why a guest's latest delta did not count.
VERDICT_REASONS = frozendict(
    {
        Verdict.ON_PROBATION: "too few of its deltas have agreed with the members' so far",
        Verdict.NO_REFERENCE: "it takes two members to check a guest against",
        Verdict.TOO_SHORT: "its deltas are far shorter than the members'",
        Verdict.DISAGREES: "its deltas do not agree with the members'; it may use other data or "
        "settings, or be much slower",
        Verdict.COPIES: "its deltas resemble those of other guests too closely",
    }
)


def headline(status: RunReport) -> str:
    """Returns a summary of the run's state and its latest evaluation results."""
    sentences = [_describe_state(status), _describe_pass(status), status["evaluation"]]
    return " ".join(sentence for sentence in sentences if sentence)


def describe_standing(peer: PeerReport) -> str:
    """Returns whether a trainer is a member or a guest, in a run that judges its guests."""
    if peer["role"] != "trainer":
        return ""
    if peer["absence"] == "revoked":
        return "revoked"
    return "member" if peer["verdict"] is None else f"guest: {peer['verdict']}"


def describe_guests(status: RunReport) -> list[str]:
    """Returns lines that say how many connected guests count, and why the others do not."""
    trainers = [peer for peer in status["peers"] if peer["role"] == "trainer"]
    guests = [peer for peer in trainers if peer["verdict"] and peer["is_live"]]
    if not guests or status["is_over"]:
        return []
    num_counting = sum(peer["verdict"] == Verdict.COUNTS for peer in guests)
    lines = [f"Connected guests whose work counts: {num_counting} of {len(guests)}."]
    for verdict, reason in VERDICT_REASONS.items():
        if names := [peer["name"] for peer in guests if peer["verdict"] == verdict]:
            lines.append(f"{verdict} ({reason}): {format_truncated_list(names, MAX_NAMED_PEERS)}")
    return lines


def describe_stages(status: RunReport) -> list[str]:
    """Returns a line per stage if there are several, and a line listing any kept checkpoints."""
    lines = [stage["description"] for stage in status["stages"]] if status["stages"][1:] else []
    if status["stages"] and any(status["kept_rounds"]):
        retained = format_rounds([number for number in status["kept_rounds"] if number])
        lines.append(
            f"Checkpoints for 'decentra pull --round' and 'decentra rollback --to': {retained}."
        )
    return lines


def _describe_pass(status: RunReport) -> str:
    if status["num_passes"] is None:
        return ""
    num_complete, thousandths = divmod(int(1000 * status["num_passes"]), 1000)
    return f"Pass {num_complete + 1} over the dataset: {thousandths / 10:.1f}% read."


def _describe_state(status: RunReport) -> str:
    rounds_done = f"{pluralise(status['num_rounds'], 'round')} done"
    if status["is_over"]:
        return f"The run is finished, with {rounds_done}. 'decentra pull' downloads the model."
    if status["is_host_away"]:
        return f"The host is unreachable; this status is from {status['view_of']}. {rounds_done}."
    if status["is_stopping"]:
        return f"The run is ending. {rounds_done}."

    trainers = [peer for peer in status["peers"] if peer["role"] == "trainer" and peer["is_live"]]
    finite = [peer for peer in trainers if not peer["is_non_finite"]]
    states = [peer["state"] for peer in finite if peer["position"] > 0]
    num_training = sum(state not in ("done", "waiting", "excused") for state in states)
    num_downloading = sum(peer["position"] == 0 for peer in trainers)
    if num_training:
        subject = (
            "1 peer is training" if num_training == 1 else f"{num_training} peers are training"
        )
        return f"{subject}. {rounds_done}."
    if num_downloading == 1:
        return f"1 peer is downloading the model. {rounds_done}."
    if num_downloading:
        return f"{num_downloading} peers are downloading the model. {rounds_done}."
    if "waiting" in states:
        return f"The connected peers are waiting. {rounds_done}."
    if len(finite) < len(trainers):
        return f"The connected peers have paused. {rounds_done}."
    return f"No peer is training. {rounds_done}; training continues when a peer joins."


def describe_traffic(live_peers: Sequence[PeerReport], host: PeerId) -> str:
    """Returns a note if the host is the only reducer or peers use a relay, otherwise ""."""
    routes = [peer["route"] for peer in live_peers]
    reducers = [peer["peer"] for peer in live_peers if peer["num_reduced_fragments"]]
    sentences = []
    if reducers == [host]:
        sentences.append("The host is the only reducer, so it receives all deltas.")
    if num_relayed := routes.count(Route.RELAYED):
        sentences.append(f"A relay carries traffic for {pluralise(num_relayed, 'peer')}.")
    return " ".join(sentences)


def describe_shares(status: RunReport) -> str:
    """Returns the owners of the experts as text, or "" if experts have no fixed owners."""
    owners = [f"{share['name']} {format_experts(share['experts'])}" for share in status["shares"]]
    sentences = []
    if owners:
        sentences.append(
            f"Owners of experts: {format_truncated_list(owners, MAX_NAMED_PEERS, '; ')}."
        )
    if status["experts_without_owner"]:
        ownerless = format_experts(status["experts_without_owner"])
        sentences.append(f"Experts without an owner keep the base model's weights: {ownerless}.")
    return " ".join(sentences)
