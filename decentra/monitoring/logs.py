"""The log lines of a process: one for each protocol event, and for people those that matter to
them. Decides nothing.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import time
from collections.abc import Callable, Mapping, MutableMapping
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any

import structlog

from decentra.auth.invite import without_invites
from decentra.errors import without_escapes

# Events for people who watch; all others are DEBUG.
_INFO = frozenset(
    {
        "training",
        "recovered",
        "service-connected",
        "service-away",
        "operation-failed",
        "damaged-file",
        "bootstrap-waiting",
        "bootstrap-attached",
        "p2p-crowded",
        "p2p-died",
        "p2p-restarted",
        "clock-skew",
        "merged",
        "disk-full",
        "log-restored",
        "log-lost",
        "returned",
        "run-over",
        "run-stopping",
        "service-fault",
        "admitted",
        "placed",
        "share",
        "renamed",
        "service-started",
        "service-resumed",
        "rejected",
        "waiting",
        "leaving",
        "stays",
        "hands-in",
        "progress-not-kept",
        "through-host",
        "damaged-weights",
        "fetching-model",
    }
)
_ENDS = {
    "service-connected": "service-away",
    "bootstrap-attached": "bootstrap-waiting",
    "merged": "disk-full",
}  # which event ends which state
_NUMBERS = re.compile(r"[0-9a-f]{8,}|[0-9.]+")
REMIND_S, MAX_KNOWN = 3600.0, 1000  # a lasting state is logged again after an hour


class Repeats:
    """A structlog processor that leaves out lines which say the same again while a state lasts;
    such lines differ in numbers only.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now, self._said = now, dict[tuple[str, str], float]()

    def __call__(self, _logger: Any, _name: str, fields: Any) -> Any:
        event, reason = (
            str(fields["event"]),
            str(fields.get("reason") or fields.get("detail") or ""),
        )
        if event in _ENDS:
            self._said = {key: at for key, at in self._said.items() if key[0] != _ENDS[event]}
        if reason and event not in ("returned", "share"):  # each of these is news
            key, now = (event, _NUMBERS.sub("#", reason)), self._now()
            if now < self._said.get(key, -REMIND_S) + REMIND_S:
                raise structlog.DropEvent
            if len(self._said) >= MAX_KNOWN:
                self._said.clear()
            self._said[key] = now
        return fields


_SECRET = frozenset({"token", "invite", "credentials", "seed", "run_key", "service_key", "key"})


def set_up_logging(*, is_verbose: bool, is_json: bool) -> None:
    """structlog to stderr: colours on a terminal, JSON lines on request. Foreign libraries stay
    quiet unless they warn.
    """
    level = logging.DEBUG if is_verbose else logging.INFO
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr, format="%(name)s: %(message)s")
    renderer: Any = (
        structlog.processors.JSONRenderer()
        if is_json
        else structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), pad_event_to=16)
    )
    structlog.configure(
        processors=[
            *(() if is_verbose else (Repeats(),)),
            *(() if is_verbose or is_json else (_OneRecovery(),)),
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            lambda _logger, _name, fields: redacted(fields),
            structlog.processors.TimeStamper(fmt="iso" if is_json else "%H:%M:%S", utc=is_json),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=False,
    )


class _OneRecovery:
    """A newcomer recovers each fragment; for people the first of them speaks for all."""

    def __init__(self) -> None:
        self._fragment: str | None = None

    def __call__(self, _logger: Any, _name: str, fields: Any) -> Any:
        if fields["event"] == "recovered":
            self._fragment = self._fragment or fields["fragment"]
            if fields["fragment"] != self._fragment:
                raise structlog.DropEvent
        return fields


def redacted(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Without keys, tokens, invites and escapes for the terminal."""
    return {name: "***" if name in _SECRET else _redact(value) for name, value in fields.items()}


def _redact(value: Any) -> Any:
    return without_escapes(without_invites(value)) if isinstance(value, str) else value


class LogEvents:
    """The Events port over structlog."""

    def __init__(self, **bound: Any) -> None:
        self._log = structlog.get_logger().bind(**bound)

    def emit(self, event: str, **fields: Any) -> None:
        self._log.log(logging.INFO if event in _INFO else logging.DEBUG, event, **fields)


# ---------------------------------------------------------------- beside a training loop

LOG_FILE, MAX_LOG_BYTES = "log", 5_000_000
TAKES_PART = "takes part in the run"
_LINES = {
    "training": TAKES_PART,
    "service-away": "the run's host does not answer; training goes on, and so do exchanges when it is back",
    "service-connected": "the run's host answers again",
    **dict.fromkeys(
        ("stays", "waiting", "operation-failed", "doubt", "clock-skew", "through-host", "hands-in"),
        "{reason}",
    ),
    "share": "{reason}",
    "renamed": "{reason}",
    "returned": "the run goes on from other weights: {reason}",
}


class FewLines:
    """A structlog processor: a plain line for what the user of a training loop should know, the
    same one once.
    """

    def __init__(self) -> None:
        # it is no news at the start
        self._last: dict[str, str] = {"service": _LINES["service-connected"]}

    def __call__(self, _logger: object, _level: str, fields: Mapping[str, Any]) -> str:
        event = str(fields["event"])
        kind = "service" if event in ("service-away", "service-connected") else event
        line = _LINES.get(event, "").format(reason=fields.get("reason") or fields.get("detail"))
        if not line or (self._last.get(kind) == line and event != "returned"):
            raise structlog.DropEvent
        self._last[kind] = line
        return f"decentra: {fields.get('peer', 'this peer')}: {_redact(line)}"


class LogFile(RotatingFileHandler):
    """A structlog processor: all events as JSON lines in a file, of which the older half goes when
    it is full.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, maxBytes=MAX_LOG_BYTES, backupCount=1, delay=True)

    def __call__(
        self, _logger: object, _level: str, fields: MutableMapping[str, Any]
    ) -> MutableMapping[str, Any]:
        line = json.dumps({"time": round(time.time(), 3), **redacted(fields)}, default=str)
        self.handle(logging.makeLogRecord({"msg": line}))
        return fields

    def handleError(self, record: logging.LogRecord) -> None:
        """A full disk, or a folder that is not there yet, must not end the peer."""


def log_few_lines(file: Path) -> None:
    """Few for people, and all events in ``file``; ``--verbose`` and ``--log-json`` print all."""
    structlog.configure(
        processors=[LogFile(file), FewLines()],
        logger_factory=structlog.PrintLoggerFactory(file=sys.stderr),
    )
