"""Real swarms whose peers share one accelerator. Speeds are printed, and never asserted.

On the toy device all models are tiny.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import decentra
from decentra.config import parse_settings
from decentra.devices.survey import read_machine
from decentra.runs.run_dir import RunDir
from decentra.runtime.units import GIB
from tests.gpu import device_loop, measured_command
from tests.support.chats import chat, write_jsonl
from tests.support.in_process import decentra as run_command
from tests.support.mixtures import save_mixture
from tests.support.pretrained import pretrained
from tests.support.processes import Command, LocalCluster
from tests.support.runs import scratch_run

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(3600)]

DEADLINE_S = 3000.0
DENSE_1B = {
    "vocab_size": 32_000,
    "hidden_size": 2048,
    "intermediate_size": 5632,
    "num_hidden_layers": 20,
    "num_attention_heads": 32,
    "num_key_value_heads": 4,
    "head_dim": 64,
}
MIXTURE_700M = DENSE_1B | {
    "hidden_size": 1024,
    "num_hidden_layers": 12,
    "num_experts": 32,
    "num_experts_per_tok": 4,
    "moe_intermediate_size": 512,
}
SCRATCH_CONFIGS = {
    "30M": '{"hidden_size": 384, "num_hidden_layers": 8, "moe_intermediate_size": 384}',
    "150M": '{"hidden_size": 768, "num_hidden_layers": 10, "moe_intermediate_size": 768}',
    "tiny": '{"hidden_size": 32, "num_hidden_layers": 1}',
}


@pytest.fixture
def is_tiny(device: torch.device) -> bool:
    return device.type == "toy"


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with LocalCluster(tmp_path) as cluster:
        yield cluster


def serve(cluster: LocalCluster, name: str = "run") -> str:
    """Starts the host of a run, and returns the invite."""
    return cluster.invite_of(cluster.host(RunDir(cluster.root / name), name=f"{name}-host").start())


# ---------------------------------------------------------------- own loops


class Loops:
    """Starts `device_loop.py` for four rounds, of 50 steps on a real device."""

    def __init__(
        self, cluster: LocalCluster, device: torch.device, is_tiny: bool, num_peers: int = 1
    ) -> None:
        size = "tiny" if is_tiny else "100M"
        inner_steps = 3 if is_tiny else 50
        model = device_loop.make_model(size)
        options: dict[str, Any] = {"rounds": 4}  # a tiny loop would end before an async round
        if not is_tiny:
            settings = parse_settings(["rounds.up=1gbit", "rounds.min_interval_s=0"])
            options = {"mode": "async", "inner_steps": inner_steps, "settings": settings}
        decentra.Swarm.create(cluster.root / "run", model, peers=num_peers, **options)
        self.model_bytes = 4 * model.num_parameters()
        self.invite = serve(cluster)
        self._cluster = cluster
        self._arguments = (str(device), size, str(4 * inner_steps))

    def start(self, name: str, *options: str) -> Command:
        command = self._cluster.command(name, *self._arguments, "--name", name, *options)
        command.module = ("-c", f"import {device_loop.__name__} as loop; loop.main()")
        return command.start()


@pytest.fixture
def loops(cluster: LocalCluster, device: torch.device, is_tiny: bool) -> Loops:
    return Loops(cluster, device, is_tiny)


def test_two_loops_end_with_the_same_weights_on_the_device(
    cluster: LocalCluster, device: torch.device, is_tiny: bool
) -> None:
    loops = Loops(cluster, device, is_tiny, num_peers=2)
    peers = [loops.start(name, "--invite", loops.invite) for name in ("anna", "ben")]
    anna, ben = (peer.wait_for_success(DEADLINE_S) for peer in peers)
    print(f"\ntwo loops: {anna}")
    assert anna["num_rounds"] > 0
    assert anna["weights"] == ben["weights"]


def test_a_swarm_keeps_no_copy_of_the_model_on_the_device(loops: Loops) -> None:
    alone = loops.start("alone").wait_for_success(DEADLINE_S)
    joined = loops.start("joined", "--invite", loops.invite).wait_for_success(DEADLINE_S)
    print(f"\nwithout a swarm: {alone}\nin a swarm: {joined}")
    print(f"steps per second lost: {1 - joined['steps_per_s'] / alone['steps_per_s']:.1%}")
    assert joined["peak_bytes"] - alone["peak_bytes"] < loops.model_bytes / 2


def test_updates_do_not_make_torch_compile_again(loops: Loops, device: torch.device) -> None:
    backend = "inductor" if device.type == "cuda" else "eager"
    loop = loops.start("compiled", "--invite", loops.invite, "--compile", backend)
    result = loop.wait_for_success(DEADLINE_S)
    print(f"\ncompiled: {result}")
    assert result["num_rounds"] > 0
    assert result["num_graphs"] == result["num_early_graphs"] > 0


# ---------------------------------------------------------------- fine-tuning


def finetune(cluster: LocalCluster, device: torch.device, bits: int, num_words: int) -> None:
    """Makes some steps with `join` on the model in the folder "base", and checks its forecast."""
    settings = ("--set", "stop.peers=1")
    cluster.run("init", cluster.root / "run", "--model", cluster.root / "base", *settings)
    rows = [chat(f"Count to {number}.", "one two " * num_words) for number in range(8)]
    data = write_jsonl(cluster.root / "chats.jsonl", rows)
    options = ["--data", str(data), "--device", str(device), "--bits", str(bits)]
    peer = cluster.peer("join", serve(cluster), "anna", *options, "--max-steps", "4")
    peer.module = (measured_command.__file__,)
    result = peer.start().wait_for_success(DEADLINE_S)

    forecast = re.search(r"needs ([\d.]+) GiB on the GPU", peer.err)
    peak = re.search(rf"{measured_command.PREFIX}(\d+)", peer.err)
    assert forecast is not None
    assert peak is not None
    peak_gib = int(peak[1]) / GIB
    print(f"\n{bits} bits: {forecast[1]} GiB announced, {peak_gib:.1f} GiB taken")
    print(f"{result['swarm/sent_bytes']} bytes sent in {result['swarm/rounds']} rounds")
    assert result["num_steps"] == 4
    assert result["swarm/rounds"] > 0
    assert peak_gib <= float(forecast[1])


@pytest.mark.parametrize("bits", [16, 4])
def test_a_dense_adapter_takes_no_more_memory_than_announced(
    bits: int, cluster: LocalCluster, device: torch.device, is_tiny: bool
) -> None:
    pretrained(cluster.root / "base", **{} if is_tiny else DENSE_1B)
    finetune(cluster, device, bits, num_words=2 if is_tiny else 100)


def test_a_share_of_experts_takes_no_more_memory_than_announced(
    cluster: LocalCluster, device: torch.device, is_tiny: bool
) -> None:
    save_mixture(cluster.root / "base", **{} if is_tiny else MIXTURE_700M)
    finetune(cluster, device, bits=4, num_words=2 if is_tiny else 100)


# ---------------------------------------------------------------- from scratch


def pretrain(cluster: LocalCluster, device: torch.device, size: str, num_peers: int) -> float:
    """Returns the held-out loss after each peer has read the same amount of text."""
    name = f"run-{num_peers}"
    settings = [f"model.config={SCRATCH_CONFIGS[size]}", "mode=sync", f"stop.peers={num_peers}"]
    settings += [f"placement.experts_per_peer={max(2, 8 // num_peers)}", "sft.warmup_steps=2"]
    if size == "tiny":
        settings += ["stop.rounds=2", "stop.epochs=0.01", "sft.max_length=8"]
    else:
        settings += ["stop.rounds=30", "stop.epochs=1"]
    scratch_run(cluster.root / name, settings)
    invite = serve(cluster, name)

    options = ("--device", str(device))
    names = [f"{name}-peer-{number}" for number in range(num_peers)]
    peers = [cluster.peer("join", invite, each, *options).start() for each in names]
    results = [peer.wait_for_success(DEADLINE_S) for peer in peers]
    assert all(result["weights"] == results[0]["weights"] for result in results)
    assert results[0]["held_out_loss"] < results[0]["initial_held_out_loss"]
    return float(results[0]["held_out_loss"])


@pytest.mark.parametrize(
    ("size", "num_peers", "needed_gib"),
    [("tiny", 2, 0), ("30M", 4, 8), ("30M", 8, 14), ("150M", 4, 14), ("150M", 8, 28)],
)
def test_a_swarm_learns_from_scratch(
    size: str, num_peers: int, needed_gib: int, cluster: LocalCluster, device: torch.device
) -> None:
    if size != "tiny" and device.type == "toy":
        pytest.skip("the toy device is too slow")
    (accelerator,) = read_machine(str(device)).accelerators
    if accelerator.free_bytes < needed_gib * GIB:
        pytest.skip(f"{num_peers} peers need about {needed_gib} GiB on the device")
    alone = pretrain(cluster, device, size, num_peers=1)
    together = pretrain(cluster, device, size, num_peers)
    print(f"\n{size}: held-out loss {alone:.3f} alone, {together:.3f} with {num_peers} peers")


def test_the_doctor_finds_the_device_well(device: torch.device) -> None:
    result = run_command("doctor", "--train", "--device", str(device))
    print(f"\n{result.out}")
    assert result.code == 0
    assert f"training on {device}" in result.out
    assert result.out.count("frozen weights in 4 bits") == 2
