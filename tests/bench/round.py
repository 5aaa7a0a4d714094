"""Times a round of decentra, and of two other ways to average the same number of parameters.

    python -m tests.bench.round --json [--peers 4] [--params 10] [--experts 8]
    python -m tests.bench.round --json --rate-mbit 20 --rtt-ms 40 --rounds 2

Figures:
    decentra_s           The median time between two rounds of a sync run. Its host runs beside the
                         peers, and reduces.
    hivemind_s           The median time of `DecentralizedAverager.step` in fp16, which includes
                         matchmaking.
    torchft_s            The median time of a sync of `torchft.DiLoCo`, in fp32 over gloo.
    NAME_cpu_s           The CPU time of all processes in one round.
    NAME_load_before     The load average in the minute before the measurement.
    peak_bytes_per_peer  The peak memory of a peer's main process that no file backs.
    host_peak_bytes      The same for the host.

Without a rate, everything runs on loopback. With one, each peer has its own network namespace and
an access link of that rate in each direction, which carries all its traffic. The host and torchft's
lighthouse have the same link.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

from tests.bench.measure import (
    describe_machine,
    leave_out,
    load_average,
    make_parser,
    print_result,
    report_progress,
)
from tests.netlab.wan import Link, WanLab, wan_unavailable_reason
from tests.support.command_line import REPOSITORY
from tests.support.event_log import EventLog, unix_time_s
from tests.support.launcher import ORGANISER, Launcher, read_json_line
from tests.support.pretraining import describe_run, scratch_manifest
from tests.support.process_usage import anonymous_bytes
from tests.support.runs import scratch_run

BENCH_FOLDER = Path(__file__).parent
TORCHFT_PYTHON = REPOSITORY / ".venv-torchft" / "bin" / "python"
NO_TORCHFT = "torchft is not installed: make .venv-torchft/.ready"
LIGHTHOUSE_PORT = 29510
LIGHTHOUSE_START_S = 2.0
NUM_ROUNDS = 7
NUM_WARMUP_ROUNDS = 2
BUDGET_ROUNDS = 100  # the measurement ends before them
DEADLINE_S = 900.0
RIVAL_DEADLINE_S = 400.0
POLL_S = 0.5
MTU_BYTES = 9000  # with smaller packets the lab's thread could not keep up
# A model of about 11 million parameters.
SHAPE: dict[str, Any] = {
    "hidden_size": 256,
    "num_hidden_layers": 6,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 32,
    "moe_intermediate_size": 256,
    "num_experts": 8,
}
# For `--quick`.
TINY: dict[str, Any] = {
    "hidden_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 64,
    "moe_intermediate_size": 64,
    "num_experts": 2,
}
# Changes to `SHAPE`, by millions of parameters.
MODELS: dict[int, dict[str, int]] = {
    10: {},
    44: {
        "hidden_size": 512,
        "num_hidden_layers": 8,
        "num_attention_heads": 8,
        "head_dim": 64,
        "moe_intermediate_size": 384,
    },
}


@dataclass(frozen=True)
class Setup:
    """The peers and the network of a measurement. A rate of 0 selects loopback."""

    num_peers: int
    num_rounds: int
    rate_mbit: float = 0.0
    rtt_ms: float = 0.0

    @property
    def peer_names(self) -> list[str]:
        return [f"p{index}" for index in range(self.num_peers)]

    def rival_args(self, num_params: int) -> list[str]:
        """Returns the first arguments of a rival's script, with one more round to connect in."""
        return [str(num_params), str(self.num_peers), str(self.num_rounds + 1)]


@contextmanager
def make_launcher(setup: Setup) -> Iterator[Launcher]:
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="decentra-bench-"))
        lab = stack.enter_context(make_lab(setup)) if setup.rate_mbit else None
        yield stack.enter_context(Launcher(Path(folder), lab))


def make_lab(setup: Setup) -> WanLab:
    """Returns a lab for the setup. If this machine cannot build one, the benchmark is left out."""
    reason = wan_unavailable_reason()
    if reason is not None:
        leave_out(f"no network lab: {reason}")
    return WanLab(
        [ORGANISER, *setup.peer_names],
        Link(delay_s=setup.rtt_ms / 2000),
        access_bytes_per_s=setup.rate_mbit * 1e6 / 8,
        mtu_bytes=MTU_BYTES,
    )


