"""What several trainers on one machine cost each other, by the settings of OpenMP.

    python -m tests.bench.threads

Each process trains a LoRA adapter on SmolLM2-135M for a few steps. It prints the median seconds of
a step, for one process and for three at once.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import time
from statistics import median
from typing import Any

from decentra.cli.environment import OPENMP_VARIABLES

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NUM_STEPS = 8
SETTINGS = {
    "torch's defaults": {},
    "one thread": {"OMP_NUM_THREADS": "1"},
    "decentra": OPENMP_VARIABLES,
}


def time_steps(barrier: Any) -> float:
    import peft
    import torch
    import transformers

    transformers.logging.disable_progress_bar()
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = peft.get_peft_model(base, peft.LoraConfig(r=16, target_modules="all-linear"))
    tokens_BT = torch.randint(1000, (4, 64))
    barrier.wait()
    durations_s = []
    for _ in range(NUM_STEPS):
        began = time.monotonic()
        model(input_ids=tokens_BT, labels=tokens_BT).loss.backward()
        durations_s.append(time.monotonic() - began)
    return median(durations_s)


def measure(variables: dict[str, str], num_processes: int) -> float:
    for name in ("OMP_NUM_THREADS", *OPENMP_VARIABLES):
        os.environ.pop(name, None)
    os.environ.update(variables)
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, context.Pool(num_processes) as pool:
        barrier = manager.Barrier(num_processes)
        return round(median(pool.map(time_steps, [barrier] * num_processes)), 3)


def main() -> None:
    step_s = {}
    for name, variables in SETTINGS.items():
        step_s[name] = {"alone": measure(variables, 1), "three": measure(variables, 3)}
    print(json.dumps(step_s))


if __name__ == "__main__":
    main()
