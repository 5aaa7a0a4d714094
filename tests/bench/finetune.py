"""Fine-tunes SmolLM2-135M-Instruct on two texts: separately, on one machine, and with two peers.

    python -m tests.bench.finetune --json [--steps 60]

Figures:
    rows             Each model's held-out loss on each text and their mean, in nats per token.
    bytes_per_round  What a peer sent in one round.
"""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from decentra.data.domains import read_embedded_domain
from tests.bench.commands import (
    hosted_run,
    join_together,
    run_decentra,
    scratch_folder,
    train_alone,
)
from tests.bench.measure import describe_machine, make_parser, print_result
from tests.bench.pretrained_base import base_model
from tests.runs import ENDLESS

DOMAINS = ("prose", "headers")
WINDOW_TOKENS = 64
BATCH_SIZE = 2
INIT_OPTIONS = (
    "--set=rounds.min_interval_s=0",
    f"--sft=max_length={WINDOW_TOKENS}",
    f"--sft=per_device_train_batch_size={BATCH_SIZE}",
)


def write_text(folder: Path, domain: str) -> str:
    path = folder / f"{domain}.txt"
    path.write_bytes(read_embedded_domain(domain).train)
    return str(path)


def held_out_losses(model_folder: Path, num_windows: int) -> dict[str, float]:
    torch.set_num_threads(2)
    tokenizer = AutoTokenizer.from_pretrained(model_folder)
    model = AutoModelForCausalLM.from_pretrained(model_folder, dtype=torch.float32).eval()
    losses = {}
    for domain in DOMAINS:
        text = read_embedded_domain(domain).held_out.decode(errors="replace")
        tokens = tokenizer(text, return_tensors="pt")["input_ids"][0]
        windows_BT = tokens[: num_windows * WINDOW_TOKENS].view(-1, WINDOW_TOKENS)
        with torch.inference_mode():
            loss = model(input_ids=windows_BT, labels=windows_BT).loss
        losses[domain] = round(float(loss), 4)
    return losses | {"mean": round(statistics.mean(losses.values()), 4)}


def bytes_per_round(status: dict[str, Any]) -> int:
    trainers = [peer for peer in status["peers"] if peer["role"] == "trainer"]
    sent_bytes = statistics.mean(trainer["sent_bytes"] for trainer in trainers)
    return round(sent_bytes / status["num_rounds"])


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--held-out", type=int, default=12, help="windows of each text")
    parser.add_argument("--only-together", action="store_true", help="skip the baselines")
    args = parser.parse_args()

    num_steps = 6 if args.quick else args.steps
    num_windows = 1 if args.quick else args.held_out
    with scratch_folder("finetune") as folder:
        base = base_model(folder, is_tiny=args.quick)
        data = {domain: write_text(folder, domain) for domain in DOMAINS}
        models = {"as it came": base}
        with hosted_run(folder / "run", "--model", base, "--set", ENDLESS, *INIT_OPTIONS) as invite:
            if not args.only_together:
                jobs = {"one machine with both": list(data.values())}
                jobs |= {f"alone with {domain}": [data[domain]] for domain in DOMAINS}
                models |= train_alone(invite, jobs, num_steps, folder)
            step_limit = ["--max-steps", str(num_steps)]
            join_together(invite, {name: ["--data", data[name], *step_limit] for name in DOMAINS})
            models["together"] = folder / "together"
            run_decentra("pull", invite, models["together"])
            status = run_decentra("status", invite)
        rows = [{"model": label, **held_out_losses(models[label], num_windows)} for label in models]

    result = {
        "rows": rows,
        "bytes_per_round": bytes_per_round(status),
        "steps": num_steps,
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
