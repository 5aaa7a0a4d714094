"""Measures the overhead of a peer in a fine-tuning run over TRL alone with the same settings.

    python -m tests.bench.beside [--json] [--bits 32] [--params 0.135] [--tokens 64]

Figures:
    memory_ratio  The peak memory of the peer's processes that no file backs, over that of TRL.
    cpu_ratio     The CPU time of the peer's processes for one step, over that of TRL. It comes
                  from the difference between a long and a short run, so start-up does not count.
                  Large models only make the short run.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, LlamaConfig

from tests.bench.commands import hosted_run, scratch_folder, train_alone_command
from tests.bench.measure import (
    cpu_s_by_pid,
    describe_machine,
    make_parser,
    print_result,
    report_progress,
    tree_memory_bytes,
)
from tests.e2e.chats import chat, write_jsonl
from tests.e2e.command_line import CLI
from tests.runs import ENDLESS
from tests.unit.pretrained import pretrained

SHORT_STEPS = 10
LONG_STEPS = 40
LARGE_MODEL_BILLIONS = 0.5
SAMPLE_S = 0.2
ARMS = ("alone", "peer")


@dataclass(frozen=True)
class Usage:
    peak_bytes: int
    cpu_s: float


def write_random_llama(folder: Path, billions: float) -> Path:
    """Writes a model with random bf16 weights and a byte-level tokenizer."""
    pretrained(folder)  # for its tokenizer; the weights are replaced below
    width = 1920 if billions > LARGE_MODEL_BILLIONS else 576
    params_per_layer = 14.6 * width**2
    config = LlamaConfig(
        hidden_size=width,
        intermediate_size=4 * width,
        num_attention_heads=width // 64,
        num_key_value_heads=width // 192,
        vocab_size=49152,
        num_hidden_layers=round(billions * 1e9 / params_per_layer),
        tie_word_embeddings=True,
    )
    AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    return folder


def usage_of(command: Sequence[str]) -> Usage:
    """Runs a command to its end, and samples all its processes meanwhile."""
    process = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    )
    peak_bytes = 0
    cpu_s: dict[int, float] = {}
    while process.poll() is None:
        peak_bytes = max(peak_bytes, tree_memory_bytes(process.pid))
        cpu_s |= cpu_s_by_pid(process.pid)
        time.sleep(SAMPLE_S)
    _, errors = process.communicate()
    assert process.returncode == 0, errors[-2000:]
    return Usage(peak_bytes, sum(cpu_s.values()))


def measure(invite: str, data: str, bits: int, lengths: Sequence[int]) -> dict[str, list[Usage]]:
    """Returns each arm's usage for each number of steps. The arms take turns."""

    def command(arm: str, num_steps: int) -> list[str]:
        if arm == "alone":
            return [*train_alone_command(invite, [data], num_steps), "--bits", str(bits)]
        options = ["--data", data, "--bits", str(bits), "--max-steps", str(num_steps)]
        return [*CLI, "join", invite, *options]

    usage_of(command("alone", 1))  # fetches the model, which must not count
    usages: dict[str, list[Usage]] = {arm: [] for arm in ARMS}
    for num_steps in lengths:
        for arm in ARMS:
            usage = usage_of(command(arm, num_steps))
            usages[arm].append(usage)
            figures = f"{usage.peak_bytes / 1e6:.0f} MB, {usage.cpu_s:.0f} CPU s"
            report_progress(f"{arm}, {num_steps} steps: {figures}")
    return usages


def compare(usages: dict[str, list[Usage]]) -> dict[str, Any]:
    peak_bytes = {arm: max(usage.peak_bytes for usage in usages[arm]) for arm in ARMS}
    figures = {
        "memory_mb": {arm: round(peak_bytes[arm] / 1e6) for arm in ARMS},
        "memory_ratio": peak_bytes["peer"] / peak_bytes["alone"],
    }
    if len(usages["peer"]) == 1:
        return figures
    step_s = {}
    for arm, (short, long) in usages.items():
        step_s[arm] = (long.cpu_s - short.cpu_s) / (LONG_STEPS - SHORT_STEPS)
    return figures | {"cpu_step_s": step_s, "cpu_ratio": step_s["peer"] / step_s["alone"]}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--bits", type=int, default=32)
    parser.add_argument("--params", type=float, default=0.135, help="billions of parameters")
    parser.add_argument("--tokens", type=int, default=64, help="tokens in each step")
    args = parser.parse_args()

    lengths = [SHORT_STEPS, LONG_STEPS] if args.params < LARGE_MODEL_BILLIONS else [SHORT_STEPS]
    rows = [chat(f"{n} and {n}?", f"{2 * n} " * args.tokens) for n in range(50)]
    options = ["--set", "rounds.min_interval_s=0", "--sft", f"max_length={args.tokens}"]
    options += ["--sft", "per_device_train_batch_size=1"]
    with scratch_folder("overhead") as folder:
        data = write_jsonl(folder / "chats.jsonl", rows)
        base = write_random_llama(folder / "base", args.params)
        with hosted_run(folder / "run", "--model", base, "--set", ENDLESS, *options) as invite:
            usages = measure(invite, str(data), args.bits, lengths)

    setup = {"params": args.params, "bits": args.bits, "tokens": args.tokens}
    print_result({**compare(usages), **setup, "machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
