"""A model of real size, whole: 300 M parameters in 64 experts, from ``init`` to a model that
transformers loads, on one machine with 24 GB.

    python -m tests.bench.real_size --json [--params 300] [--rounds 20]

A host, and two peers that hold half of the experts each. After a quarter of the rounds one peer is
killed (kill -9); two rounds later it is started again.

peak_bytes_per_peer, host_peak_bytes   most memory that no file backs, of a peer's two processes and of the host
copies, disk_copies  most memory of a peer above its imports, and most of its directory on disk, in fp32 copies of the weights that it holds
killed_and_back      the killed peer was in a merged round again
anchors_equal        both peers ended with the weights that were pulled from the host
pulled_and_loaded    transformers computes finite logits with the folder that ``pull`` wrote
seconds_per_round    median time between two rounds that both peers are in, a few tiny inner steps included
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import psutil
import torch

from decentra.runs.run_dir import RunDir
from tests.bench.measure import Log, arguments, machine, show
from tests.bench.round import Place, start_swarm

NUM_EXPERTS, NUM_ROUNDS, NUM_ROUNDS_AWAY = 64, 20, 2
SHAPE = {
    "hidden_size": 512,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 64,
    "moe_intermediate_size": 256,
}
LAYER_PARAMS = 3 * 64 * 512 * 256 + 3 * 512 * 512  # the experts' matrices and the attention's
TINY = {
    "hidden_size": 64,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 64,
    "moe_intermediate_size": 64,
}
SETTINGS = (
    "name=real-size",
    "data.seq_len=32",
    "data.bytes_per_domain=60000",
    "data.held_out_bytes=2048",
    "train.batch_size=1",
    "rounds.inner_steps=2",
    f"model.config.num_experts={NUM_EXPERTS}",
    "model.config.num_experts_per_tok=8",
    f"placement.experts_per_peer={NUM_EXPERTS // 2}",
    "placement.adopt_s=3600",  # the killed peer comes back: nobody else is to take its experts
)
DEADLINE_S, SAMPLE_S = 1800.0, 0.1
CLI = (sys.executable, "-m", "decentra.cli.main")
PRINT_MEMORY_OF_IMPORTS = """
import decentra.peer.app
import decentra.recipes.pretrain
from transformers import Qwen3MoeForCausalLM
from tests.bench.real_size import memory_of_tree
print(memory_of_tree())
"""


class Peaks(threading.Thread):
    """Watches processes and folders until it is stopped: the most memory that no file backs, by
    process id, and the most bytes on disk, by folder.
    """

    def __init__(self, here: Place, folders: Sequence[Path]) -> None:
        super().__init__(daemon=True)
        self.memory: dict[int, int] = {}
        self.disk = dict.fromkeys(folders, 0)
        self._here, self._is_over = here, threading.Event()

    def run(self) -> None:
        for number in itertools.count():
            for process in tuple(self._here.processes):
                with contextlib.suppress(psutil.Error):
                    self.memory[process.pid] = max(
                        self.memory.get(process.pid, 0), memory_of_tree(process.pid)
                    )
            if number % 10 == 0:
                self.disk = {
                    folder: max(most, _bytes_on_disk(folder)) for folder, most in self.disk.items()
                }
            if self._is_over.wait(SAMPLE_S):
                return

    def stop(self) -> None:
        self._is_over.set()
        self.join()


def memory_of_tree(pid: int | None = None) -> int:
    """Of a process, default: this one, and all that it started: bytes that no file backs, those
    that several share counted once.
    """
    root, total, shared = psutil.Process(pid), 0, 0
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(OSError):
            lines = [
                line.split()
                for line in Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()
            ]
            total += sum(int(line[1]) << 10 for line in lines if line[0] == "Pss_Anon:")
            lines = [
                line.split()
                for line in Path(f"/proc/{process.pid}/status").read_text().splitlines()
            ]
            # all have mapped the same
            shared = max(
                shared, 0, *(int(line[1]) << 10 for line in lines if line[0] == "RssShmem:")
            )
    return total + shared


def _bytes_on_disk(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):  # gone meanwhile
                total += 512 * os.stat(os.path.join(parent, name)).st_blocks
    return total


def measure(shape: dict[str, int], num_rounds: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="decentra-bench-") as name:
        here = Place(None, Path(name))
        peaks = Peaks(here, [here.folder / "p0", here.folder / "p1"])
        peaks.start()
        try:
            return _story(
                here,
                peaks,
                [*SETTINGS, *(f"model.config.{key}={value}" for key, value in shape.items())],
                num_rounds,
            )
        finally:
            peaks.stop()
            here.close()


def _story(here: Place, peaks: Peaks, settings: Sequence[str], num_rounds: int) -> dict[str, Any]:
    manifest, invite = start_swarm(here, settings, 0)
    layout = RunDir(here.folder / "run").layout(manifest)
    host = here.processes[0]
    log = Log(here.folder / "host.log", "merged")
    say(f"a run of {layout.num_elements / 1e6:.0f} M parameters")
    other, victim = (_join(here, invite, f"p{i}") for i in range(2))

    def num_full() -> int:
        """Rounds that both peers were in."""
        return sum(event["num_peers"] == 2 for event in log.read())

    _wait(here, "the first rounds", lambda: num_full() >= max(1, num_rounds // 4))
    here.processes.remove(victim)
    victim.kill()
    victim.wait()
    num_before = len(log.read())
    say(f"p1 killed after {num_before} rounds")
    _wait(
        here,
        "rounds without the killed peer",
        lambda: len(log.read()) >= num_before + NUM_ROUNDS_AWAY,
    )
    before_return = num_full()
    back = _join(here, invite, "p1", "p1-back")
    _wait(here, "the killed peer's return", lambda: num_full() > before_return + 1)
    say(f"p1 is back after {len(log.read())} rounds")
    _wait(here, "the other rounds", lambda: len(log.read()) >= num_rounds)
    _decentra(here, "stop", str(here.folder / "run"))
    ends = [
        json.loads(peer.communicate(timeout=DEADLINE_S)[0].splitlines()[-1])
        for peer in (other, back)
    ]
    say("the run is over")
    pulled = _decentra(here, "pull", invite, str(here.folder / "model"))
    held_bytes = [
        4 * sum(f.num_elements for f in layout.fragments if f.id in end["weights"]) for end in ends
    ]
    memory = [peaks.memory[other.pid], max(peaks.memory[victim.pid], peaks.memory[back.pid])]
    imports = int(
        subprocess.run(
            [sys.executable, "-c", PRINT_MEMORY_OF_IMPORTS],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
    )
    gaps = [
        b["at_s"] - a["at_s"]
        for a, b in itertools.pairwise(log.read())
        if a["num_peers"] == b["num_peers"] == 2
    ]
    return {
        "num_params": layout.num_elements,
        "num_experts": manifest.model.num_experts,
        "rounds_confirmed": len(log.read()),
        "peak_bytes_per_peer": max(memory),
        "copies": max((m - imports) / held for m, held in zip(memory, held_bytes, strict=True)),
        "host_peak_bytes": peaks.memory[host.pid],
        "disk_copies": max(
            most / held for most, held in zip(peaks.disk.values(), held_bytes, strict=True)
        ),
        "killed_and_back": num_full() > before_return,
        "anchors_equal": {one for end in ends for one in end["weights"].items()}
        == set(pulled["weights"].items()),
        "pulled_and_loaded": _loads(here.folder / "model", layout.num_elements),
        "seconds_per_round": statistics.median(gaps),
    }


def _join(here: Place, invite: str, name: str, log: str | None = None) -> subprocess.Popen[str]:
    where = [
        "--name",
        name,
        "--dir",
        str(here.folder / name),
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--json",
        "--log-json",
        "--verbose",
    ]
    return here.start(name, [*CLI, "join", invite, *where], log or name)


def _decentra(here: Place, *args: str) -> dict[str, Any]:
    """What a command that ends by itself says last."""
    done = subprocess.run(
        [*CLI, *args, "--json"], capture_output=True, text=True, timeout=DEADLINE_S
    )
    if done.returncode:
        raise SystemExit(f"decentra {args[0]} ended with {done.returncode}: {done.stderr[-500:]}")
    say(f"decentra {args[0]}: done")
    found: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return found


def _loads(folder: Path, num_params: int) -> bool:
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(folder)
    logits_BTV = model(torch.tensor([list(b"It was")])).logits
    return (
        bool(logits_BTV.isfinite().all())
        and sum(p.numel() for p in model.parameters()) == num_params
    )


def _wait(here: Place, what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not holds():
        here.check()
        if time.monotonic() > deadline:
            raise SystemExit(f"{what}: not within {DEADLINE_S:g} s")
        time.sleep(0.1)


def say(line: str) -> None:
    print(f"[{time.strftime('%H:%M:%S')}] {line}", file=sys.stderr, flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument(
            "--params", type=int, default=300, help="millions, about: whole layers of 26"
        )
        parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)

    args = arguments((__doc__ or "").splitlines()[0], argv, extra)
    torch.set_num_threads(1)
    shape = (
        TINY | {"num_hidden_layers": 1}
        if args.quick
        else SHAPE | {"num_hidden_layers": max(1, round(args.params * 1e6 / LAYER_PARAMS))}
    )
    show(measure(shape, 4 if args.quick else args.rounds) | {"machine": machine()}, args.json)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
