"""Times one trainer for `tests.bench.step`, in a process of its own.

The process warms up, prints a line, and waits for a line on stdin before it times anything.

Every trainer gets the same rows in every window of steps, so the warm-up has seen all shapes.
"""

import json
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
import trl
from torch._dynamo.utils import counters
from transformers.integrations import moe

from decentra.config import PeerConfig
from decentra.devices.footprint import peer_memory
from decentra.models.moe.experts import expert_layers, named_projections
from decentra.models.moe.grouping_tuner import GroupingTuner
from decentra.runs.loading import DTYPES
from decentra.runtime import devices
from decentra.simulation.recipe import open_run
from decentra.train.recipe import make_trainer

NUM_WINDOWS = 2  # the fastest counts
NUM_PROFILED_KERNELS = 25
ENDLESS = {"max_steps": 10**6, "logging_steps": 10**6}
HAS_GPU = torch.cuda.is_available()


class Finished(Exception):
    """Ends `Trainer.train`."""


class Timer(transformers.TrainerCallback):
    """Feeds a trainer the same rows again and again, and measures it between its steps."""

    def __init__(self, trainer: Any, trial: dict[str, Any]) -> None:
        self.trainer = trainer
        self.trial = trial
        self.result: dict[str, Any] = {"tokens_per_s": {}}
        self.rows = list(islice(trainer.train_dataset, 512))
        self.next_rows = cycle(self.rows)
        self.num_tokens = 0
        self.num_dropped_rows = 0
        self.collate = trainer.data_collator
        trainer.data_collator = self.next_batch
        trainer.add_callback(self)
        self.script = self.run()

    def next_batch(self, given_rows: list[Any]) -> Any:
        rows = list(islice(self.next_rows, max(1, len(given_rows) - self.num_dropped_rows)))
        self.num_tokens += sum(len(row["input_ids"]) for row in rows)
        return self.collate(rows)

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        next(self.script)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        next(self.script)

    def run(self) -> Iterator[None]:
        """Yields whenever the trainer should make a step."""
        start_s = time.monotonic()
        groupings = {}
        layers = expert_layers(self.trainer.model).values()
        for kernel in self.trial["kernels"]:
            use_kernel(kernel)
            yield from self.tune_grouping()
            groupings[kernel] = next((layer.grouping_type for layer in layers), None)
            yield from self.window()
        self.result["groupings"] = {key: each.__name__ for key, each in groupings.items() if each}
        self.result["warm_up_s"] = time.monotonic() - start_s
        num_graphs = counters["stats"]["unique_graphs"]
        if HAS_GPU:
            torch.cuda.empty_cache()
        print("ready", flush=True)
        sys.stdin.readline()

        for kernel in self.trial["kernels"]:
            use_kernel(kernel)
            for layer in layers:
                layer.grouping_type = groupings[kernel]
            speeds = []
            for _ in range(NUM_WINDOWS):
                speeds.append((yield from self.window()))
            self.result["tokens_per_s"][kernel] = max(speeds)
            if self.trial["profiles"]:
                yield from self.profile(kernel)
        if HAS_GPU:
            self.result["peak_bytes"] = torch.cuda.max_memory_allocated()
        if num_graphs and self.trial["trainer"] == "decentra":
            train_experts(self.trainer.model, range(1, 1 + self.trial["num_experts"] // 2))
            self.num_dropped_rows = 1
            yield
            self.result["recompilations"] = counters["stats"]["unique_graphs"] - num_graphs
            self.result["graph_breaks"] = len(self.trainer.compiler.failed)
        raise Finished

    def tune_grouping(self) -> Iterator[None]:
        if self.trial["trainer"] == "decentra":
            tuner = GroupingTuner(self.trainer.model, self.trainer.args.device, torch.bfloat16)
            self.trainer.grouping_tuner = tuner
            while not tuner.is_done:
                yield

    def window(self) -> Any:
        self.next_rows = cycle(self.rows)
        self.num_tokens = 0
        start_s = now()
        for _ in range(self.trial["window_steps"]):
            yield
        return self.num_tokens / (now() - start_s)

    def profile(self, kernel: str) -> Iterator[None]:
        with torch.profiler.profile() as profile:
            yield
            now()
        key = "self_device_time_total" if HAS_GPU else "self_cpu_time_total"
        table = profile.key_averages().table(
            key, row_limit=2 * NUM_PROFILED_KERNELS, max_name_column_width=90
        )
        print(f"one step with the kernel '{kernel}':\n{table}", file=sys.stderr)


def now() -> float:
    if HAS_GPU:
        torch.cuda.synchronize()
    return time.perf_counter()


_HAS_GROUPED_KERNEL = devices.has_grouped_kernel
_CAN_USE_GROUPED_MM = moe._can_use_grouped_mm


def _never(*_: Any) -> bool:
    return False


def use_kernel(kernel: str) -> None:
    """With "loop", hides the grouped kernel from decentra and transformers, as on a gaming GPU."""
    devices.has_grouped_kernel = _never if kernel == "loop" else _HAS_GROUPED_KERNEL
    moe._can_use_grouped_mm = _never if kernel == "loop" else _CAN_USE_GROUPED_MM


def train_experts(model: Any, share: range) -> None:
    for projection in named_projections(model).values():
        is_own = projection.copy.number in share
        if hasattr(projection, "lora"):
            projection.lora.B.requires_grad_(is_own)
        elif is_own:
            projection.unfreeze()
        else:
            projection.freeze()


def make_own_trainer(run: Any, trial: dict[str, Any]) -> Any:
    sft = ENDLESS | trial["sft"]
    peer = PeerConfig(data=(trial["data"],), sft=sft, bits=trial["bits"])
    trainer = make_trainer(run, peer, swarm_options=None)
    train_experts(trainer.model, range(trial["num_experts"]))
    return trainer


def make_trl_trainer(run: Any, trial: dict[str, Any]) -> Any:
    """Returns TRL's trainer on transformers' model, with decentra's batches and checkpointing."""
    rows = run.prepare_rows([trial["data"]], {}).train
    plan = run.plan(rows, {}, bits=trial["bits"])
    # With fp32 weights, transformers would multiply the experts in fp32.
    dtype = DTYPES[plan.precision]
    models = transformers.AutoModelForCausalLM
    if run.manifest.is_adapter:
        options: dict[str, Any] = {"dtype": dtype, "device_map": plan.device, "use_kernels": False}
        if trial["bits"] == 4:
            options["quantization_config"] = transformers.BitsAndBytesConfig(
                load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype
            )
        config = peft.LoraConfig.from_pretrained(run.folder / "adapter")
        config.inference_mode = False
        model = peft.get_peft_model(models.from_pretrained(trial["base"], **options), config)
    else:
        with torch.device(plan.device):
            config = transformers.AutoConfig.from_pretrained(run.folder)
            model = models.from_config(config, dtype=dtype)
    arguments = trl.SFTConfig(
        output_dir=str(Path(trial["run"]).with_name("trl")),
        per_device_train_batch_size=plan.micro_batch_size,
        gradient_accumulation_steps=plan.accumulation_steps,
        activation_checkpointing=plan.workload.is_checkpointed,
        max_length=None,  # the rows are already truncated
        use_cpu=not HAS_GPU,
        bf16=plan.precision == "bf16",
        dataset_kwargs={"skip_prepare_dataset": True},
        report_to="none",
        disable_tqdm=True,
        **ENDLESS | trial["sft"],
    )
    return trl.SFTTrainer(model, arguments, train_dataset=rows, processing_class=run.tokenizer())


def main() -> None:
    trial = json.loads(sys.argv[1])
    if HAS_GPU:  # plan for a smaller card
        limit = min(trial["card_bytes"], torch.cuda.mem_get_info()[1])
        torch.accelerator.get_memory_info = lambda *_: (limit, limit)
    with open_run(Path(trial["run"])) as run:
        is_own = trial["trainer"] != "trl"
        trainer = make_own_trainer(run, trial) if is_own else make_trl_trainer(run, trial)
        timer = Timer(trainer, trial)
        with suppress(Finished):
            trainer.train()
    if is_own:
        timer.result["micro_batches"] = trainer.split_batch(trainer.rows_per_step)
        timer.result["precision"] = trainer.plan.precision
        timer.result["is_checkpointed"] = trainer.plan.workload.is_checkpointed
        if HAS_GPU:
            memory = peer_memory(run.manifest, trainer.plan.workload)
            timer.result["announced_bytes"] = round(memory.device_bytes)
    print(json.dumps(timer.result), flush=True)


if __name__ == "__main__":
    main()
