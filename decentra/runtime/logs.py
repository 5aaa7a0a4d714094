"""Formats events as log lines, and filters out repeated and debug events.

An event is a structured log record with a name and fields. Most events have a `reason` field with a
human-readable explanation. The `events` module defines which events are shown to users.
"""

import json
import logging
import re
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any

import structlog
from structlog.typing import EventDict, Processor

from decentra.errors import without_escapes, without_invites
from decentra.runtime.events import EVENTS, get_event_kind

LOG_FILE = "log"
MAX_LOG_BYTES = 5_000_000
REMINDER_INTERVAL_S = 3600.0  # a persistent condition is logged again after this time
MAX_REMEMBERED_LINES = 1000

_SECRET_FIELDS = frozenset(
    {"token", "invite", "credentials", "seed", "run_key", "service_key", "key"}
)
_NUMBER = re.compile(r"[0-9a-f]{8,}|[0-9.]+")


class LogEvents:
    """Implements `EventSink` with structlog. Keyword arguments are added to every line."""

    def __init__(self, **context: Any) -> None:
        self._logger = structlog.get_logger().bind(**context)

    def emit(self, event: str, **fields: Any) -> None:
        level = logging.INFO if event in EVENTS else logging.DEBUG
        self._logger.log(level, event, **fields)


def set_up_logging(*, is_verbose: bool, is_json: bool) -> None:
    """Logs events to stderr. Other libraries are logged only at WARNING level and above.

    Args:
        is_verbose: Also log DEBUG events and repeated lines.
        is_json: Write JSON lines instead of text.
    """
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr, format="%(name)s: %(message)s")

    processors: list[Processor] = []
    if not is_verbose:
        processors.append(RepeatFilter())
    if not is_verbose and not is_json:
        processors.append(_RecoveryFilter())
    processors.append(structlog.contextvars.merge_contextvars)
    processors.append(structlog.processors.add_log_level)
    processors.append(lambda _logger, _level, fields: redacted(fields))
    if is_json:
        processors.append(structlog.processors.TimeStamper(fmt="iso", utc=True))
        processors.append(structlog.processors.JSONRenderer())
    else:
        has_colours = sys.stderr.isatty()
        processors.append(structlog.processors.TimeStamper(fmt="%H:%M:%S", utc=False))
        processors.append(structlog.dev.ConsoleRenderer(colors=has_colours, pad_event_to=16))

    level = logging.DEBUG if is_verbose else logging.INFO
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=False,
    )


def set_up_trainer_logging(file: Path) -> None:
    """Prints a training loop's user-facing events, and logs all events to `file`."""
    structlog.configure(
        processors=[LogFile(file), TrainerLogRenderer()],
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
    )


def log_to_file(file: Path, event: str, **fields: Any) -> None:
    """Appends one event to `file` without changing the user's logging setup. Ignores I/O errors."""
    with suppress(OSError), closing(LogFile(file)) as log_file:
        log_file(None, "debug", {"event": event, **fields})


def set_up_plain_logging(renderer: Callable[..., str] | None = None) -> None:
    """Prints events as plain sentences. The default renderer suits short commands like `pull`."""
    set_up_logging(is_verbose=False, is_json=False)
    structlog.configure(processors=[RepeatFilter(), renderer or _render_plain])


def _render_plain(_logger: object, _level: str, raw_fields: Mapping[str, Any]) -> str:
    fields = redacted(raw_fields)
    event = fields["event"]
    reason = _describe_reason(fields)
    if event == "fetching-model":
        return f"downloading {fields['file']}: part {fields['part']}"
    if "what" in fields:
        return f"error while {fields['what']}: {reason}"
    return reason or event


def redacted(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns an event's fields without keys, tokens, invites and terminal escapes."""
    return {
        name: "***" if name in _SECRET_FIELDS else _redact_value(value)
        for name, value in fields.items()
    }


def _redact_value(value: Any) -> Any:
    if isinstance(value, str):
        return without_escapes(without_invites(value))
    return value


def _describe_reason(fields: Mapping[str, Any]) -> str:
    return str(fields.get("reason") or fields.get("detail") or "")


# ---------------------------------------------------------------- structlog processors


class RepeatFilter:
    """Drops an event that was recently logged with the same reason, ignoring numbers."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._logged_at_s: dict[tuple[str, str], float] = {}  # by event and reason

    def __call__(self, _logger: object, _level: str, fields: EventDict) -> EventDict:
        event = str(fields["event"])
        kind = get_event_kind(event)
        if kind.resolves:
            self._forget(kind.resolves)
        reason = _describe_reason(fields)
        if not reason or kind.is_always_shown:
            return fields

        key = (event, _NUMBER.sub("#", reason))
        now_s = self._now()
        logged_at_s = self._logged_at_s.get(key)
        if logged_at_s is not None and now_s < logged_at_s + REMINDER_INTERVAL_S:
            raise structlog.DropEvent
        if len(self._logged_at_s) >= MAX_REMEMBERED_LINES:
            self._logged_at_s.clear()
        self._logged_at_s[key] = now_s
        return fields

    def _forget(self, event: str) -> None:
        self._logged_at_s = {
            key: time_s for key, time_s in self._logged_at_s.items() if key[0] != event
        }


class _RecoveryFilter:
    """Logs "weights-fetched" for only one fragment.

    A new peer downloads every fragment, which would otherwise produce one line per fragment.
    """

    def __init__(self) -> None:
        self._first_fragment: str | None = None

    def __call__(self, _logger: object, _level: str, fields: EventDict) -> EventDict:
        if fields["event"] != "weights-fetched":
            return fields
        if self._first_fragment is None:
            self._first_fragment = fields["fragment"]
        if fields["fragment"] != self._first_fragment:
            raise structlog.DropEvent
        return fields


class TrainerLogRenderer:
    """Renders a training loop's user-facing events as plain lines, without repeats."""

    def __init__(self) -> None:
        # Suppress the first "service-connected" message, which only matters after an outage.
        self._last_messages = {"service": EVENTS["service-connected"].trainer}
        self._drop_repeated_failure = RepeatFilter()

    def __call__(self, _logger: object, _level: str, fields: Mapping[str, Any]) -> str:
        event = str(fields["event"])
        if event == "operation-failed":  # several operations may fail in turn, for the same cause
            self._drop_repeated_failure(_logger, _level, dict(fields))
        message = get_event_kind(event).trainer.format(reason=_describe_reason(fields))
        topic = "service" if event in ("service-away", "service-connected") else event
        is_repeat = self._last_messages.get(topic) == message and event != "rolled-back"
        is_trial = event == "training" and "trial" in self._last_messages
        if not message or is_repeat or is_trial:
            raise structlog.DropEvent
        self._last_messages[topic] = message
        peer = fields.get("peer", "this peer")
        return f"decentra: {peer}: {_redact_value(message)}"


class LogFile(RotatingFileHandler):
    """Writes every event as a JSON line, rotating between two files of up to `MAX_LOG_BYTES`."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, maxBytes=MAX_LOG_BYTES, backupCount=1, delay=True)

    def __call__(self, _logger: object, _level: str, fields: EventDict) -> EventDict:
        record = {"time": round(time.time(), 3), **redacted(fields)}
        line = json.dumps(record, default=str)
        self.handle(logging.makeLogRecord({"msg": line}))
        return fields

    def handleError(self, record: logging.LogRecord) -> None:
        """Ignores the error, because a full disk or a missing folder must not crash the peer."""