def limit_links(launcher: Launcher, rate_mbit: float) -> None:
    if isinstance(launcher.lab, WanLab):
        launcher.lab.access_bytes_per_s = rate_mbit * 1e6 / 8


def measure_decentra(setup: Setup, shape: dict[str, Any], codec: str) -> dict[str, Any]:
    """Times the rounds of a real host and real peers, which do no training in between.

    Args:
        setup: The peers and the network.
        shape: Keys of the model's configuration.
        codec: The name of the codec.
    """
    settings = [
        *(f"model.config.{key}={value}" for key, value in shape.items()),
        "name=bench",
        "mode=sync",
        f"stop.rounds={BUDGET_ROUNDS}",
        f"stop.peers={setup.num_peers}",
        f"placement.experts_per_peer={shape['num_experts']}",
        f"codec.name={codec}",
    ]
    with make_launcher(setup) as launcher:
        run, _ = scratch_run(launcher.folder / "run", settings)
        limit_links(launcher, 0.0)  # until the peers have downloaded the initial weights
        _, invite = launcher.start_host(run, "--verbose")
        manifest_path = str(run.root / "manifest.json")
        for name in setup.peer_names:
            options = [str(launcher.folder / name), launcher.address(name)]
            launcher.start_module(name, "tests.bench.peer", invite, manifest_path, name, *options)
        return watch_rounds(launcher, setup) | {"codec": codec}


def watch_rounds(launcher: Launcher, setup: Setup) -> dict[str, Any]:
    """Follows the host's log until it has enough rounds with deltas of all peers."""
    start_s = time.monotonic()
    commits = EventLog(launcher.log_path("host"), "committed")
    peak_bytes = [0] * len(launcher.processes)  # the host is the first process
    num_rounds_at_start = 0
    cpu_s_at_start = 0.0
    while True:
        for index, process in enumerate(launcher.processes):
            peak_bytes[index] = max(peak_bytes[index], anonymous_bytes(process.pid))
        full_rounds = [event for event in commits.read() if event["num_peers"] == setup.num_peers]
        if full_rounds:
            limit_links(launcher, setup.rate_mbit)
        times_s = [unix_time_s(event) for event in full_rounds[NUM_WARMUP_ROUNDS:]]
        if times_s and not num_rounds_at_start:
            num_rounds_at_start = len(times_s)
            cpu_s_at_start = launcher.cpu_s()

        if len(times_s) > setup.num_rounds:
            break
        launcher.check_all_running()
        if time.monotonic() - start_s > DEADLINE_S:
            raise SystemExit(f"only {len(times_s)} rounds in {DEADLINE_S:g} s")
        time.sleep(POLL_S)

    cpu_s = launcher.cpu_s() - cpu_s_at_start
    durations_s = [end_s - begin_s for begin_s, end_s in pairwise(times_s)]
    offers = [
        EventLog(launcher.log_path(name), "deltas-encoded").read()[-1] for name in setup.peer_names
    ]
    return {
        "decentra_s": statistics.median(durations_s),
        "decentra_durations_s": durations_s,
        "decentra_cpu_s": cpu_s / max(1, len(times_s) - num_rounds_at_start),
        "bytes_per_peer": statistics.fmean(offer["num_bytes"] for offer in offers),
        "peak_bytes_per_peer": max(peak_bytes[1:]),
        "host_peak_bytes": peak_bytes[0],
    }


def measure_hivemind(setup: Setup, num_params: int) -> dict[str, Any]:
    script = [sys.executable, str(BENCH_FOLDER / "rival_hivemind.py")]
    with make_launcher(setup) as launcher:
        peers = []
        addresses: list[str] = []
        for index, name in enumerate(setup.peer_names):
            args = [*setup.rival_args(num_params), str(index), launcher.address(name)]
            peer = launcher.start(name, [*script, *args, *addresses[:1]], host=name)
            peers.append(peer)
            addresses.append(read_json_line(peer)["maddr"])
        return collect_rival("hivemind", launcher, peers, setup)


