"""Takes a model of 300 M parameters in 64 experts from `init` to `pull`. It needs 24 GB of memory.

    python -m tests.bench.real_size --json [--params 300] [--rounds 20]

Two peers train half of the experts each. After a quarter of the rounds one of them is killed, and
two rounds later it is started again.

Figures:
    peak_bytes_per_peer  The peak memory of a peer's processes that no file backs.
    host_peak_bytes      The same for the host.
    copies               A peer's peak memory above its imports, in fp32 copies of its weights.
    disk_copies          The peak size of a peer's directory, in the same unit.
    killed_and_back      Whether the killed peer contributed to a round again.
    anchors_equal        Whether both peers ended with the weights that `pull` got from the host.
    pulled_and_loaded    Whether transformers computes finite logits with the pulled model.
    seconds_per_round    The median time between two rounds with both peers. It includes two tiny
                         inner steps.
"""

from __future__ import annotations

import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from decentra.deltas.fragments.layout import Layout
from tests.bench.commands import run_decentra, run_process
from tests.bench.measure import (
    describe_machine,
    make_parser,
    print_result,
    report_progress,
    tree_memory_bytes,
)
from tests.support.command_line import CLI, data_options
from tests.support.event_log import EventLog, unix_time_s
from tests.support.launcher import Launcher, final_result
from tests.support.runs import scratch_run

NUM_EXPERTS = 64
NUM_ROUNDS_AWAY = 2
SURVIVOR = "p0"
VICTIM = "p1"
SHAPE = {
    "hidden_size": 512,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 64,
    "moe_intermediate_size": 256,
}
PARAMS_PER_LAYER = 3 * NUM_EXPERTS * 512 * 256 + 3 * 512 * 512  # the experts, and attention
QUICK_SHAPE = {
    "hidden_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 64,
    "moe_intermediate_size": 64,
}
SETTINGS = (
    "rounds.min_interval_s=0",  # or the pauses for home links would be measured
    "rounds.up=1gbit",
    "outer.optimizer=mean",
    "name=real-size",
    "sft.max_length=32",
    "sft.per_device_train_batch_size=1",
    "rounds.inner_steps=2",
    f"model.config.num_experts={NUM_EXPERTS}",
    "model.config.num_experts_per_tok=8",
    f"placement.experts_per_peer={NUM_EXPERTS // 2}",
    # The killed peer returns, so the other must not adopt its experts.
    "placement.adoption_timeout_s=3600",
)
DEADLINE_S = 1800.0
POLL_S = 0.1
SAMPLES_PER_DISK_SAMPLE = 10
PRINT_MEMORY_OF_IMPORTS = """
import decentra.peer.app
import decentra.train.runner
from transformers import Qwen3MoeForCausalLM
from tests.bench.real_size import tree_memory_bytes
print(tree_memory_bytes())
"""


@dataclass
class Peaks:
    """The highest memory use of each process id so far, and the highest disk use of each peer."""

    memory_bytes: dict[int, int] = field(default_factory=lambda: defaultdict(int))
    disk_bytes: dict[str, int] = field(default_factory=lambda: defaultdict(int))


@contextmanager
def sampling(launcher: Launcher) -> Iterator[Peaks]:
    peaks = Peaks()
    is_over = threading.Event()

    def sample() -> None:
        for sample_number in itertools.count():
            for pid in [process.pid for process in launcher.processes]:
                peaks.memory_bytes[pid] = max(peaks.memory_bytes[pid], tree_memory_bytes(pid))
            if sample_number % SAMPLES_PER_DISK_SAMPLE == 0:
                for name in (SURVIVOR, VICTIM):
                    num_bytes = bytes_on_disk(launcher.folder / name)
                    peaks.disk_bytes[name] = max(peaks.disk_bytes[name], num_bytes)
            if is_over.wait(POLL_S):
                return

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield peaks
    finally:
        is_over.set()
        thread.join()


def bytes_on_disk(folder: Path) -> int:
    num_blocks = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):  # the peer has just removed the file
                num_blocks += Path(parent, name).stat().st_blocks
    return 512 * num_blocks


