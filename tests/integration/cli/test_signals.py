"""Ctrl-C: a command that only reads or computes ends with 130 and one line; a peer or a host is
asked to leave, and a second Ctrl-C ends it at once.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest
from interrupted import interrupted

HEAD = """
import asyncio, signal, sys
from decentra.runtime.event_loop import run_main
"""
STUBBORN = (
    HEAD
    + """
async def stubborn(stop):
    print("ready", flush=True)
    await stop.event.wait()
    print("asked:", stop.reason, flush=True)
    await asyncio.sleep(60)
run_main(stubborn)
"""
)
OBEDIENT = (
    HEAD
    + """
async def obedient(stop):
    print("ready", flush=True)
    await stop.event.wait()
    return stop.reason
print("left:", run_main(obedient), flush=True)
"""
)
# Two tasks fail at once: the user sees the failure that is ours, not the group.
FAILING = (
    HEAD
    + """
from decentra.errors import Unreachable
async def fail(error):
    raise error
async def main(stop):
    async with asyncio.TaskGroup() as group:
        group.create_task(fail(ValueError("a bug")))
        group.create_task(fail(Unreachable("nobody answers")))
try:
    run_main(main)
except Unreachable as error:
    print("caught:", error)
"""
)


# A library that swallows the interrupt and goes on.
DEAF = """
from decentra.runtime import interrupts as interrupt
interrupt.listen()
while True:
    try:
        print("ready", flush=True)
        while True:
            pass
    except KeyboardInterrupt:
        pass
"""


def start(code: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )


def next_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


@pytest.mark.parametrize(
    ("number", "word"), [(signal.SIGINT, "Ctrl-C"), (signal.SIGTERM, "SIGTERM")]
)
def test_the_first_signal_asks(number: signal.Signals, word: str) -> None:
    with start(OBEDIENT) as process:
        assert next_line(process) == "ready"
        process.send_signal(number)
        assert next_line(process) == f"left: {word}"
        assert process.wait(30) == 0


def test_under_nohup_a_closed_terminal_ends_nothing() -> None:
    with subprocess.Popen(
        ["nohup", sys.executable, "-c", OBEDIENT],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert next_line(process) == "ready"
        process.send_signal(signal.SIGHUP)
        process.send_signal(signal.SIGINT)
        assert next_line(process) == "left: Ctrl-C"


def test_the_second_ctrl_c_ends_at_once() -> None:
    with start(STUBBORN) as process:
        assert next_line(process) == "ready"
        process.send_signal(signal.SIGINT)
        assert next_line(process) == "asked: Ctrl-C"
        assert process.poll() is None, "the first Ctrl-C only asks"
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 130
        assert process.stderr is not None
        assert "Traceback" not in process.stderr.read()


def test_of_several_failures_the_users_one_is_told() -> None:
    with start(FAILING) as process:
        out, err = process.communicate(timeout=30)
        assert (process.returncode, out.strip()) == (0, "caught: nobody answers"), err


# among the first that are loaded, and the slowest
@pytest.mark.parametrize("module", ["typer", "torch"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_command_is_interrupted_while_it_loads(
    module: str, number: signal.Signals, tmp_path: Path
) -> None:
    done = interrupted("import", module, number, "init", str(tmp_path / "run"))
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "decentra: interrupted\n")
    assert not (tmp_path / "run").exists()


def test_a_command_ends_though_a_library_swallowed_the_interrupt() -> None:
    with start(DEAF) as process:
        assert next_line(process) == "ready"
        process.send_signal(signal.SIGINT)
        assert next_line(process) == "ready"
        assert process.wait(30) == 130
