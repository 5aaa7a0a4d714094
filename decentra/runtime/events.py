"""The events that people see, and how each screen words them. All others are for debugging."""

from __future__ import annotations

from dataclasses import dataclass

REASON = "{reason}"


@dataclass(frozen=True)
class EventKind:
    """How an event is shown.

    Attributes:
        trainer: The line for the user of a training loop. Without one, they see nothing.
        host: The line on the host's screen. The default is the event's name and fields.
        is_routine: Every healthy run has it, so the organiser sees nothing.
        is_always_news: It is shown even with the same reason as the last time.
        resolves: It ends the state that this other event reports.
    """

    trainer: str = ""
    host: str = ""
    is_routine: bool = False
    is_always_news: bool = False
    resolves: str = ""


EVENTS = {
    "admitted": EventKind(is_routine=True),
    "bootstrap-attached": EventKind(is_routine=True, resolves="bootstrap-waiting"),
    "bootstrap-waiting": EventKind(),
    "bounded": EventKind(trainer=REASON),
    "caught-up": EventKind(trainer="catches up with other peers while the host is away"),
    "clock-skew": EventKind(trainer=REASON),
    "committed": EventKind(
        host="round {number} is done; the page and 'decentra status' show the next ones",
        resolves="disk-full",
    ),
    "damaged-file": EventKind(),
    "damaged-weights": EventKind(),
    "disk-full": EventKind(),
    "disk-state": EventKind(trainer=REASON, is_always_news=True),
    "fetching-model": EventKind(),
    "finite-state": EventKind(trainer=REASON, is_always_news=True),
    "identical-deltas": EventKind(trainer=REASON, host=REASON),
    "leaving": EventKind(is_routine=True),
    "log-forked": EventKind(trainer=REASON),
    "log-lost": EventKind(trainer=REASON),
    "log-restored": EventKind(),
    "memory-state": EventKind(trainer=REASON, host=REASON, is_always_news=True),
    "new-stage": EventKind(trainer="the run is in {reason}", host="the run is in {reason}"),
    "operation-failed": EventKind(trainer=REASON),
    "optimizer-state-lost": EventKind(host=REASON),
    "p2p-died": EventKind(),
    "p2p-restarted": EventKind(),
    "peer-came": EventKind(host="{name} has joined ({num_peers} connected)"),
    "peer-left": EventKind(host="{name} has left ({num_peers} connected)"),
    "placed": EventKind(is_routine=True),
    "progress": EventKind(trainer=REASON, host=REASON, is_always_news=True),
    "progress-not-saved": EventKind(),
    "reading-folder": EventKind(),
    "reading-peers": EventKind(),
    "rejected": EventKind(),
    "relay-attached": EventKind(host=REASON, resolves="relay-waiting"),
    "relay-waiting": EventKind(host=REASON),
    "renamed": EventKind(trainer=REASON),
    "residual-lost": EventKind(host=REASON),
    "rolled-back": EventKind(
        trainer="the run was rolled back to other weights: {reason}",
        host="the run was rolled back: {reason}",
        is_always_news=True,
    ),
    "router-state": EventKind(host=REASON, is_always_news=True),
    "result": EventKind(host="its result is round {number}: {reason}", is_always_news=True),
    "run-over": EventKind(host="the run has ended: {reason}", is_always_news=True),
    "run-resumed": EventKind(host="the run is resumed"),
    "run-stopping": EventKind(host="the run is ending: {reason}", is_always_news=True),
    "service-away": EventKind(
        trainer="the run's host does not answer; rounds resume when it is back"
    ),
    "service-connected": EventKind(
        trainer="the run's host answers again", is_routine=True, resolves="service-away"
    ),
    "service-fault": EventKind(),
    "service-resumed": EventKind(host="the run continues from its log"),
    "service-started": EventKind(is_routine=True),
    "service-starting": EventKind(
        trainer="the run's host is starting; rounds go on when it has loaded its weights",
        is_routine=True,
    ),
    "share": EventKind(trainer=REASON, is_always_news=True),
    "state-dir": EventKind(trainer=REASON),
    "still-serving": EventKind(
        trainer=REASON, host="{reason}\nTo get the model: {pull_command}", is_always_news=True
    ),
    "through-host": EventKind(trainer=REASON),
    "training": EventKind(trainer="takes part in the run"),
    "trial": EventKind(
        trainer="makes a trial, since it has a limit of steps before round 1: it sends no delta"
    ),
    "waiting": EventKind(trainer=REASON),
    "warning": EventKind(host="warning ({kind}): {reason}", is_always_news=True),
    "warning-ended": EventKind(host="the warning ({kind}) has ended", is_always_news=True),
    "weights-fetched": EventKind(is_routine=True),
    "weights-rescued": EventKind(trainer=REASON, is_always_news=True),
}


def kind_of(event: str) -> EventKind:
    """Returns how to show any event, also one for debugging."""
    return EVENTS.get(event, EventKind())