def measure_torchft(setup: Setup, num_params: int) -> dict[str, Any]:
    if not TORCHFT_PYTHON.exists():
        return {"torchft_s": None, "torchft_why": NO_TORCHFT}
    script = [str(TORCHFT_PYTHON), str(BENCH_FOLDER / "rival_torchft.py")]
    lighthouse = [
        str(TORCHFT_PYTHON.with_name("torchft_lighthouse")),
        f"--bind=[::]:{LIGHTHOUSE_PORT}",
        f"--min_replicas={setup.num_peers}",
        "--quorum_tick_ms=50",
        "--join_timeout_ms=20000",
    ]
    with make_launcher(setup) as launcher:
        launcher.start("lighthouse", lighthouse)
        time.sleep(LIGHTHOUSE_START_S)
        url = f"http://{launcher.address(ORGANISER)}:{LIGHTHOUSE_PORT}"
        peers = []
        for index, name in enumerate(setup.peer_names):
            args = [*setup.rival_args(num_params), str(index), url, launcher.address(name)]
            peers.append(launcher.start(name, [*script, *args], host=name))
        for peer in peers:
            read_json_line(peer)
        return collect_rival("torchft", launcher, peers, setup)


def collect_rival(
    name: str,
    launcher: Launcher,
    peers: Sequence[subprocess.Popen[str]],
    setup: Setup,
) -> dict[str, Any]:
    """Starts a rival's rounds, and returns the median over all peers and successful rounds."""
    cpu_s_at_start = launcher.cpu_s()
    for peer in peers:
        print("go", file=peer.stdin, flush=True)

    def terminate_peers() -> None:
        for peer in peers:
            peer.terminate()

    watchdog = threading.Timer(RIVAL_DEADLINE_S, terminate_peers)
    watchdog.daemon = True
    watchdog.start()
    try:
        results = [read_json_line(peer) for peer in peers]
    except SystemExit as error:
        reason = f"failed, or not done after {RIVAL_DEADLINE_S:g} s: {str(error)[-80:]}"
        return {f"{name}_s": None, f"{name}_why": reason}
    finally:
        watchdog.cancel()
    cpu_s = launcher.cpu_s() - cpu_s_at_start

    attempts = []
    for result in results:
        attempts += result["durations_s"][1:]  # the first round includes connecting
    durations_s = [duration_s for duration_s in attempts if duration_s is not None]
    return {
        f"{name}_s": statistics.median(durations_s) if durations_s else None,
        f"{name}_failed": len(attempts) - len(durations_s),
        f"{name}_cpu_s": cpu_s / (setup.num_rounds + 1),
    }


def model_shape(million_params: int, num_experts: int) -> dict[str, Any]:
    """Returns a model whose experts together have the same size, however many they are."""
    shape = SHAPE | MODELS[million_params]
    total_width = shape["moe_intermediate_size"] * shape["num_experts"]
    return shape | {"num_experts": num_experts, "moe_intermediate_size": total_width // num_experts}


def parse_args() -> argparse.Namespace:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--params", type=int, choices=sorted(MODELS), default=10, help="millions")
    parser.add_argument("--experts", type=int, choices=[8, 16, 32, 64, 128], default=8)
    parser.add_argument("--rate-mbit", type=float, default=0.0)
    parser.add_argument("--rtt-ms", type=float, default=0.0)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--codec", default="int4")
    parser.add_argument("--only", default="decentra,hivemind,torchft")
    return parser.parse_args()


def main() -> None:
    args = parse_args()
    torch.set_num_threads(1)
    shape = TINY if args.quick else model_shape(args.params, args.experts)
    manifest = scratch_manifest({"name": "bench", "model": {"config": shape}})
    _, layout = describe_run(manifest)
    num_params = layout.num_elements
    setup = Setup(
        num_peers=2 if args.quick else args.peers,
        num_rounds=1 if args.quick else args.rounds,
        rate_mbit=args.rate_mbit,
        rtt_ms=args.rtt_ms,
    )
    result = {
        "num_peers": setup.num_peers,
        "num_params": num_params,
        "num_experts": shape["num_experts"],
        "rate_mbit": setup.rate_mbit,
        "rtt_ms": setup.rtt_ms,
        "machine": describe_machine(),
    }
    measurements = {
        "decentra": lambda: measure_decentra(setup, shape, args.codec),
        "hivemind": lambda: measure_hivemind(setup, num_params),
        "torchft": lambda: measure_torchft(setup, num_params),
    }
    for name, measure in measurements.items():
        if name not in args.only.split(","):
            continue
        report_progress(f"{name} ...")
        figures = {f"{name}_load_before": load_average()} | measure()
        report_progress(json.dumps(figures))
        result |= figures
    print_result(result, args.json)


if __name__ == "__main__":
    main()
