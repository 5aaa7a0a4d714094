"""Starts, watches and ends real `decentra` processes, and checks that they leave nothing behind."""

import base64
import json
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from signal import SIGINT
from typing import Any, BinaryIO, Self

import psutil

from decentra.ids import FragmentId
from decentra.protocol import fragment_progress, log
from decentra.protocol.auth.invite import parse_invite
from decentra.protocol.auth.keys import load_key
from decentra.protocol.log_encoding import HashChain, NumberedEntry, parse_link, without_signature
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import die_with_parent
from decentra.storage.log_store import LogStore
from tests.support.command_line import CLI_MODULE, MANY_USES, data_options, loopback_options
from tests.support.event_log import Event, EventLog
from tests.support.fork_server import ForkedProcess, ForkRequest, fork
from tests.support.in_process import decentra
from tests.support.public_interface import check_json_keys
from tests.support.runs import ENDLESS, scratch_run

DEADLINE_S = 60.0  # a loaded machine imports torch slowly
LEFTOVER_S = 6.0  # p2pd ends by itself within 3 s after its parent is killed
POLL_S = 0.1
STATUS_POLL_S = 0.3  # each query opens a connection, which takes CPU time from the swarm
NUM_TAIL_LINES = 25

# A model of 30 thousand parameters.
TINY = (
    "model.config.hidden_size=32",
    "model.config.num_hidden_layers=2",
    "model.config.num_attention_heads=2",
    "model.config.num_key_value_heads=1",
    "model.config.head_dim=16",
    "model.config.num_experts=4",
    "model.config.moe_intermediate_size=32",
    "model.config.max_position_embeddings=64",
    "sft.max_length=64",
    "sft.per_device_train_batch_size=4",
    "sft.warmup_steps=5",
    "sft.learning_rate=0.005",
    "placement.experts_per_peer=2",
    "rounds.heartbeat_s=1",
    "rounds.lease_s=4",
)
# Budgets that no test uses up. Each mode keeps its defaults, apart from shorter waits.
MODES = {
    "async": (ENDLESS, "rounds.min_interval_s=0", "rounds.straggler_timeout_s=8"),
    "sync": ("mode=sync", "stop.epochs=100", "inner.min_epoch_steps=15", "stop.rounds=2000"),
}


