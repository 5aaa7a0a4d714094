"""The results of checks, and the exit code that follows from them. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any

from decentra.errors import DecentraError, ExitCode, Unreachable


class Level(StrEnum):
    """How serious a finding is."""

    OK = "ok"
    WARN = "warn"  # it works, but not well; the exit code stays 0
    FAIL = "fail"
    UNREACHABLE = "unreachable"  # another machine does not answer


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Attributes:
        check: What was checked.
        level: How serious the result is.
        detail: What the check found.
        fix: One command or action that solves the problem. Empty if there is no problem.
    """

    check: str
    level: Level
    detail: str
    fix: str = ""


def failure(check: str, error: DecentraError | OSError | ImportError, fix: str) -> Finding:
    """Returns the finding for a check that ended with an error."""
    level = Level.UNREACHABLE if isinstance(error, Unreachable) else Level.FAIL
    return Finding(check, level, str(error) or type(error).__name__, fix)


def exit_code(findings: Iterable[Finding]) -> ExitCode:
    """Returns the exit code for a report. An unreachable machine outranks other failures."""
    levels = {finding.level for finding in findings}
    if Level.UNREACHABLE in levels:
        return ExitCode.UNREACHABLE
    if Level.FAIL in levels:
        return ExitCode.FAILED
    return ExitCode.OK


def to_json(findings: Sequence[Finding]) -> dict[str, Any]:
    """Returns what `decentra doctor --json` prints."""
    code = exit_code(findings)
    return {
        "ok": code is ExitCode.OK,
        "exit_code": int(code),
        "checks": [asdict(finding) for finding in findings],
    }
