"""One run in a lab: the organiser's host and its peers as real ``decentra`` processes, their output
and the run's log. Decides nothing about networks.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

from lab import Lab

from decentra.ids import FragmentId
from decentra.protocol import log
from decentra.runs.create_pretraining import create
from decentra.runtime.event_loop import die_with_parent
from decentra.storage.log_store import LogStore
from tests.altered import PLAIN
from tests.e2e.nursery import Forked, fork

ROOT = Path(__file__).parents[2]
LOOK_S = 0.2
END_S = 20.0
ORGANISER = "org"
BOOTSTRAP_PORT, SERVICE_PORT = 7410, 7411

TINY = (
    "name=netlab",
    "model.config.hidden_size=32",
    "model.config.num_hidden_layers=2",
    "model.config.num_attention_heads=2",
    "model.config.num_key_value_heads=1",
    "model.config.head_dim=16",
    "model.config.moe_intermediate_size=32",
    "model.config.num_experts=4",
    "data.seq_len=64",
    "data.bytes_per_domain=65536",
    "data.held_out_bytes=4096",
    "train.batch_size=4",
    "train.warmup_steps=2",
    "rounds.inner_steps=5",
    "rounds.cut_off_s=15",
    "rounds.merge_s=15",
    "rounds.heartbeat_s=1",
    "rounds.lease_s=5",
    "rounds.rollback_s=30",
)


@dataclass
class Child:
    """One process with its output in files. ``events`` is its structured log so far."""

    name: str
    args: Sequence[str]  # of decentra
    lab: Lab
    folder: Path
    is_forked: bool = False
    module: tuple[str, ...] = PLAIN
    process: subprocess.Popen[bytes] | Forked | None = None
    _events: list[dict[str, Any]] = field(default_factory=list)
    _num_read_bytes: int = 0

    def start(self) -> None:
        env = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
            "HOME": str(self.folder),
        }
        with open(self.out, "ab") as out, open(self.err, "ab") as log:
            if self.is_forked and self.module == PLAIN:
                self.process = fork(
                    self.args,
                    out.fileno(),
                    log.fileno(),
                    env,
                    namespace=self.lab.namespace(self.name),
                )
                if self.process is not None:
                    return
            command = self.lab.command(self.name, [sys.executable, *self.module, *self.args])
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=log,
                env=env,
                cwd=ROOT,
                start_new_session=True,
                preexec_fn=die_with_parent,
            )

    @property
    def out(self) -> Path:
        return self.folder / f"{self.name}.out"

    @property
    def err(self) -> Path:
        return self.folder / f"{self.name}.log"

    @property
    def status(self) -> int | None:
        """How it ended; None while it runs or before it was started."""
        return self.process.poll() if self.process is not None else None

    def send(self, number: signal.Signals) -> None:
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(number)

    def end(self, patience_s: float = END_S) -> int | None:
        """Ask it to leave, insist after ``patience_s``."""
        if self.process is None:
            return None
        self.send(signal.SIGINT)
        try:
            return self.process.wait(patience_s)
        except subprocess.TimeoutExpired:
            self.send(signal.SIGKILL)
            return self.process.wait(patience_s)

    def end_now(self) -> None:
        """Kill it: it has no time to say or save anything."""
        self.send(signal.SIGKILL)
        if self.process is not None:
            self.process.wait(END_S)
        self.out.unlink(missing_ok=True)

    def events(self, *names: str) -> list[dict[str, Any]]:
        """Log lines whose event is one of ``names``, all when none is given."""
        with open(self.err, "rb") as log:
            log.seek(self._num_read_bytes)
            whole, newline, _ = log.read().rpartition(b"\n")
        self._num_read_bytes += len(whole + newline)
        self._events += [json.loads(line) for line in whole.splitlines() if line.startswith(b"{")]
        return [event for event in self._events if not names or event["event"] in names]

    def said(self) -> dict[str, Any]:
        """The last JSON object on its stdout, empty when there is none."""
        lines = (
            [
                line
                for line in self.out.read_text().splitlines()
                if line.startswith("{") and line.endswith("}")
            ]
            if self.out.exists()
            else []
        )
        return dict(json.loads(lines[-1])) if lines else {}

    def story(self, num_lines: int = 15) -> str:
        lines = (
            self.err.read_text(errors="replace").splitlines()[-num_lines:]
            if self.err.exists()
            else []
        )
        return "\n".join([f"--- {self.name} (status {self.status})", *lines])


@dataclass
class Crew:
    """``with Crew(lab, folder, settings) as crew``: makes the run; every process ends with the
    block.

    ``is_forked``: processes start without their first seconds, where nobody measures how soon they
    are there. ``module``: see ``altered``.
    """

    lab: Lab
    folder: Path
    settings: Sequence[str] = ()
    module: tuple[str, ...] = PLAIN
    is_forked: bool = False
    host: Child = field(init=False)
    peers: dict[str, Child] = field(init=False, default_factory=dict)

    def __enter__(self) -> Crew:
        create(self.run, None, [*TINY, *self.settings])
        where = [
            "--address",
            self.lab.address(ORGANISER),
            "--bootstrap-port",
            str(BOOTSTRAP_PORT),
            "--service-port",
            str(SERVICE_PORT),
        ]
        self.host = self._child(ORGANISER, ["host", str(self.run), *where, "--json"])
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for child in self.children():
            child.send(signal.SIGINT)
        for child in self.children():
            child.end(5.0 if error else END_S)

    @property
    def run(self) -> Path:
        return self.folder / "run"

    def children(self) -> Iterator[Child]:
        yield self.host
        yield from self.peers.values()

    # ------------------------------------------------------------ processes

    def start_host(self) -> str:
        """Start the organiser's host and return its invite once it is ready."""
        self.host.start()
        self.until(lambda: "invite" in self.host.said(), 60, "the host prints an invite")
        return str(self.host.said()["invite"])

    def join(self, name: str, invite: str, *options: str) -> Child:
        """A trainer on the host of the lab that has its name."""
        args = [
            "join",
            invite,
            "--name",
            name,
            "--dir",
            str(self.folder / name),
            "--json",
            *options,
        ]
        child = self.peers.setdefault(name, self._child(name, args))
        child.start()
        return child

    def stop_run(self) -> None:
        """The organiser ends the run."""
        line = self.lab.command(
            ORGANISER, [sys.executable, "-m", "decentra.cli.main", "stop", str(self.run)]
        )
        done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr

    def _child(self, name: str, args: Sequence[str]) -> Child:
        return Child(
            name,
            [*args, "--verbose", "--log-json"],
            self.lab,
            self.folder,
            self.is_forked,
            self.module,
        )

    # ------------------------------------------------------------ waiting

    def until(self, condition: Callable[[], bool], timeout_s: float, what: str) -> None:
        """Wait for ``condition``; fails at the deadline, or at once when a process failed, with
        everybody's last words.
        """
        deadline = time.monotonic() + timeout_s
        while not condition():
            failed = [child.name for child in self.children() if (child.status or 0) > 0]
            stories = "\n".join(child.story() for child in self.children())
            assert not failed, f"{', '.join(failed)} failed while waiting until {what}\n{stories}"
            assert time.monotonic() < deadline, f"not within {timeout_s:g} s: {what}\n{stories}"
            time.sleep(LOOK_S)

    def num_commits(self, num_peers: int = 1) -> int:
        """Rounds since the first start of the host with deltas of so many peers or more."""
        return sum(event["num_peers"] >= num_peers for event in self.host.events("merged"))

    def until_over(self, timeout_s: float) -> dict[str, dict[str, Any]]:
        """Wait until every peer left by itself; what each says it did. Ends the host."""
        peers = self.peers.values()
        self.until(
            lambda: all(child.status is not None for child in peers),
            timeout_s,
            "every peer has left",
        )
        assert {child.name: child.status for child in peers} == dict.fromkeys(self.peers, 0)
        assert self.host.end() == 0, self.host.story()
        return {name: child.said() for name, child in self.peers.items()}

    # ------------------------------------------------------------ afterwards

    def entries(self) -> list[log.LogEntry]:
        """The checked log of the host, which must have ended."""
        journal, chain = LogStore(self.run / "host" / "log.db"), log.HashChain()
        try:
            return [chain.accept(log.line_of(signed)) for signed in journal.read(0, 1 << 30)]
        finally:
            journal.close()


def contributors(lines: Sequence[log.LogEntry], fragment: str) -> list[frozenset[str]]:
    """Of each merge that moved the fragment, the peers whose deltas are in it."""
    found = []
    for line in lines:
        for move in line.entry.moves if isinstance(line.entry, log.Commit) else ():
            if move.fragment == fragment:
                found.append(frozenset(line.entry.senders[index].peer for index in move.senders))
    return found


def last_weights(lines: Sequence[log.LogEntry]) -> dict[str, str]:
    """Digest of every fragment's weights at the end."""
    fragment_states: dict[FragmentId, log.FragmentState] = {}
    for line in lines:
        fragment_states |= log.after(fragment_states, line.number, line.entry)
    return {fragment: one.weights for fragment, one in fragment_states.items()}