@dataclass
class Command:
    """A process in a session of its own, which can be started again after it has ended.

    Attributes:
        name: Names the files of stdout and stderr, which keep the output of all starts.
        args: The arguments of `module`.
        folder: Holds those files.
        env: Additional environment variables.
        module: The interpreter's arguments that select a module or a script.
        launcher: The command that runs `module`. By default modules come from the fork server.
        limits: Values for `resource.RLIMIT_*` constants.
        namespace: The network namespace to run in.
        is_current: Whether it is today's release, whose output must have the documented keys.
        num_kills: How often it had no chance to clean up.
    """

    name: str
    args: tuple[str, ...]
    folder: Path
    env: dict[str, str] = field(default_factory=dict)
    module: tuple[str, ...] = CLI_MODULE
    launcher: tuple[str, ...] | None = None
    limits: dict[int, int] = field(default_factory=dict)
    namespace: str | None = None
    is_current: bool = True
    num_kills: int = 0
    _process: subprocess.Popen[bytes] | ForkedProcess | None = None
    _num_earlier_chars: int = 0
    _event_logs: dict[str, EventLog] = field(default_factory=dict)

    def start(self) -> Self:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._num_earlier_chars = len(self.out)
        env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", **self.env}
        with self.out_path.open("ab") as out, self.err_path.open("ab") as err:
            self._process = self._fork(env, out, err) or self._spawn(env, out, err)
        return self

    def _fork(self, env: dict[str, str], out: BinaryIO, err: BinaryIO) -> ForkedProcess | None:
        is_script = self.module[0] != "-m"
        if is_script or self.launcher is not None:
            return None
        request = ForkRequest(
            args=[*self.module, *self.args],
            env=env,
            cwd=os.getcwd(),
            limits=list(self.limits.items()),
            namespace=self.namespace,
            parent_pid=os.getpid(),
        )
        return fork(request, out.fileno(), err.fileno())

    def _spawn(self, env: dict[str, str], out: BinaryIO, err: BinaryIO) -> subprocess.Popen[bytes]:
        launcher = self.launcher or (sys.executable,)
        if self.namespace is not None:
            launcher = ("ip", "netns", "exec", self.namespace, *launcher)
        return subprocess.Popen(
            [*launcher, *self.module, *self.args],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=err,
            env=env,
            start_new_session=True,
            preexec_fn=self._before_exec,
        )

    def _before_exec(self) -> None:
        die_with_parent()
        for kind, limit in self.limits.items():
            resource.setrlimit(kind, (limit, limit))

    @property
    def process(self) -> subprocess.Popen[bytes] | ForkedProcess:
        assert self._process is not None, f"{self.name} was not started"
        return self._process

    @property
    def returncode(self) -> int | None:
        """The exit code, or None before the start and while the process runs."""
        return None if self._process is None else self._process.poll()

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def out_path(self) -> Path:
        return self.folder / f"{self.name}.out"

    @property
    def err_path(self) -> Path:
        return self.folder / f"{self.name}.err"

    @property
    def out(self) -> str:
        return _read_if_exists(self.out_path)

    @property
    def out_since_start(self) -> str:
        return self.out[self._num_earlier_chars :]

    @property
    def err(self) -> str:
        return _read_if_exists(self.err_path)

    def signal(self, signal_number: int) -> None:
        self.process.send_signal(signal_number)

    def kill(self) -> None:
        """Sends SIGKILL and waits for the end."""
        self.num_kills += 1
        self.process.kill()
        self.process.wait()

    def interrupt(
        self, signal_number: int = SIGINT, deadline_s: float = 30.0, code: int = 0
    ) -> float:
        """Sends Ctrl-C or another signal, and asserts a clean exit with this code.

        Returns:
            The seconds until the last output on stderr. The interpreter's own shutdown is left
            out: it takes another second of CPU time, and longer on a busy machine.
        """
        start_s = time.time()
        self.signal(signal_number)
        assert self.exit_code(deadline_s) == code, self.tail()
        self.last_json()
        assert "Traceback" not in self.err, self.tail()
        return self.err_path.stat().st_mtime - start_s

    def exit_code(self, deadline_s: float = DEADLINE_S) -> int:
        """Waits for the end, and fails with the tail of stderr at the deadline."""
        try:
            return self.process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            message = f"{self.name} did not end within {deadline_s:g} s:\n{self.tail()}"
            raise AssertionError(message) from None

    def wait_for_success(self, deadline_s: float = DEADLINE_S) -> dict[str, Any]:
        """Asserts that the process exits with 0, and returns `last_json`."""
        code = self.exit_code(deadline_s)
        assert code == 0, f"exit code {code}\n{self.tail()}"
        return self.last_json()

    def last_json(self) -> dict[str, Any]:
        """Returns the object on the last line of stdout since the start, or an empty one."""
        lines = self.out_since_start.splitlines()
        if not lines or not lines[-1].startswith('{"') or not lines[-1].endswith("}"):
            return {}
        report = json.loads(lines[-1])
        if self.is_current:
            check_json_keys(self.args, report)
        return report

    def events(self, name: str) -> list[Event]:
        """Returns the logged events with this name. The command needs `--log-json`."""
        if name not in self._event_logs:
            self._event_logs[name] = EventLog(self.err_path, name)
        return self._event_logs[name].read()

    def num_rounds(self) -> int:
        """Returns how many rounds this host has committed over all its starts."""
        return len(self.events("committed"))

    def tail(self) -> str:
        """Returns the end of stderr, for the message of a failure."""
        lines = self.err.splitlines()[-NUM_TAIL_LINES:]
        return "\n".join([f"--- stderr of {self.name} (exit code {self.returncode})", *lines])


