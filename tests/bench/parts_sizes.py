"""The parts of `tests.bench.parts` about a model's size: RegMean's memory, and early exits."""

from __future__ import annotations

import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig

from decentra.hub import sanitiser
from decentra.hub.download import resolve_model
from decentra.models.building import read_tensor
from decentra.models.checkpoints import tensor_shapes
from decentra.models.folder import save_checkpoint
from decentra.models.generate import generate
from decentra.models.hf.pretrained import build_meta_model, load_model_config
from decentra.models.lora_factors import LowRankChange
from decentra.modular.derived import Derivation
from decentra.modular.sources import open_base
from decentra.runs.loading import load_for_inference
from decentra.simulation import arms, recipe
from tests.bench import pretraining_trial
from tests.bench.commands import scratch_folder
from tests.bench.measure import anonymous_bytes, median_duration_s, proc_bytes
from tests.bench.results_trial import MODEL, TRADE_NAMES, TRADES
from tests.support.command_line import CLI
from tests.support.in_process import decentra

LLAMA_8B = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
}
NARROW = {
    "hidden_size": 512,
    "intermediate_size": 1792,
    "num_attention_heads": 4,
    "vocab_size": 49152,
}
RANK = 8
POLL_S = 0.02
NUM_PRETRAINING_STEPS = 1000
NUM_TIMED_TOKENS = 64


def write_random_owners(folder: Path, config: LlamaConfig) -> None:
    shapes = tensor_shapes(build_meta_model(config))

    def draw(name: str) -> torch.Tensor:
        is_matrix = len(shapes[name]) == 2
        values = torch.randn(shapes[name]).div_(50) if is_matrix else torch.ones(shapes[name])
        return values.bfloat16()

    files = sanitiser.read_auxiliary_files(resolve_model(MODEL, with_weights=False)[0])
    save_checkpoint(folder / "base", config, draw, files)
    base = open_base(str(folder / "base"))
    for owner in TRADE_NAMES:
        factors = {
            name: LowRankChange(torch.randn(RANK, shape[1]) / 50, torch.randn(shape[0], RANK) / 50)
            for name, shape in shapes.items()
            if name.endswith("_proj.weight")
        }
        Derivation("merge", [], base).save_adapter(folder / owner, factors)


def regmean_memory(shape: dict[str, int], num_layers: int) -> dict[str, float]:
    """The resident memory includes the mapped checkpoint, which the system can drop."""
    with scratch_folder("regmean") as folder:
        write_random_owners(folder, LlamaConfig(num_hidden_layers=num_layers, **shape))
        command = [*CLI, "model", "merge", folder / "merged"]
        for owner in TRADE_NAMES:
            command += [folder / owner, f"--data={TRADES / owner}.jsonl"]
        peak_bytes = resident_bytes = 0
        began_at = time.monotonic()
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            while process.poll() is None:
                peak_bytes = max(peak_bytes, anonymous_bytes(process.pid))
                resident_bytes = max(resident_bytes, proc_bytes(process.pid, "status", "VmHWM"))
                time.sleep(POLL_S)
        assert process.returncode == 0
    duration_s = time.monotonic() - began_at
    return {"gb": peak_bytes / 1e9, "resident_gb": resident_bytes / 1e9, "duration_s": duration_s}


def measure_regmean() -> dict[str, Any]:
    narrow = {num_layers: regmean_memory(NARROW, num_layers) for num_layers in (2, 8)}
    return {"regmean": {"narrow": narrow, "llama_8b": regmean_memory(LLAMA_8B, 2)}}


def pretrain(target: Path, held_out_copy: Path, init: str) -> None:
    """Trains the default model on one machine."""
    trial = pretraining_trial.Trial(50, init, num_peers=1, num_steps=NUM_PRETRAINING_STEPS)
    with scratch_folder("depth") as folder:
        run_dir = pretraining_trial.create_run(trial, folder / "run")
        num_bytes = pretraining_trial.text_bytes_of(trial, run_dir)
        files, held_out = pretraining_trial.write_texts(folder, 1, num_bytes)
        held_out_copy.write_bytes(held_out.read_bytes())
        options = pretraining_trial.OPTIONS
        with (
            recipe.open_run(run_dir.root) as run,
            recipe.open_test_rows(run, held_out, options) as test_rows,
        ):
            rows = {name: run.prepare_rows([file], {}).train for name, file in files.items()}
            trainer = recipe.make_common_trainer(run, rows, options)
            experiment = recipe.make_experiment(run_dir, trainer, rows, {"held out": test_rows})
            arms.run_arm(experiment, "pooled", trial.seed)
            read = partial(read_tensor, trainer.model)
            small_files = sanitiser.read_auxiliary_files(run.folder)
            save_checkpoint(target, load_model_config(run.folder), read, small_files)


def measure_slice(model: Path, num_layers: int, held_out: Path) -> dict[str, float]:
    with scratch_folder("slice") as folder:
        decentra("model", "slice", model, folder / "slice", f"--layers={num_layers}")
        loss = decentra("eval", folder / "slice", "--data", held_out, "--json").json["loss"]
        sliced = load_for_inference(folder / "slice")
        prompt_T = torch.tensor(list(b"def "))
        write = partial(generate, sliced, prompt_T, NUM_TIMED_TOKENS, temperature=0, top_k=None)
        return {"loss": loss, "tokens_per_s": len(write()) / median_duration_s(write)}


def measure_depth(keep: Path) -> dict[str, Any]:
    held_out = keep / "depth-held-out.jsonl"
    keep.mkdir(parents=True, exist_ok=True)
    figures = {}
    for name, init in {"early_exits": "--set model.early_exits=true", "ordinary": ""}.items():
        if not (keep / name).exists():
            pretrain(keep / name, held_out, init)
        depths = range(1, load_model_config(keep / name).num_hidden_layers + 1)
        figures[name] = [measure_slice(keep / name, depth, held_out) for depth in depths]
    return {"depth": figures}
