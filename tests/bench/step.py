"""Compares the tokens per second of a peer's training step with TRL's.

    python -m tests.bench.step [--only cpu|gpu] [--cases NAME,...] [--trainers NAME,...]

The models have random weights of real shapes. SmolLM2 reads the chats of `peers/trades`, and the
others read Python's standard library. TRL gets the same rows, micro-batches, precision and
activation checkpointing, and runs with and without compilation and padding. On a GPU, decentra
plans for the memory of a 24 GB card, and each MoE runs with the grouped kernel, if the GPU has one,
and without it, as on a gaming GPU.

A compiled trainer then gets other experts and a shorter micro-batch, to count recompilations. The
case `swarm` measures a real peer and host. Each trainer has its own process, and only one is timed
at a time.
"""

import argparse
import json
import os
import random
import re
import subprocess
import sys
import sysconfig
import time
import tomllib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import batched, product
from operator import contains
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import transformers

from decentra.runs.run_dir import RunDir
from decentra.runtime.devices import cpu_has_bf16, has_grouped_kernel
from decentra.runtime.units import GIB
from tests.bench.measure import describe_machine, make_parser, print_result, report_progress
from tests.support.command_line import REPOSITORY
from tests.support.processes import LocalCluster

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
RECIPE = tomllib.loads((REPOSITORY / "peers/fineweb-edu.toml").read_text())["model"]["config"]
MOE_1B = RECIPE | {
    "hidden_size": 1024,
    "num_hidden_layers": 16,
    "num_attention_heads": 16,
    "moe_intermediate_size": 512,
    "num_experts": 32,
    "num_experts_per_tok": 4,
}
QWEN3_2B = {
    "model_type": "qwen3",
    "hidden_size": 2048,
    "intermediate_size": 6144,
    "num_hidden_layers": 28,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 151_936,
}
GRANITE_1B = {
    "model_type": "granitemoe",
    "hidden_size": 1024,
    "intermediate_size": 512,
    "num_hidden_layers": 24,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "num_local_experts": 32,
    "num_experts_per_tok": 8,
    "vocab_size": 49_155,
}
SMOLLM2_135M = {
    "model_type": "llama",
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 30,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "vocab_size": 49_152,
    "max_position_embeddings": 8192,
}
SMALL_MOE = {"hidden_size": 256, "head_dim": 64, "moe_intermediate_size": 256}  # with 8 experts
SWARM_LINES_SKIPPED = 1  # progress lines that include the compilation


@dataclass(frozen=True)
class Case:
    """A model and how it is trained.

    Attributes:
        config: The model's configuration. One with a `model_type` is fine-tuned with LoRA.
        num_experts: The experts that decentra trains in each layer. TRL trains all.
        batch_size: The rows of a step.
        bits: The precision of the frozen weights, if the planner does not choose it.
        is_for_cpu: Whether the case runs on a CPU. There, pretraining uses bytes as tokens.
    """

    config: dict[str, Any] = field(repr=False)
    num_experts: int
    batch_size: int
    bits: int | None = None
    is_for_cpu: bool = False

    @property
    def is_pretraining(self) -> bool:
        return "model_type" not in self.config


CASES = {
    "fineweb_edu": Case(RECIPE, num_experts=16, batch_size=45),
    "moe_1b": Case(MOE_1B, num_experts=8, batch_size=32),
    "lora": Case(QWEN3_2B, num_experts=0, batch_size=8),
    "qlora": Case(QWEN3_2B, num_experts=0, batch_size=8, bits=4),
    "expert_lora": Case(GRANITE_1B, num_experts=11, batch_size=8),
    "smollm2": Case(SMOLLM2_135M, num_experts=0, batch_size=4, is_for_cpu=True),
    "small_moe": Case(SMALL_MOE, num_experts=8, batch_size=8, is_for_cpu=True),
}
# By name: the kind of trainer, and its arguments. `decentra` has the defaults.
TRAINERS: dict[str, tuple[str, dict[str, Any]]] = {
    "decentra": ("decentra", {}),
    "decentra_fp32": ("decentra", {"bf16": False}),
    "decentra_compiled": ("decentra", {"torch_compile": True}),
    "trl": ("trl", {}),
    "trl_compiled": ("trl", {"torch_compile": True}),
    "trl_padding_free": ("trl", {"padding_free": True}),
    "trl_compiled_padding_free": ("trl", {"torch_compile": True, "padding_free": True}),
}
RIVALS = [name for name, (kind, _) in TRAINERS.items() if kind == "trl"]