class LocalCluster:
    """Owns the processes of one test, whose files are all below one folder.

    Methods that return a `Command` do not start it, so that a test can adjust it first. As a
    context manager, the cluster kills whatever still runs at the end.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self.commands: list[Command] = []
        self._socket_folders: set[Path] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kills the commands that still run, and their children."""
        for command in self.commands:
            if not command.is_running:
                continue
            # The ranks of torchrun have their own sessions, and would outlive it.
            children = psutil.Process(command.process.pid).children()
            command.kill()
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.kill()

    # Long-running commands

    def command(self, name: str, *args: str) -> Command:
        """Returns `decentra ARGS`, with the user's state directory below the root."""
        env = {"XDG_STATE_HOME": str(self.root / "state")}
        command = Command(name, args, self.root / "logs", env)
        self.commands.append(command)
        return command

    def script(self, path: Path, name: str, *args: str) -> Command:
        """Returns a command that runs a user's script in a fresh interpreter."""
        command = self.command(name, *args)
        command.module = (str(path),)
        return command

    def host(self, run: RunDir, *options: str, name: str = "host") -> Command:
        """Returns `decentra host` on free ports of loopback. Its invite admits many peers."""
        return self.command(name, *_host_args(run, loopback_options()), *options)

    def peer(self, verb: str, invite: str, name: str, *options: str) -> Command:
        """Returns `decentra join` or `decentra store` on loopback, with its own directory.

        A trainer gets a small text, unless the options name its data.
        """
        args = [verb, invite, "--name", name, "--dir", str(self.root / name)]
        args += ["--listen", "/ip4/127.0.0.1/tcp/0", "--json", "--log-json"]
        if verb == "join" and {"--data", "--dataset"}.isdisjoint(options):
            args += data_options(self.root)
        return self.command(name, *args, *options)

    def restart_host(self, host: Command, run: RunDir, invite: str, *extra: str) -> None:
        """Starts an ended host on the ports in its invite, and waits until it is ready."""
        parsed = parse_invite(invite)
        options = loopback_options(
            bootstrap_port=int(parsed.bootstrap[0].split("/")[4]),
            service_port=int(parsed.services[0].rpartition(":")[2]),
        )
        host.args = (*_host_args(run, options), *extra)
        self.invite_of(host.start())

    # Short commands, which run inside the test's process

    def init(self, *settings: str, mode: str = "async") -> RunDir:
        """Creates a run that trains the tiny model from scratch."""
        name = f'name="{self.root.name[:40]}"'
        run, _ = scratch_run(self.root / "run", [name, *TINY, *MODES[mode], *settings])
        return run

    def run(self, *args: str | Path) -> dict[str, Any]:
        """Runs a command with `--json`, asserts that it succeeds, and returns its result."""
        result = decentra(*map(str, args), "--json")
        assert result.code == 0, result.err
        return result.json

    def status(self, invite: str) -> dict[str, Any]:
        return self.run("status", invite)

    def peers_by_name(self, invite: str) -> dict[str, dict[str, Any]]:
        """Returns what `decentra status` reports about each peer."""
        return {peer["name"]: peer for peer in self.status(invite)["peers"]}

    # Waiting

    def wait_for(
        self,
        description: str,
        condition: Callable[[], Any],
        deadline_s: float = DEADLINE_S,
        poll_s: float = POLL_S,
    ) -> Any:
        """Returns the first true value of `condition`, or fails with the tails of all logs."""
        start_s = time.monotonic()
        while True:
            value = condition()
            if value:
                self._record_socket_folders()
                return value
            if time.monotonic() - start_s > deadline_s:
                tails = "\n".join(command.tail() for command in self.commands)
                raise AssertionError(f"waited {deadline_s:g} s for {description}\n{tails}")
            time.sleep(poll_s)

    def invite_of(self, host: Command) -> str:
        """Waits until a started host is ready, and returns its invite."""

        def printed_invite() -> str | None:
            assert host.is_running, f"the host ended before it was ready\n{host.tail()}"
            return host.last_json().get("invite")

        return self.wait_for("the host's invite", printed_invite)

    def wait_for_rounds(
        self, host: Command, num_rounds: int, deadline_s: float = DEADLINE_S
    ) -> None:
        """Waits until the host has committed this many more rounds."""
        goal = host.num_rounds() + num_rounds
        self.wait_for(f"{num_rounds} more rounds", lambda: host.num_rounds() >= goal, deadline_s)

    def wait_for_deltas(self, invite: str, *names: str) -> None:
        """Waits until each named peer has a delta in a round that is committed after this call."""
        num_commits = self.status(invite)["num_commits"]

        def have_all_contributed() -> bool:
            last_commits = self.status(invite)["contributed"]
            return all(last_commits.get(name, 0) > num_commits for name in names)

        self.wait_for(f"deltas of {names}", have_all_contributed, poll_s=STATUS_POLL_S)

    # Leftovers

    def processes(self) -> list[psutil.Process]:
        """Returns the living commands, sidecars and p2p daemons whose arguments name the root."""
        processes = []
        for process in psutil.process_iter(["cmdline", "status"]):
            if process.pid == os.getpid() or process.info["status"] == psutil.STATUS_ZOMBIE:
                continue
            command_line = _command_line_of(process)
            is_decentra = re.search(r"-m decentra\.|-m tests\.support\.altered|p2pd", command_line)
            if is_decentra and str(self.root) in command_line:
                processes.append(process)
        return processes

    def assert_nothing_left(self) -> None:
        """Asserts that no process is alive, no socket folder remains, and no log has a secret.

        Each kill may leave one socket folder behind.
        """
        deadline_s = time.monotonic() + LEFTOVER_S
        while self.processes() and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        survivors = {process.pid: _command_line_of(process) for process in self.processes()}
        assert not survivors, f"still alive: {survivors}"

        assert self._socket_folders, "no p2p daemon was ever seen, so this check proves nothing"
        remaining = [folder for folder in self._socket_folders if folder.exists()]
        num_kills = sum(command.num_kills for command in self.commands)
        assert len(remaining) <= num_kills, f"socket folders of ended processes: {remaining}"
        self._assert_no_secret_in_logs()

    def _record_socket_folders(self) -> None:
        for process in self.processes():
            folders = re.findall(r"/unix(/\S*decentra-p2p-\w+)", _command_line_of(process))
            self._socket_folders.update(map(Path, folders))

    def _assert_no_secret_in_logs(self) -> None:
        secrets = self._secrets()
        assert secrets, "there is no key, so this check proves nothing"
        for command in self.commands:
            text = command.err
            leaked = {description for secret, description in secrets.items() if secret in text}
            assert not leaked, f"the log of {command.name} contains {sorted(leaked)}"

    def _secrets(self) -> dict[str, str]:
        """Maps every spelling of a private key, an invite or its token to a description."""
        secrets: dict[str, str] = {}
        for path in self.root.rglob("*.key"):
            secrets |= dict.fromkeys(_spellings(load_key(path).seed), str(path))
        for command in self.commands:
            invite = command.last_json().get("invite")
            if invite:
                secrets[invite] = f"the invite of {command.name}"
                token = parse_invite(invite).token
                secrets |= dict.fromkeys(_spellings(token), f"the invite token of {command.name}")
        return secrets