class Scenario:
    """The host and the two peers, with the kill and the return of one of them."""

    def __init__(self, launcher: Launcher, settings: Sequence[str]) -> None:
        self._launcher = launcher
        self.run, self.manifest = scratch_run(launcher.folder / "run", settings)
        self.host, self.invite = launcher.start_host(self.run, "--verbose")
        self.commits = EventLog(launcher.log_path("host"), "committed")
        self.survivor = self._join(SURVIVOR, log_name=SURVIVOR)
        self.victim = self._join(VICTIM, log_name=VICTIM)

    def num_rounds(self) -> int:
        return len(self.commits.read())

    def num_full_rounds(self) -> int:
        return sum(commit["num_peers"] == 2 for commit in self.commits.read())

    def kill_victim(self) -> None:
        self._launcher.processes.remove(self.victim)
        self.victim.kill()
        self.victim.wait()
        report_progress(f"{VICTIM} was killed after {self.num_rounds()} rounds")
        goal = self.num_rounds() + NUM_ROUNDS_AWAY
        self.wait_for("rounds without the killed peer", lambda: self.num_rounds() >= goal)

    def restart_victim(self) -> None:
        goal = self.num_full_rounds() + 2
        self.victim = self._join(VICTIM, log_name=f"{VICTIM}-back")
        self.wait_for("the killed peer's return", lambda: self.num_full_rounds() >= goal)
        report_progress(f"{VICTIM} is back after {self.num_rounds()} rounds")

    def wait_for(self, description: str, condition: Callable[[], bool]) -> None:
        start_s = time.monotonic()
        while not condition():
            self._launcher.check_all_running()
            if time.monotonic() - start_s > DEADLINE_S:
                raise SystemExit(f"waited {DEADLINE_S:g} s for {description}")
            time.sleep(POLL_S)

    def seconds_per_round(self) -> float:
        durations_s = []
        for earlier, later in itertools.pairwise(self.commits.read()):
            if earlier["num_peers"] == later["num_peers"] == 2:
                durations_s.append(unix_time_s(later) - unix_time_s(earlier))
        return statistics.median(durations_s)

    def _join(self, name: str, log_name: str) -> subprocess.Popen[str]:
        options = ["--name", name, "--json", *self._launcher.peer_options(name)]
        options += data_options(self._launcher.folder)
        return self._launcher.start(log_name, [*CLI, "join", self.invite, *options])


def measure(launcher: Launcher, peaks: Peaks, settings: list[str], rounds: int) -> dict[str, Any]:
    swarm = Scenario(launcher, settings)
    layout = swarm.run.layout(swarm.manifest)
    report_progress(f"the model has {layout.num_elements / 1e6:.0f} M parameters")
    swarm.wait_for("the first rounds", lambda: swarm.num_full_rounds() >= max(1, rounds // 4))
    killed_pid = swarm.victim.pid
    swarm.kill_victim()
    num_full_rounds_before_return = swarm.num_full_rounds()
    swarm.restart_victim()
    swarm.wait_for("the remaining rounds", lambda: swarm.num_rounds() >= rounds)

    run_decentra("stop", swarm.run.root, timeout_s=DEADLINE_S)
    digests = {
        SURVIVOR: final_result(swarm.survivor, DEADLINE_S)["weights"],
        VICTIM: final_result(swarm.victim, DEADLINE_S)["weights"],
    }
    report_progress("the run is over")
    model_folder = launcher.folder / "model"
    pulled = run_decentra("pull", swarm.invite, model_folder, timeout_s=DEADLINE_S)

    memory_bytes = {
        SURVIVOR: peaks.memory_bytes[swarm.survivor.pid],
        VICTIM: max(peaks.memory_bytes[killed_pid], peaks.memory_bytes[swarm.victim.pid]),
    }
    import_bytes = int(run_process([sys.executable, "-c", PRINT_MEMORY_OF_IMPORTS], "importing"))
    copy_bytes = {name: fp32_bytes(layout, digests[name]) for name in digests}
    peer_weights = digests[SURVIVOR].items() | digests[VICTIM].items()
    return {
        "num_params": layout.num_elements,
        "num_experts": swarm.manifest.model.num_experts,
        "rounds_confirmed": swarm.num_rounds(),
        "peak_bytes_per_peer": max(memory_bytes.values()),
        "copies": max((memory_bytes[name] - import_bytes) / copy_bytes[name] for name in digests),
        "host_peak_bytes": peaks.memory_bytes[swarm.host.pid],
        "disk_copies": max(peaks.disk_bytes[name] / copy_bytes[name] for name in digests),
        "killed_and_back": swarm.num_full_rounds() > num_full_rounds_before_return,
        "anchors_equal": peer_weights == set(pulled["weights"].items()),
        "pulled_and_loaded": loads_in_transformers(model_folder, layout.num_elements),
        "seconds_per_round": swarm.seconds_per_round(),
    }


def fp32_bytes(layout: Layout, digests: dict[str, str]) -> int:
    """Returns the size of the fragments for which a peer has reported a digest."""
    held = [fragment for fragment in layout.fragments if fragment.id in digests]
    return 4 * sum(fragment.num_elements for fragment in held)


def loads_in_transformers(folder: Path, num_params: int) -> bool:
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(folder)
    logits_BTV = model(torch.tensor([list(b"It was")])).logits
    return bool(logits_BTV.isfinite().all()) and model.num_parameters() == num_params


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--params", type=int, default=300, help="millions; a layer has 26")
    parser.add_argument("--rounds", type=int, default=20)
    args = parser.parse_args()

    torch.set_num_threads(1)
    num_layers = max(1, round(args.params * 1e6 / PARAMS_PER_LAYER))
    shape = QUICK_SHAPE if args.quick else SHAPE | {"num_hidden_layers": num_layers}
    settings = [*SETTINGS, *(f"model.config.{key}={value}" for key, value in shape.items())]
    with (
        tempfile.TemporaryDirectory(prefix="decentra-bench-") as folder,
        Launcher(Path(folder)) as launcher,
        sampling(launcher) as peaks,
    ):
        figures = measure(launcher, peaks, settings, rounds=4 if args.quick else args.rounds)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
