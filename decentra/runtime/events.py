"""Defines which events are shown to users, and the messages for trainers and for the host.

An event is a structured log record with a name and fields. The message templates are formatted with
the event's fields. Events that are not listed in `EVENTS` are logged at debug level.
"""

from dataclasses import dataclass

REASON = "{reason}"


@dataclass(frozen=True)
class EventKind:
    """Describes how an event is displayed.

    Attributes:
        trainer: The message template for the user of a training loop. If it is empty, the event is
            not shown to that user.
        host: The message template for the host's terminal. If it is empty, the event's name and
            fields are shown.
        is_routine: Whether the event occurs in every healthy run, and is therefore hidden from the
            organiser.
        is_always_shown: Whether the event is exempt from the filter that drops repeated messages.
        resolves: The name of an earlier problem event that this event clears. For example,
            "relay-attached" resolves "relay-waiting".
    """

    trainer: str = ""
    host: str = ""
    is_routine: bool = False
    is_always_shown: bool = False
    resolves: str = ""


EVENTS = {
    "admitted": EventKind(is_routine=True),
    "audit-log": EventKind(trainer=REASON),
    "bootstrap-attached": EventKind(is_routine=True, resolves="bootstrap-waiting"),
    "bootstrap-waiting": EventKind(),
    "bounded": EventKind(trainer=REASON),
    "caught-up": EventKind(trainer="catching up from other peers while the host is offline"),
    "clock-skew": EventKind(trainer=REASON),
    "committed": EventKind(
        host="round {number} is complete; see the page or 'decentra status' for further rounds",
        resolves="disk-full",
    ),
    "damaged-file": EventKind(),
    "damaged-weights": EventKind(),
    "disk-error": EventKind(),
    "disk-full": EventKind(),
    "disk-state": EventKind(trainer=REASON, is_always_shown=True),
    "exposed": EventKind(trainer="privacy: {reason}", is_always_shown=True),
    "fetching-model": EventKind(),
    "finite-state": EventKind(trainer=REASON, is_always_shown=True),
    "identical-deltas": EventKind(trainer=REASON, host=REASON),
    "leaving": EventKind(is_routine=True),
    "log-forked": EventKind(trainer=REASON),
    "log-lost": EventKind(trainer=REASON),
    "log-restored": EventKind(),
    "memory-state": EventKind(trainer=REASON, host=REASON, is_always_shown=True),
    "new-stage": EventKind(trainer="the run is in {reason}", host="the run is in {reason}"),
    "operation-failed": EventKind(trainer=REASON),
    "optimizer-state-lost": EventKind(host=REASON),
    "p2p-died": EventKind(),
    "p2p-restarted": EventKind(),
    "peer-came": EventKind(host="{name} has joined ({num_peers} connected)"),
    "peer-left": EventKind(host="{name} has left ({num_peers} connected)"),
    "placed": EventKind(is_routine=True),
    "progress": EventKind(trainer=REASON, host=REASON, is_always_shown=True),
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
        is_always_shown=True,
    ),
    "router-state": EventKind(host=REASON, is_always_shown=True),
    "result": EventKind(host="the run's result is round {number}: {reason}", is_always_shown=True),
    "run-over": EventKind(host="the run has ended: {reason}", is_always_shown=True),
    "run-resumed": EventKind(host="the run has resumed"),
    "run-stopping": EventKind(host="the run is ending: {reason}", is_always_shown=True),
    "service-away": EventKind(
        trainer="the run's host is not responding; rounds resume when it is back"
    ),
    "service-connected": EventKind(
        trainer="the run's host is responding again", is_routine=True, resolves="service-away"
    ),
    "service-fault": EventKind(),
    "service-resumed": EventKind(host="restored the run from its log"),
    "service-started": EventKind(is_routine=True),
    "service-starting": EventKind(
        trainer="the run's host is starting; rounds continue once it has loaded its weights",
        is_routine=True,
    ),
    "guest": EventKind(trainer=REASON, is_always_shown=True),
    "published": EventKind(host=REASON, is_always_shown=True),
    "publishing-failed": EventKind(host=REASON),
    "share": EventKind(trainer=REASON, is_always_shown=True),
    "state-dir": EventKind(trainer=REASON),
    "still-serving": EventKind(
        trainer=REASON, host="{reason}\nTo get the model: {pull_command}", is_always_shown=True
    ),
    "through-host": EventKind(trainer=REASON),
    "tracker-failed": EventKind(host=REASON),
    "training": EventKind(trainer="takes part in the run"),
    "trial": EventKind(
        trainer="trial mode, because a step limit was set before round 1: no deltas are sent"
    ),
    "waiting": EventKind(trainer=REASON),
    "warning": EventKind(host="warning ({kind}): {reason}", is_always_shown=True),
    "warning-ended": EventKind(host="the warning ({kind}) no longer applies", is_always_shown=True),
    "weights-fetched": EventKind(is_routine=True),
    "weights-rescued": EventKind(trainer=REASON, is_always_shown=True),
}


def get_event_kind(event: str) -> EventKind:
    """Returns the display settings of an event, or the defaults for a debug event."""
    return EVENTS.get(event, EventKind())