def is_informative(case: Case, trainer: str) -> bool:
    """Returns whether a trainer differs from the others in this case."""
    if trainer == "decentra_fp32":
        return case.is_for_cpu and not case.is_pretraining and cpu_has_bf16()
    if trainer == "decentra_compiled":
        return case.is_for_cpu == case.is_pretraining
    return not (case.is_pretraining and "padding_free" in trainer)


class Workspace:
    """Creates the models, data and runs, and starts the trials."""

    def __init__(self, root: Path, args: argparse.Namespace, has_gpu: bool) -> None:
        self.root = root
        self.args = args
        self.has_gpu = has_gpu
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(args.tokenizer)
        self.tokenizer.save_pretrained(root / "tokenizer")
        self._write_data()

    def _write_data(self) -> None:
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        texts = [file.read_text() for file in files]
        corpus = "".join(texts)
        draw = random.Random(0)
        chats = []
        for start in range(0, 600 * 2000, 2000):
            length = draw.randint(100, 1500)
            turns = {
                "user": corpus[start : start + 200],
                "assistant": corpus[start + 200 :][:length],
            }
            chats.append({"messages": [{"role": role, "content": turns[role]} for role in turns]})
        documents = [{"text": text} for text in texts[: None if self.has_gpu else 10]]
        files = sorted((REPOSITORY / "peers/trades").glob("*.jsonl"))
        trades = [json.loads(line) for file in files for line in file.read_text().splitlines()]
        draw.shuffle(trades)
        for name, rows in (("documents", documents), ("chats", chats), ("trades", trades)):
            lines = [json.dumps(row) + "\n" for row in rows]
            (self.root / f"{name}.jsonl").write_text("".join(lines))

    def data(self, case: Case) -> Path:
        chats = "trades.jsonl" if case.is_for_cpu else "chats.jsonl"
        return self.root / ("documents.jsonl" if case.is_pretraining else chats)

    def base(self, case: Case) -> Path:
        return self.root / case.config.get("model_type", "")

    def save_base(self, case: Case) -> None:
        if case.is_pretraining or self.base(case).exists():
            return
        config = transformers.AutoConfig.for_model(
            **case.config, tie_word_embeddings=True, eos_token_id=self.tokenizer.eos_token_id
        )
        with torch.device("cuda" if self.has_gpu else "cpu"):
            model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        model.save_pretrained(self.base(case))
        self.tokenizer.save_pretrained(self.base(case))
        del model
        torch.cuda.empty_cache()

    def run_dir(self, name: str) -> Path:
        return self.root / name

    def create_run(self, name: str) -> None:
        case = CASES[name]
        words = ["init", self.run_dir(name), "--peers", 1 if name == "fineweb_edu" else 3]
        words += ["--sft", f"per_device_train_batch_size={case.batch_size}"]
        if case.num_experts:
            words += ["--num-experts", case.num_experts]
        if case.is_pretraining:
            if not case.is_for_cpu:
                words += ["--tokenizer", self.root / "tokenizer/tokenizer.json"]
            words += ["--upload", "20mbit", "--host-upload", "1gbit"]
            words += ["--sft", f"max_length={256 if case.is_for_cpu else 1024}"]
            for key, value in case.config.items():
                words += ["--set", f"model.config.{key}={json.dumps(value)}"]
        else:
            words += ["--model", self.base(case)]
        command = [sys.executable, "-P", "-m", "decentra.cli.main", *map(str, words)]
        process = subprocess.run(command, env=self._environment(), capture_output=True, text=True)
        assert process.returncode == 0, process.stderr

    def start_trial(self, name: str, trainer: str) -> subprocess.Popen[str]:
        case = CASES[name]
        kind, sft = TRAINERS[trainer]
        has_kernel = self.has_gpu and has_grouped_kernel(torch.device("cuda"))
        trial = {
            "trainer": kind,
            "sft": sft,
            "run": str(self.run_dir(name)),
            "base": str(self.base(case)),
            "data": str(self.data(case)),
            "bits": case.bits,
            "num_experts": case.num_experts,
            "kernels": ["default", "loop"] if has_kernel and case.num_experts else ["default"],
            "card_bytes": round(self.args.card_gib * GIB),
            "window_steps": 1 if self.args.quick else 3 if case.is_pretraining else 4,
            "profiles": self.args.profile,
        }
        script = Path(__file__).with_name("step_trial.py")
        environment = self._environment()
        environment["XDG_CACHE_HOME"] = str(self.root / "cache" / f"{name}-{trainer}")
        environment["XDG_STATE_HOME"] = environment["XDG_CACHE_HOME"]
        with self.log(name, trainer).open("w") as log:
            return subprocess.Popen(
                [sys.executable, "-P", str(script), json.dumps(trial)],
                env=environment,
                text=True,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )

    def log(self, name: str, trainer: str) -> Path:
        return (self.args.logs or self.root) / f"{name}-{trainer}.log"

    def _environment(self) -> dict[str, str]:
        paths = [str(REPOSITORY), *filter(None, [os.environ.get("PYTHONPATH")])]
        return os.environ | {"PYTHONPATH": os.pathsep.join(paths)}