def folder_with_run_key(run: RunDir, folder: Path) -> RunDir:
    """Returns a new folder that has only the organiser's backup of the run key."""
    folder.mkdir()
    shutil.copy(run.root / "run.key", folder)
    return RunDir(folder)


def read_log(run: RunDir) -> list[NumberedEntry]:
    """Returns the entries of the host's log on disk, and verifies their hash chain.

    They begin with entry 1, or with the snapshot that the host has taken from a peer. This reads
    a copy, because a running host locks the original and opening it may change it.
    """
    with tempfile.TemporaryDirectory() as scratch:
        for path in run.host.glob("log.db*"):
            shutil.copy(path, scratch)
        store = LogStore(Path(scratch) / "log.db")
        try:
            signed_entries = store.read(after=0, limit=1 << 30)
        finally:
            store.close()
    return parse_entries(_after_last_gap(signed_entries))


def _after_last_gap(signed_entries: Sequence[bytes]) -> Sequence[bytes]:
    numbers = [parse_link(without_signature(signed))[0] for signed in signed_entries]
    gaps = [index for index in range(1, len(numbers)) if numbers[index] > numbers[index - 1] + 1]
    return signed_entries[max(gaps, default=0) :]


def parse_entries(signed_entries: Sequence[bytes]) -> list[NumberedEntry]:
    """Parses entries that begin with a snapshot, and verifies their hash chain."""
    chain = HashChain()
    return [
        chain.accept(without_signature(signed), may_skip=not chain.number)
        for signed in signed_entries
    ]


def final_weights(entries: Sequence[NumberedEntry]) -> dict[str, str]:
    """Returns the digest of each fragment's weights after the last entry."""
    states: dict[FragmentId, log.FragmentState] = {}
    for numbered in entries:
        if isinstance(numbered.entry, log.Snapshot):
            states = {state.fragment: state for state in numbered.entry.fragment_states}
        states |= fragment_progress.fragment_states_after(states, numbered.number, numbered.entry)
    return {fragment: state.weights for fragment, state in states.items()}


def _host_args(run: RunDir, address_options: Sequence[str]) -> tuple[str, ...]:
    return ("host", str(run.root), *address_options, *MANY_USES, "--json", "--log-json")


def _read_if_exists(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


def _command_line_of(process: psutil.Process) -> str:
    return " ".join(process.info["cmdline"] or ())


def _spellings(secret: bytes) -> list[str]:
    return [
        secret.hex(),
        repr(secret)[2:-1],
        base64.b64encode(secret).decode().rstrip("="),
        base64.urlsafe_b64encode(secret).decode().rstrip("="),
    ]
