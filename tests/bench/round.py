"""How long a round takes: decentra's through its real commands, next to hivemind's averager (fp16)
and torchft's DiLoCo (fp32, gloo), in one run.

    python -m tests.bench.round --json [--peers 4] [--params 10] [--experts 8] [--rate-mbit 50 --rtt-ms 50]

decentra_s   median time between two merged rounds that all peers are in; a storage peer and the service run beside the peers
hivemind_s   median of ``DecentralizedAverager.step`` over the peers, group found anew each round as it does
torchft_s    median of one sync of ``torchft.DiLoCo`` with ``sync_every=1``
star_s       the same of the barest star: whole fp32 weights over sockets to one server and back, as SPES does with its server
peak_bytes_per_peer, host_peak_bytes   most memory that no file backs, of a peer's and of the host's own process
cpu_s        CPU seconds of all processes per round
load_before  how many processes wanted a core in the minute before

Without a rate everything is on loopback. With one, every peer is a host of its own in network
namespaces and has an access line of that rate in each direction; a thread of this process carries
the packets (9000 bytes each, so that it can).
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil
import torch

from decentra.config import Manifest
from decentra.runs.create_pretraining import create
from decentra.runtime.event_loop import die_with_parent
from tests.altered import PLAIN
from tests.bench.deltas import SHAPE, TINY, bench_manifest
from tests.bench.lab import layout_for
from tests.bench.measure import Log, arguments, load, machine, show

sys.path.insert(0, str(Path(__file__).parents[1] / "netlab"))
import itertools

from lab import need_lab
from wan import Link, WanLab, why_no_wan

HERE, ROOT = Path(__file__).parent, Path(__file__).parents[2]
TORCHFT_PYTHON = ROOT / ".venv-torchft" / "bin" / "python"
NO_TORCHFT = ".venv-torchft is missing; 'make bench' makes it"
NUM_ROUNDS, NUM_WARMUP = 7, 2
MIN_ROUNDS = 10  # of a measurement that is cut short
LIGHTHOUSE_PORT = 29510
DEADLINE_S, RIVAL_S = 900.0, 400.0
MODELS = {
    10: {},
    44: {
        "hidden_size": 512,
        "num_hidden_layers": 8,
        "num_attention_heads": 8,
        "head_dim": 64,
        "moe_intermediate_size": 384,
    },
}


class Place:
    """Where peers run: on loopback, or each on a host of a lab."""

    def __init__(self, lab: WanLab | None, folder: Path) -> None:
        self.lab, self.folder = lab, folder
        self.processes: list[subprocess.Popen[str]] = []

    def address(self, host: str) -> str:
        return "127.0.0.1" if self.lab is None else self.lab.address(host)

    def start(
        self, host: str, args: Sequence[str], name: str, out: str | None = None
    ) -> subprocess.Popen[str]:
        """Its stderr is ``name.log``; its stdout is a pipe, or the file ``out``."""
        line = list(args) if self.lab is None else self.lab.command(host, args)
        env = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
            "XDG_STATE_HOME": str(self.folder / "state"),
            "PYTHONPATH": str(ROOT),
        }
        with (
            open(self.folder / f"{name}.log", "w") as log,
            open(os.devnull if out is None else self.folder / out, "w") as kept,
        ):
            process = subprocess.Popen(
                line,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if out is None else kept,
                stderr=log,
                text=True,
                env=env,
                cwd=ROOT,
                preexec_fn=die_with_parent,
            )
        self.processes.append(process)
        return process

    def cpu_s(self) -> float:
        """CPU seconds of everything started here, children included."""
        total = 0.0
        for process in self.processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                for one in (root := psutil.Process(process.pid), *root.children(recursive=True)):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        times = one.cpu_times()
                        total += times.user + times.system
        return total

    def anonymous_bytes(self) -> list[int]:
        """Memory of each process started here that no file backs, without its children."""
        found = []
        for process in self.processes:
            with contextlib.suppress(OSError, ValueError, IndexError):
                status = Path(f"/proc/{process.pid}/status").read_text()
                found.append(int(status.split("RssAnon:")[1].split()[0]) << 10)
        return found

    def check(self) -> None:
        """Raise SystemExit when something started here has ended."""
        for process in self.processes:
            if process.poll() is not None:
                raise SystemExit(
                    f"a peer ended with {process.returncode}; last words in {self.folder}"
                )

    def close(self) -> None:
        """End everything, also what peers have forked: hivemind's DHT process and its daemon
        outlive a peer that is ended.
        """
        children: list[psutil.Process] = []
        for process in self.processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                children += psutil.Process(process.pid).children(recursive=True)
            process.terminate()
        for process in self.processes:
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        _, alive = psutil.wait_procs(children, timeout=4)
        for child in alive:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()


@contextlib.contextmanager
def place(args: argparse.Namespace) -> Iterator[Place]:
    hosts = ("org", *(f"p{i}" for i in range(args.peers)))
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="decentra-bench-")))
        lab = None
        if args.rate_mbit:
            need_lab(why_no_wan())
            link = Link(delay_s=args.rtt_ms / 2000)
            lab = stack.enter_context(
                WanLab(hosts, link, access_bytes_per_s=args.rate_mbit * 1e6 / 8, mtu_bytes=9000)
            )
        found = Place(lab, folder)
        stack.callback(found.close)
        yield found


# ---------------------------------------------------------------- the three


def start_swarm(here: Place, settings: Sequence[str], num_peers: int) -> tuple[Manifest, str]:
    """``host`` and ``num_peers`` peers, each at its place, with their whole log in the folder.
    Returns the manifest and the invite.

    Rounds follow each other at once: what ``init`` sets for home lines would be measured else.
    """
    run, manifest = create(
        here.folder / "run",
        None,
        ["rounds.every_s=0", "rounds.up=1gbit", "outer.rule=average", *settings],
    )
    where = ["--address", here.address("org"), "--bootstrap-port", "7410", "--service-port", "7411"]
    if here.lab is None:
        where = [
            "--address",
            "127.0.0.1",
            "--listen",
            "127.0.0.1",
            "--bootstrap-port",
            "0",
            "--service-port",
            "0",
        ]
    host = here.start(
        "org",
        [
            sys.executable,
            *PLAIN,
            "host",
            str(run.root),
            *where,
            "--json",
            "--log-json",
            "--verbose",
        ],
        "host",
    )
    invite = str(_line(host)["invite"])
    for index in range(num_peers):
        listen = ["--listen", f"/ip4/{here.address(f'p{index}')}/tcp/0"]
        peer = ["-m", "tests.bench.peer", invite, str(run.root / "manifest.json"), f"p{index}"]
        options = ["--dir", str(here.folder / f"p{index}"), "--log-json", "--verbose", *listen]
        here.start(f"p{index}", [sys.executable, *peer, *options], f"p{index}")
    return manifest, invite


def measure_decentra(
    args: argparse.Namespace,
    shape: dict[str, Any],
    num_rounds: int = NUM_ROUNDS,
    *,
    patience_s: float = DEADLINE_S,
) -> dict[str, Any]:
    """A real host and real peers; between two rounds they do nothing but add a number to each
    weight.

    After ``patience_s`` the rounds so far have to do, if there are a few.
    """
    settings = [f"model.config.{key}={value}" for key, value in shape.items()]
    settings += [
        "name=bench",
        "data.bytes_per_domain=60000",
        "data.held_out_bytes=2048",
        "rounds.inner_steps=1",
        "rounds.overlap=false",
        f"placement.experts_per_peer={shape['num_experts']}",
        f"codec.name={args.codec}",
        "rounds.cut_off_s=300",
    ]
    with place(args) as here:
        start_swarm(here, settings, args.peers)
        found = _rounds(here, args.peers, num_rounds, patience_s)
    return {
        "decentra_s": statistics.median(found["durations_s"]),
        "decentra_durations_s": found["durations_s"],
        "decentra_cpu_s": found["cpu_s"],
        "codec": args.codec,
        "bytes_per_peer": found["bytes_per_peer"],
        "peak_bytes_per_peer": max(found["peak_bytes"][1:]),
        "host_peak_bytes": found["peak_bytes"][0],
    }


def _rounds(here: Place, num_peers: int, num_rounds: int, patience_s: float) -> dict[str, Any]:
    """Times between rounds with all peers in them, and CPU seconds of everything per round."""
    deadline = time.monotonic() + patience_s
    host = Log(here.folder / "host.log", "merged")
    peers = [Log(here.folder / f"p{i}.log", "offered") for i in range(num_peers)]
    at_first: tuple[int, float] | None = None
    peaks = [0] * (1 + num_peers)  # the host's first
    while True:
        peaks = [max(both) for both in zip(peaks, here.anonymous_bytes(), strict=False)]
        counted = [event["at_s"] for event in host.read() if event["num_peers"] == num_peers][
            NUM_WARMUP:
        ]
        if counted and at_first is None:
            at_first = len(counted), here.cpu_s()
        is_late = time.monotonic() > deadline
        if at_first is not None and (
            len(counted) > num_rounds or (is_late and len(counted) > min(num_rounds, MIN_ROUNDS))
        ):
            cpu_s = (here.cpu_s() - at_first[1]) / max(1, len(counted) - at_first[0])
            sent = [peer.read()[-1]["num_bytes"] for peer in peers]
            return {
                "peak_bytes": peaks,
                "durations_s": [b - a for a, b in itertools.pairwise(counted)],
                "cpu_s": cpu_s,
                "bytes_per_peer": sum(sent) / num_peers,
            }
        here.check()
        if is_late:
            raise SystemExit(f"{len(counted)} rounds in {patience_s:g} s")
        time.sleep(0.5)


def measure_hivemind(
    args: argparse.Namespace, num_params: int, num_rounds: int = NUM_ROUNDS
) -> dict[str, Any]:
    with place(args) as here:
        peers, first = [], ""
        for index in range(args.peers):
            line = [
                sys.executable,
                str(HERE / "rival_hivemind.py"),
                str(num_params),
                str(args.peers),
                str(num_rounds + 1),
                str(index),
            ]
            peers.append(
                here.start(
                    f"p{index}",
                    [*line, here.address(f"p{index}"), *([first] if first else [])],
                    f"hivemind-{index}",
                )
            )
            maddr = _line(peers[-1])["maddr"]
            first = first or maddr
        return {"hivemind_s": None} | _rival(
            here, "hivemind", peers, num_rounds, begin=lambda p: _say(p, "go\n")
        )


def measure_torchft(
    args: argparse.Namespace, num_params: int, num_rounds: int = NUM_ROUNDS
) -> dict[str, Any]:
    if not TORCHFT_PYTHON.exists():
        return {"torchft_s": None, "torchft_why": NO_TORCHFT}
    with place(args) as here:
        lighthouse = TORCHFT_PYTHON.with_name("torchft_lighthouse")
        bind = [
            f"--bind=[::]:{LIGHTHOUSE_PORT}",
            f"--min_replicas={args.peers}",
            "--quorum_tick_ms=50",
            "--join_timeout_ms=20000",
        ]
        here.start("org", [str(lighthouse), *bind], "lighthouse")
        time.sleep(2.0)
        peers = []
        for index in range(args.peers):
            line = [
                str(TORCHFT_PYTHON),
                str(HERE / "rival_torchft.py"),
                str(num_params),
                str(args.peers),
                str(num_rounds + 1),
                str(index),
            ]
            address = here.address(f"p{index}")
            peers.append(
                here.start(
                    f"p{index}",
                    [*line, f"http://{here.address('org')}:{LIGHTHOUSE_PORT}", address],
                    f"torchft-{index}",
                )
            )
        return {"torchft_s": None} | _rival(here, "torchft", peers, num_rounds)


def measure_star(
    args: argparse.Namespace, num_params: int, num_rounds: int = NUM_ROUNDS
) -> dict[str, Any]:
    with place(args) as here:
        line = [sys.executable, str(HERE / "rival_star.py")]
        what = [str(num_params), str(args.peers), str(num_rounds + 1), here.address("org")]
        port = _line(here.start("org", [*line, "server", *what], "star"))["port"]
        peers = [
            here.start(f"p{i}", [*line, "peer", *what, str(port)], f"star-{i}")
            for i in range(args.peers)
        ]
        return {"star_s": None} | _rival(here, "star", peers, num_rounds)


def _rival(
    here: Place,
    name: str,
    peers: list[subprocess.Popen[str]],
    num_rounds: int,
    begin: Callable[[subprocess.Popen[str]], None] = lambda _: None,
) -> dict[str, Any]:
    """Median over peers and rounds; the first round connects and does not count. Failed rounds
    are counted apart.
    """
    cpu_s = here.cpu_s()
    for peer in peers:
        begin(peer)
    watchdog = threading.Timer(RIVAL_S, lambda: [peer.terminate() for peer in peers])
    watchdog.daemon = True
    watchdog.start()
    try:
        found = [_line(peer) for peer in peers]
    except SystemExit as error:
        return {
            f"{name}_s": None,
            f"{name}_why": f"not done after {RIVAL_S:g} s, or broken off: {str(error)[-80:]}",
        }
    finally:
        watchdog.cancel()
    cpu_s = here.cpu_s() - cpu_s
    rounds = [d for peer in found for d in peer["durations_s"][1:]]
    good = [d for d in rounds if d is not None]
    return {
        f"{name}_s": statistics.median(good) if good else None,
        f"{name}_failed": len(rounds) - len(good),
        f"{name}_cpu_s": cpu_s / (num_rounds + 1),
    }


def _say(process: subprocess.Popen[str], text: str) -> None:
    assert process.stdin is not None
    process.stdin.write(text)
    process.stdin.flush()


def _line(process: subprocess.Popen[str]) -> dict[str, Any]:
    """The next JSON line a process says. Raises SystemExit when it ends without one."""
    assert process.stdout is not None
    for line in process.stdout:
        if line.startswith("{"):
            said: dict[str, Any] = json.loads(line)
            return said
    raise SystemExit(f"{process.args} ended with {process.wait()} and said nothing")


def main(argv: Sequence[str] | None = None) -> int:
    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--peers", type=int, default=4)
        parser.add_argument(
            "--params", type=int, choices=sorted(MODELS), default=10, help="millions"
        )
        parser.add_argument(
            "--experts",
            type=int,
            choices=[8, 16, 32, 64, 128],
            default=8,
            help="of as many parameters together",
        )
        parser.add_argument("--rate-mbit", type=float, default=0.0)
        parser.add_argument("--rtt-ms", type=float, default=0.0)
        parser.add_argument("--codec", default="int4")
        parser.add_argument("--only", default="decentra,hivemind,torchft,star")

    args = arguments((__doc__ or "").splitlines()[0], argv, extra)
    torch.set_num_threads(1)
    shape, num_rounds = SHAPE | MODELS[args.params], NUM_ROUNDS
    shape |= {
        "num_experts": args.experts,
        "moe_intermediate_size": shape["moe_intermediate_size"]
        * shape["num_experts"]
        // args.experts,
    }
    if args.quick:
        args.peers, shape, num_rounds = 2, TINY, 1
    num_params = layout_for(bench_manifest(**shape)).num_elements
    result: dict[str, Any] = {
        "num_peers": args.peers,
        "num_params": num_params,
        "num_experts": shape["num_experts"],
        "rate_mbit": args.rate_mbit,
        "rtt_ms": args.rtt_ms,
        "machine": machine(),
    }
    for name, call in (
        ("decentra", lambda: measure_decentra(args, shape, num_rounds)),
        ("hivemind", lambda: measure_hivemind(args, num_params, num_rounds)),
        ("torchft", lambda: measure_torchft(args, num_params, num_rounds)),
        ("star", lambda: measure_star(args, num_params, num_rounds)),
    ):
        if name in args.only.split(","):
            print(f"{name} ...", file=sys.stderr, flush=True)
            found = {f"{name}_load_before": load()} | call()
            print(json.dumps(found), file=sys.stderr, flush=True)
            result |= found
    show(result, args.json)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