def time_trials(workspace: Workspace, trials: Sequence[tuple[str, str]]) -> list[dict[str, Any]]:
    """Lets the trials warm up side by side, and then times one after the other."""
    with ExitStack() as stack:
        processes = [stack.enter_context(workspace.start_trial(*trial)) for trial in trials]
        pool = stack.enter_context(ThreadPoolExecutor(len(processes)))
        for process in processes:
            stack.callback(process.kill)
        warm_ups = [pool.submit(contains, process.stdout, "ready\n") for process in processes]
        wait(warm_ups, workspace.args.max_warm_up_s)
        for process, warm_up in zip(processes, warm_ups, strict=True):
            if not warm_up.done():
                process.kill()  # it would disturb the others
        results = []
        for trial, process, warm_up in zip(trials, processes, warm_ups, strict=True):
            output, _ = process.communicate("\n" if warm_up.result() else None)
            if process.returncode == 0:
                results.append(json.loads(output.splitlines()[-1]))
            else:
                results.append({"error": workspace.log(*trial).read_text().strip()[-300:]})
            report_progress(f"{', '.join(trial)}: {results[-1]}")
        return results


def time_swarm(workspace: Workspace, seconds: float) -> dict[str, Any]:
    """Returns the speed of a real peer that trains the FineWeb-Edu recipe, and where time goes."""
    case = CASES["fineweb_edu"]
    run = workspace.run_dir("fineweb_edu")
    with LocalCluster(workspace.root / "swarm") as cluster:
        host = cluster.host(RunDir(run)).start()
        invite = cluster.invite_of(host)
        peer = cluster.peer("join", invite, "anna", "--data", str(workspace.data(case))).start()

        progress: dict[int, float] = {}  # when each progress line appeared, by its step

        def has_trained_enough() -> bool:
            assert peer.is_running, peer.tail()
            for step in re.findall(r"step (\d+): loss", peer.err):
                progress.setdefault(int(step), time.monotonic())
            times = list(progress.values())[SWARM_LINES_SKIPPED:]
            return bool(times) and times[-1] - times[0] >= seconds

        cluster.wait_for("the peer's steps", has_trained_enough, deadline_s=3600)
        status = cluster.status(invite)
        if workspace.args.logs:
            (workspace.args.logs / "swarm.log").write_text(peer.err)
    (report,) = [each for each in status["peers"] if each["name"] == "anna"]
    (first_step, start_s), *_, (last_step, end_s) = list(progress.items())[SWARM_LINES_SKIPPED:]
    step_tokens = RunDir(run).manifest().batch_size * RunDir(run).manifest().max_length
    return {
        "rounds": host.num_rounds(),
        "tokens_per_s": (last_step - first_step) * step_tokens / (end_s - start_s),
        "time_spent": report["time_spent"],
    }


