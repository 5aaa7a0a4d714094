"""What a share of the experts is worth: Granite learns the intents of three help desks.

    python -m tests.bench.experts --only task [--arms ARM ...] [--keep DIR]

Every arm is a real run with the defaults, and is scored on 240 unseen rows:
    shares       the three desks together, each with a third of the experts, and `--no-shared`
    shared       the same with `init --shared`; it runs only if it is asked for
    overlapping  the same, but each desk trains all experts; it runs only if it is asked for
    pooled       one peer with all rows and all experts
    desk-N       that desk alone with all experts

`shares`, `pooled` and the three desks together each take about 45 minutes of one core. With
`--keep`, the adapters and scores of finished arms are stored and not made again.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentra.models.hf.pretrained import build_meta_model, load_model_config
from decentra.models.moe.experts import count_experts
from tests.bench.banking import DESKS, Row, Task, accuracy, banking, compare, loss, score
from tests.bench.commands import hosted_run, join_together, run_decentra
from tests.bench.measure import report_progress
from tests.e2e.chats import write_jsonl

SWARM_ARMS = ("shares", "shared", "overlapping")
ARMS = (*SWARM_ARMS, "pooled", *DESKS)
USUAL_ARMS = ("shares", "pooled", *DESKS)
# These save a CPU time and memory, and change no result: the checkpoint has 16 bits.
JOIN_OPTIONS = ("--bits=16", "--sft=activation_checkpointing=false", "--sft=padding_free=true")


def train(
    model: str, rows_by_peer: Mapping[str, list[Row]], init_options: Sequence[str], folder: Path
) -> Path:
    """Runs a swarm to its own end, and returns the folder of its adapter."""
    folder.mkdir()
    join_options = {}
    for name, rows in rows_by_peer.items():
        data = write_jsonl(folder / f"{name}.jsonl", rows)
        join_options[name] = ["--data", str(data), *JOIN_OPTIONS]
    options = ["--model", model, "--peers", str(len(rows_by_peer)), *init_options]
    with hosted_run(folder / "run", *options) as invite:
        join_together(invite, join_options)
        run_decentra("pull", invite, folder / "adapter")
    return folder / "adapter"


def run_arm(arm: str, model: str, task: Task, folder: Path) -> Path:
    """Returns the folder of the arm's adapter."""
    rows_by_peer = task.train
    options = []
    if arm == "shares":
        options = ["--no-shared"]
    elif arm == "shared":
        options = ["--shared"]
    elif arm == "overlapping":
        options = ["--num-experts", str(count_experts(build_meta_model(load_model_config(model))))]
    elif arm == "pooled":
        rows_by_peer = {arm: [row for rows in task.train.values() for row in rows]}
    elif arm in DESKS:
        rows_by_peer = {arm: task.train[arm]}
    return train(model, rows_by_peer, options, folder)


def measure(
    model: str, arms: Sequence[str], folder: Path, keep: Path, scale: float
) -> dict[str, Any]:
    """Returns the figures of these arms, and of all that are stored in `keep`."""
    keep.mkdir(parents=True, exist_ok=True)
    task = banking(scale)
    for arm in arms:
        adapter = keep / f"{arm}-adapter"
        if not adapter.exists():
            report_progress(f"running {arm}")
            shutil.move(run_arm(arm, model, task, folder / arm), adapter)
        if not (keep / f"{arm}.json").exists():
            scores = score(adapter, task.test)
            (keep / f"{arm}.json").write_text(json.dumps(scores))

    files = {arm: keep / f"{arm}.json" for arm in ARMS}
    by_arm = {arm: json.loads(file.read_text()) for arm, file in files.items() if file.exists()}
    paired = {}
    for arm in by_arm.keys() & SWARM_ARMS:
        for baseline in by_arm.keys() - SWARM_ARMS:
            paired[f"{arm}, {baseline}"] = compare(by_arm[arm], by_arm[baseline])
    return {
        "task_loss": {arm: loss(scores) for arm, scores in by_arm.items()},
        "task_accuracy": {arm: accuracy(scores) for arm, scores in by_arm.items()},
        "task_paired": dict(sorted(paired.items())),
    }
