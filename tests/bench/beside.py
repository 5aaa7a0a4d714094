"""What taking part costs a peer of a fine-tuning run, beside TRL alone with the same settings:
memory, and CPU time of a step.

    python -m tests.bench.beside [--json] [--bits 32] [--params 0.135] [--tokens 64]

memory_ratio   most memory of all processes together that no file backs, over that of TRL alone
cpu_ratio      CPU seconds of a step, of all processes of the peer, over those of TRL alone; the two take turns
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from tests.bench.facts import CLI, hosted, say
from tests.bench.measure import arguments, machine, show
from tests.bench.real_size import memory_of_tree

LENGTHS = 10, 40  # steps; what lies between them is training


def random_llama(folder: Path, billions: float) -> Path:
    """Random weights, bf16, and a tokenizer of bytes."""
    import torch
    import transformers

    from tests.unit.pretrained import pretrained

    pretrained(folder)
    width = 1920 if billions > 0.5 else 576
    config = transformers.LlamaConfig(
        hidden_size=width,
        intermediate_size=4 * width,
        num_attention_heads=width // 64,
        num_key_value_heads=width // 192,
        vocab_size=49152,
        num_hidden_layers=round(billions * 1e9 / (14.6 * width**2)),
        tie_word_embeddings=True,
    )
    torch.set_default_dtype(torch.bfloat16)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    torch.set_default_dtype(torch.float32)
    return folder


def measured(command: Sequence[str]) -> tuple[int, float]:
    """Most bytes of a command's processes, and their CPU seconds."""
    process = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    )
    most_bytes, cpu_s = 0, dict[int, float]()
    while process.poll() is None:
        most_bytes = max(most_bytes, memory_of_tree(process.pid))
        for one in (
            psutil.Process(process.pid),
            *psutil.Process(process.pid).children(recursive=True),
        ):
            try:
                cpu_s[one.pid] = sum(one.cpu_times()[:2])
            except psutil.Error:
                continue
        time.sleep(0.2)
    assert process.returncode == 0, process.stderr.read()[-2000:] if process.stderr else ""
    return most_bytes, sum(cpu_s.values())


def main(options: argparse.Namespace) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="decentra-beside-") as scratch:
        folder, lengths = Path(scratch), LENGTHS if options.params < 0.5 else LENGTHS[:1]
        os.environ |= {"XDG_STATE_HOME": f"{scratch}/state", "OMP_NUM_THREADS": "1"}
        rows = [
            {
                "messages": [
                    {"role": "user", "content": f"{n} and {n}?"},
                    {"role": "assistant", "content": f"{2 * n} " * options.tokens},
                ]
            }
            for n in range(50)
        ]
        (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
        found = dict[str, list[tuple[int, float]]](alone=[], peer=[])
        shape = ("--sft", f"max_length={options.tokens}", "--sft", "per_device_train_batch_size=1")
        with hosted(
            folder / "run", random_llama(folder / "base", options.params), *shape
        ) as invite:
            given = str(folder / "chats.jsonl"), str(options.bits)
            alone = [sys.executable, "-m", "tests.bench.beside", "alone", invite, *given]
            peer = [*CLI, "join", invite, "--data", given[0], "--bits", given[1], "--max-steps"]
            measured([*alone, "1"])  # fetches the model
            for steps in lengths:
                for name, command in (("alone", alone), ("peer", peer)):
                    found[name].append(measured([*command, str(steps)]))
                    say(
                        f"{name}, {steps} steps: {found[name][-1][0] / 1e6:.0f} MB, {found[name][-1][1]:.0f} CPU s"
                    )
        memory = {name: max(one[0] for one in some) for name, some in found.items()}
        result = {
            "memory_mb": {name: round(most / 1e6) for name, most in memory.items()},
            "memory_ratio": memory["peer"] / memory["alone"],
        }
        if len(lengths) > 1:
            step_s = {
                name: (some[1][1] - some[0][1]) / (lengths[1] - lengths[0])
                for name, some in found.items()
            }
            result |= {"cpu_step_s": step_s, "cpu_ratio": step_s["peer"] / step_s["alone"]}
        return result | {
            "params": options.params,
            "bits": options.bits,
            "tokens": options.tokens,
            "machine": machine(),
        }


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--bits", type=int, default=32)
    parser.add_argument(
        "--params", type=float, default=0.135, help="billions of parameters, with random weights"
    )
    parser.add_argument("--tokens", type=int, default=64, help="of each step")


if __name__ == "__main__":
    if sys.argv[1:2] == ["alone"]:
        from decentra.recipes.finetune import train

        _, _, run_invite, data, bits, num_steps = sys.argv
        train(run_invite, [data], [], int(bits), max_steps=int(num_steps))
    else:
        given = arguments(str(__doc__), None, add_options)
        show(main(given), given.json)
