"""Two people fine-tune SmolLM2-135M-Instruct, each with a text, as the README says: alone, one
machine with both texts, and together.

    python -m tests.bench.finetune --json [--steps 60]

rows                loss on held-out windows of each text, and their mean
bytes_per_round     that a peer sent
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from tests.bench.facts import CLI, hosted, train_alone, train_together
from tests.bench.measure import arguments, machine, show

TEXTS = ("prose", "headers")
NUM_TOKENS, BATCH = 64, 2


def losses(folder: Path, num_windows: int) -> dict[str, float]:
    """Nats per token on the held-out part of each text."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from decentra.config import DataSpec
    from decentra.data.domains import embedded_domain

    torch.set_num_threads(2)
    tokenizer, model = (
        AutoTokenizer.from_pretrained(folder),
        AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval(),
    )
    found = {}
    for text in TEXTS:
        tokens = tokenizer(
            embedded_domain(text, DataSpec()).held_out.decode(errors="replace"), return_tensors="pt"
        )["input_ids"][0]
        rows = tokens[: num_windows * NUM_TOKENS].view(-1, NUM_TOKENS)
        with torch.inference_mode():
            found[text] = round(float(model(input_ids=rows, labels=rows).loss), 4)
    return found | {"mean": round(statistics.mean(found.values()), 4)}


def main(options: argparse.Namespace) -> dict[str, Any]:
    from decentra.config import DataSpec
    from decentra.data.domains import embedded_domain
    from tests.smollm2 import Unavailable, smollm2
    from tests.unit.pretrained import pretrained

    steps, num_windows = (6, 1) if options.quick else (options.steps, options.held_out)
    with tempfile.TemporaryDirectory(prefix="decentra-finetune-") as scratch:
        folder = Path(scratch)
        try:
            base = (
                pretrained(folder / "tiny")
                if options.quick
                else smollm2(folder / "SmolLM2-135M-Instruct")
            )
        except Unavailable as error:
            return {"left_out": str(error)}
        os.environ |= {
            "XDG_STATE_HOME": f"{scratch}/state",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
        }
        data = {text: str(folder / f"{text}.txt") for text in TEXTS}
        for text, path in data.items():
            Path(path).write_bytes(embedded_domain(text, DataSpec()).train)
        shape = (
            "--sft",
            f"max_length={NUM_TOKENS}",
            "--sft",
            f"per_device_train_batch_size={BATCH}",
        )
        with hosted(folder / "run", base, *shape) as invite:
            jobs = {"one machine with both": list(data.values())} | {
                f"alone with {text}": [path] for text, path in data.items()
            }
            jobs = {} if options.only_together else jobs
            models = {"as it came": base} | train_alone(jobs, invite, steps, folder)
            models["together"] = train_together(
                data, invite, folder / "tuned", "--max-steps", str(steps)
            )
            status = json.loads(
                subprocess.run(
                    [*CLI, "status", invite, "--json"], capture_output=True, text=True
                ).stdout
            )
        sent = statistics.mean(
            peer["sent_bytes"] for peer in status["peers"] if peer["role"] == "trainer"
        )
        rows = [{"model": name} | losses(path, num_windows) for name, path in models.items()]
        return {
            "rows": rows,
            "bytes_per_round": round(sent / status["num_rounds"]),
            "steps": steps,
            "machine": machine(),
        }


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--held-out", type=int, default=12, help="windows of each text")
    parser.add_argument("--only-together", action="store_true")


if __name__ == "__main__":
    given = arguments(str(__doc__), None, add_options)
    show(main(given), given.json)
