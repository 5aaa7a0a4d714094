"""Fine-tunes a model of Llama-8B's shape in 4 bits, from `init` to `pull --merge`.

    python -m tests.bench.real_size_finetune --json [--layers 32] [--download-s 900] [--away-s 180]

The weights are random, and come from a stand-in for the Hub. It is slow, and goes away in the
middle of a file. One peer trains two rounds on two short rows. It needs 12 GB of memory, and
35 GB of disk.

Figures (memory is what no file backs):
    memory_over_announced  The peak memory of `join` with its sidecar, over what it has printed.
    merge_gb               The peak memory of `pull --merge`; likewise `init_gb` and `join_gb`.
    downloaded_over_size   The bytes of weights that the Hub has sent to the peer, over their size.
    is_merged              Whether the result has all tensors, and a sample is `W + scale * B @ A`.
    seconds                The duration of each command.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import LlamaConfig

from decentra.hub.files import WEIGHTS_FILE, TensorFiles, read_json, write_weights
from decentra.hub.sanitiser import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from decentra.models.checkpoints import Shapes, tensor_shapes
from decentra.models.hf.pretrained import build_meta_model
from decentra.runtime.units import GIB
from tests.bench.commands import scratch_folder
from tests.bench.measure import (
    describe_machine,
    make_parser,
    print_result,
    report_progress,
    tree_memory_bytes,
)
from tests.support.command_line import CLI, loopback_options
from tests.support.hub import NAME, FakeHub, serve_model
from tests.support.launcher import Launcher, final_result, read_json_line
from tests.support.pretrained import SHAPE, pretrained

LLAMA_8B = {
    "vocab_size": 128_256,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
}
NUM_LAYERS = 32
DOWNLOAD_S = 900.0
AWAY_S = 180.0
OUTAGE_AT = 0.45  # of the download
INIT_OPTIONS = (
    "--bits=4",
    "--rounds=2",
    "--epochs=0.13",  # one step in each round
    "--set=inner.min_epoch_steps=15",
    "--sft=per_device_train_batch_size=1",
    "--sft=max_length=16",
    "--set=inner.replay=false",
)
WORDS = ("quick", "brown")
SAMPLE = "model.layers.0.mlp.down_proj"
NUM_DRAWN_VALUES = 1_000_003  # a prime, so that the rows of a matrix differ
POLL_S = 0.2


@dataclass(frozen=True)
class Measured:
    """A command that has ended, with its JSON and its stderr."""

    result: dict[str, Any]
    log: str
    peak_bytes: int
    seconds: float


def write_base_model(folder: Path, shape: dict[str, Any]) -> Shapes:
    """Writes a Llama in bf16 with a small tokenizer, and returns the shapes of its tensors."""
    pretrained(folder)
    (folder / WEIGHTS_FILE).unlink()
    config = LlamaConfig(**shape, architectures=["LlamaForCausalLM"], dtype="bfloat16")
    config.save_pretrained(folder)
    shapes = tensor_shapes(build_meta_model(config))
    write_weights(folder, random_tensors(shapes))
    return shapes


def random_tensors(shapes: Shapes) -> Iterator[tuple[str, Tensor]]:
    """Each matrix repeats its first values, since drawing all would take minutes."""
    for name, shape in shapes.items():
        if len(shape) == 1:
            yield name, torch.ones(shape, dtype=torch.bfloat16)
            continue
        num_values = math.prod(shape)
        drawn = (0.02 * torch.randn(NUM_DRAWN_VALUES)).bfloat16()
        repeated = drawn.repeat(math.ceil(num_values / NUM_DRAWN_VALUES))
        yield name, repeated[:num_values].view(shape)


def decentra_command(hub: FakeHub, cache: Path, *args: str | Path) -> list[str]:
    variables = [f"HF_ENDPOINT={hub.endpoint}", f"HF_HUB_CACHE={cache}", "HF_HUB_OFFLINE=0"]
    return ["env", *variables, *CLI, *map(str, args), "--json"]


def run_measured(launcher: Launcher, name: str, command: list[str]) -> Measured:
    """Runs a command, and passes its stderr on. A failure ends the benchmark."""
    began_at = time.monotonic()
    process = launcher.start(name, command)
    peak_bytes = 0
    with launcher.log_path(name).open() as log:
        while process.poll() is None:
            peak_bytes = max(peak_bytes, tree_memory_bytes(process.pid))
            time.sleep(POLL_S)
            for line in log.readlines():
                report_progress(f"{name}, peak {peak_bytes / 1e9:.2f} GB: {line.rstrip()}")
    text = launcher.log_path(name).read_text()
    if process.returncode != 0:
        raise SystemExit(f"{name} ended with {process.returncode}: {text[-2000:]}")
    return Measured(final_result(process), text, peak_bytes, time.monotonic() - began_at)


def is_merged(folder: Path, adapter: Path, base_OI: Tensor, shapes: Shapes) -> bool:
    settings = read_json(adapter / ADAPTER_CONFIG)
    with TensorFiles(adapter, ADAPTER_WEIGHTS) as factors:
        a_RI = factors(f"base_model.model.{SAMPLE}.lora_A.weight").float()
        b_OR = factors(f"base_model.model.{SAMPLE}.lora_B.weight").float()
    expected_OI = (base_OI + settings["lora_alpha"] / settings["r"] * b_OR @ a_RI).bfloat16()
    with TensorFiles(folder) as merged:
        has_all = {name: merged.shape(name) for name in merged} == shapes
        num_wrong = int((merged(f"{SAMPLE}.weight") != expected_OI).sum())
    num_changed = int((base_OI != expected_OI).sum())
    return has_all and num_wrong < num_changed / 100  # another order of sums rounds a few otherwise


def run_commands(
    launcher: Launcher, hub: FakeHub, shapes: Shapes, download_s: float, away_s: float
) -> dict[str, Any]:
    folder = launcher.folder
    run = folder / "tuned"
    rows = folder / "rows.jsonl"
    lines = [json.dumps({"prompt": "The", "completion": f" {word}"}) for word in WORDS]
    rows.write_text("\n".join(lines))
    shards = list(hub.folder.glob("*.safetensors"))
    weights_bytes = sum(path.stat().st_size for path in shards)
    hub.etags = {path.name: path.stem for path in shards}
    with TensorFiles(hub.folder) as base:
        base_OI = base(f"{SAMPLE}.weight").clone()
    as_organiser = partial(decentra_command, hub, folder / "cache-of-organiser")
    as_peer = partial(decentra_command, hub, folder / "cache-of-peer")

    init = run_measured(launcher, "init", as_organiser("init", run, "--model", NAME, *INIT_OPTIONS))
    host = launcher.start("host", as_organiser("host", run, "--invite=anna", *loopback_options()))
    read_json_line(host)

    hub.sent_bytes = 0
    hub.bytes_per_s = weights_bytes / download_s
    hub.outage_at_bytes = OUTAGE_AT * weights_bytes
    hub.outage_s = away_s
    options = ["--name=anna", f"--data={rows}", "--device=cpu", "--listen=/ip4/127.0.0.1/tcp/0"]
    join = run_measured(launcher, "join", as_peer("join", run, *options))
    (announced_gib,) = re.findall(r"a peer needs ([\d.]+) GiB", join.log)
    announced_bytes = float(announced_gib) * GIB

    for path in shards:  # the merged model takes their room on the disk
        path.unlink()
    in_16_bits = ("--merge", "--dtype", "bfloat16")
    merge = run_measured(launcher, "pull", as_peer("pull", run, folder / "merged", *in_16_bits))
    return {
        "num_params": merge.result["num_parameters"],
        "num_rounds": merge.result["num_rounds"],
        "memory_over_announced": join.peak_bytes / announced_bytes,
        "merge_gb": merge.peak_bytes / 1e9,
        "init_gb": init.peak_bytes / 1e9,
        "join_gb": join.peak_bytes / 1e9,
        "download_s": download_s,
        "away_s": away_s,
        "downloaded_over_size": hub.sent_bytes / weights_bytes,
        "is_merged": is_merged(folder / "merged", Path(join.result["model"]), base_OI, shapes),
        "seconds": {"init": init.seconds, "join": join.seconds, "merge": merge.seconds},
    }


def measure_finetune(
    num_layers: int = NUM_LAYERS,
    download_s: float = DOWNLOAD_S,
    away_s: float = AWAY_S,
    *,
    is_quick: bool = False,
) -> dict[str, Any]:
    """Runs the benchmark, deletes its files, and returns its figures.

    Args:
        num_layers: The model's depth.
        download_s: How long the Hub takes to send the weights.
        away_s: How long it is away, on top of that.
        is_quick: Take a tiny model and a few seconds instead.
    """
    shape = LLAMA_8B | {"num_hidden_layers": num_layers}
    if is_quick:
        shape, download_s, away_s = SHAPE, 1.0, 1.0
    with scratch_folder("finetune") as folder:
        shapes = write_base_model(folder / "hub", shape)
        report_progress("the base model is written")
        with serve_model(folder / "hub") as hub, Launcher(folder) as launcher:
            return run_commands(launcher, hub, shapes, download_s, away_s)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--layers", type=int, default=NUM_LAYERS)
    parser.add_argument("--download-s", type=float, default=DOWNLOAD_S)
    parser.add_argument("--away-s", type=float, default=AWAY_S)
    args = parser.parse_args()

    torch.set_num_threads(1)
    figures = measure_finetune(args.layers, args.download_s, args.away_s, is_quick=args.quick)
    print_result(figures | {"machine": describe_machine()}, args.json)


if __name__ == "__main__":
    main()