def measure(args: argparse.Namespace, has_gpu: bool) -> dict[str, Any]:
    """Returns the result of each trainer in each case."""
    names = [name for name in args.cases if name in CASES and CASES[name].is_for_cpu != has_gpu]
    trials = [
        (name, trainer)
        for name in names
        for trainer in args.trainers
        if is_informative(CASES[name], trainer)
    ]
    has_swarm = has_gpu and "swarm" in args.cases
    runs = {*names, "fineweb_edu"} if has_swarm else names
    results: dict[str, Any] = {name: {} for name in names}
    with TemporaryDirectory() as folder:
        workspace = Workspace(Path(folder), args, has_gpu)
        for name in names:
            workspace.save_base(CASES[name])
        with ThreadPoolExecutor(args.jobs) as pool:
            list(pool.map(workspace.create_run, sorted(runs)))
        report_progress("the runs are created")
        for group in batched(trials, args.jobs, strict=False):
            for (name, trainer), result in zip(group, time_trials(workspace, group), strict=True):
                results[name][trainer] = result
        if has_swarm:
            results["swarm"] = time_swarm(workspace, args.swarm_s)
    return results


def slowest_ratio(
    results: dict[str, Any], names: Sequence[str], rivals: Sequence[str]
) -> float | None:
    """Returns decentra's lowest relative speed, over these cases, their kernels and the rivals."""
    ratios = []
    for name, rival in product(names, rivals):
        own, other = (results.get(name, {}).get(key, {}) for key in ("decentra", rival))
        for kernel, tokens_per_s in other.get("tokens_per_s", {}).items():
            ratios.append(own.get("tokens_per_s", {}).get(kernel, 0) / tokens_per_s)
    return min(ratios, default=None)


def summarise(results: dict[str, Any]) -> dict[str, Any]:
    pretraining = [name for name, case in CASES.items() if case.is_pretraining]
    lora = [name for name in CASES if name not in pretraining]
    trials = [trial for name in CASES for trial in results.get(name, {}).values()]
    alone = results.get("fineweb_edu", {}).get("decentra", {}).get("tokens_per_s")
    outside_steps = None
    if alone and "swarm" in results:
        outside_steps = 1 - results["swarm"]["tokens_per_s"] / alone["default"]
    return {
        "outside_steps": outside_steps,
        "pretraining_over_trl": slowest_ratio(results, pretraining, ["trl"]),
        "pretraining_over_trl_compiled": slowest_ratio(results, pretraining, ["trl_compiled"]),
        "lora_over_trl": slowest_ratio(results, lora, RIVALS),
        "compiled_trials": sum("graph_breaks" in trial for trial in trials),
        "graph_breaks": sum(trial.get("graph_breaks", 0) for trial in trials),
        "recompilations": sum(trial.get("recompilations", 0) for trial in trials),
        "cases": results,
    }


def main() -> None:
    def names(text: str) -> list[str]:
        return text.split(",")

    parser = make_parser(__doc__, quick_help="time one step of one case")
    parser.add_argument("--only", choices=["cpu", "gpu"], help="default: the GPU, if there is one")
    parser.add_argument("--cases", type=names, default=[*CASES, "swarm"])
    parser.add_argument("--trainers", type=names, default=list(TRAINERS))
    parser.add_argument("--jobs", type=int, default=1, help="trainers that warm up side by side")
    parser.add_argument("--max-warm-up-s", type=float, help="give up on slower trainers")
    parser.add_argument("--card-gib", type=float, default=23, help="the GPU memory to plan for")
    parser.add_argument("--swarm-s", type=float, default=90, help="how long to watch the swarm")
    parser.add_argument("--tokenizer", default=TOKENIZER)
    parser.add_argument("--logs", type=Path, help="keep the trainers' output in this folder")
    parser.add_argument("--profile", action="store_true", help="log the slowest kernels")
    args = parser.parse_args()
    if args.quick:
        args.cases, args.trainers = ["fineweb_edu", "small_moe"], ["decentra", "trl"]
    if args.only == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""

    result: dict[str, Any] = {"machine": describe_machine()}
    if torch.cuda.is_available():
        result["gpu"] = {"card": torch.cuda.get_device_name(), **summarise(measure(args, True))}
    elif args.only == "gpu":
        result["gpu"] = None
    else:
        result["cpu"] = summarise(measure(args, False))
        result |= {key: result["cpu"].pop(key) for key in ("graph_breaks", "recompilations")}
        result["cpu_lora_over_trl"] = result["cpu"].pop("lora_over_trl")
        cases = result["cpu"]["cases"]
        result["cpu_bf16_over_fp32"] = slowest_ratio(cases, list(CASES), ["decentra_fp32"])
    print_result(result, args.json)


if __name__ == "__main__":
    main()
