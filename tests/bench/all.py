"""Runs the benchmarks one after the other, and prints one table of their results.

    python -m tests.bench.all [--quick] [--only round,control,...] [--json]     (make bench)

Each benchmark runs in its own process, and its full result goes to `bench-out/NAME.json`. The
table also lists benchmarks that failed, and those that this machine cannot run.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.bench.measure import describe_machine, make_parser, print_result, report_progress

OUT = Path("bench-out")
RIVALS = {"hivemind": "hivemind fp16", "torchft": "torchft fp32", "star": "star fp32"}
# The module and the options of each benchmark.
BENCHMARKS = {
    "codec": "codec",
    "round": "round",
    # The star is left out, because its server's link would need a minute for each round.
    "round-50mbit": "round --rate-mbit 50 --rtt-ms 50 --only decentra,hivemind,torchft",
    "control": "control",
    "control-100ms": "control --rtt-ms 100",
    "real-size": "real_size",
    "finetune": "finetune",
    "worth": "worth",
    "unequal": "unequal",
    "strangers": "strangers",
    "lab": "lab",
    "leakage": "leakage",
}

Result = dict[str, Any]


class Row(NamedTuple):
    topic: str
    value: str
    context: str = ""


def benchmark_commands(*, is_quick: bool = False) -> dict[str, list[str]]:
    """Returns the module and options of each benchmark. Quick mode runs each module only once."""
    commands = {name: command.split() for name, command in BENCHMARKS.items()}
    if is_quick:
        return {module: [module, "--quick"] for module, *_ in commands.values()}
    return commands


def run_benchmark(name: str, command: Sequence[str]) -> Result:
    """Returns a benchmark's result, or the reason for having none under `failed` or `left_out`."""
    report_progress(f"{name} ...")
    module, *options = command
    start_s = time.monotonic()
    process = subprocess.run(
        [sys.executable, "-m", f"tests.bench.{module}", "--json", *options],
        stdout=subprocess.PIPE,
        text=True,
    )
    last_line = process.stdout.strip().rpartition("\n")[2]
    result = json.loads(last_line) if last_line.startswith("{") else {}
    if "left_out" in result:
        return result
    if process.returncode != 0 or not result:
        return {"failed": last_line or f"exit code {process.returncode}"}

    result["took_s"] = round(time.monotonic() - start_s)
    OUT.mkdir(exist_ok=True)
    (OUT / f"{name}.json").write_text(json.dumps(result, indent=2) + "\n")
    return result


def table_rows(name: str, result: Result) -> list[Row]:
    """Summarises the result of one benchmark."""
    if "failed" in result:
        return [Row(name, "failed", str(result["failed"]))]
    if "left_out" in result:
        return [Row(name, "left out", str(result["left_out"]))]
    module = BENCHMARKS.get(name, name).split()[0]
    return _SUMMARISERS[module](name, result)


def _codec_rows(_name: str, result: Result) -> list[Row]:
    rows = []
    for setting in result["settings"]:
        topic = f"codec {setting['codec']}"
        context = f"{setting['times_smaller_than_fp32']}x below fp32"
        if "index_bits" in setting:
            context += f"; index {setting['index_bits']} of {setting['index_bound_bits']} bits"
        rows.append(Row(topic, f"{setting['bits_per_param_model']} bits/param", context))
        copies = f"{setting['encode_over_copy']} / {setting['decode_over_copy']} copies"
        rows.append(Row(f"{topic}, time", copies, "encode / decode and add"))
    return rows


def _round_rows(name: str, result: Result) -> list[Row]:
    rivals = []
    for key, label in RIVALS.items():
        if f"{key}_why" in result:
            rivals.append(f"{label}: {result[f'{key}_why']}")
        elif f"{key}_s" in result:
            rivals.append(f"{label} {result[f'{key}_s']} s")
    topic = f"{name}, {result['num_peers']} peers x {result['num_params'] / 1e6:.1f} M"
    return [Row(topic, f"{result['decentra_s']} s ({result['codec']})", ", ".join(rivals))]


def _control_rows(name: str, result: Result) -> list[Row]:
    topic = f"{name}, {result['num_peers']} peers"
    latency = f"p50 {result['p50_ms']} ms, p95 {result['p95_ms']} ms"
    return [Row(topic, latency, f"{result['cpu_s_per_round']} CPU-s a round")]


def _real_size_rows(_name: str, result: Result) -> list[Row]:
    topic = (
        f"{result['num_params'] / 1e6:.0f} M in {result['num_experts']} experts, "
        f"{result['rounds_confirmed']} rounds"
    )
    usage = (
        f"{result['copies']} copies of the weights in memory, {result['disk_copies']} on disk, "
        f"host {result['host_peak_bytes'] / 1e6:.0f} MB"
    )
    checks = ("killed_and_back", "anchors_equal", "pulled_and_loaded")
    passed = [check.replace("_", " ") for check in checks if result[check]]
    return [Row(topic, usage, ", ".join(passed))]


def _finetune_rows(_name: str, result: Result) -> list[Row]:
    steps = f"{result['steps']} steps"
    rows = []
    for row in result["rows"]:
        rows.append(Row(f"LoRA of SmolLM2, {row['model']}", f"loss {row['mean']}", steps))
    traffic = f"{result['bytes_per_round'] / 1e6:.2f} MB a round"
    return [*rows, Row("LoRA of SmolLM2, together", traffic)]


def _worth_rows(_name: str, result: Result) -> list[Row]:
    accuracy = result["accuracy"]
    baselines = f"alone at most {max(accuracy['alone']):.0%}, one machine {accuracy['pooled']:.0%}"
    return [Row("three help desks", f"exact match {accuracy['together']:.0%}", baselines)]


def _unequal_rows(_name: str, result: Result) -> list[Row]:
    rows = []
    for row in result["rows"]:
        topic = f"peers with 100 and 600 steps, {row['loop']}"
        rows.append(Row(topic, f"accuracy {row['on_a']:.0%}", f"and {row['on_b']:.0%}"))
    return rows


def _strangers_rows(_name: str, result: Result) -> list[Row]:
    topic = f"a stranger with {result['num_connections']} connections at each port"
    context = f"rounds work: {result['merges_work']}, stop works: {result['stop_works']}"
    return [Row(topic, f"the host grows by {result['growth_mb']} MB", context)]


def _lab_rows(_name: str, result: Result) -> list[Row]:
    steps = f"{result['steps']} steps"
    rows = []
    for row in result["rows"]:
        rows.append(Row(f"learning: {row['model']}", f"{row['loss']} nats per byte", steps))
    return rows


def _leakage_rows(_name: str, result: Result) -> list[Row]:
    scratch = result["scratch"]
    lora = result["lora"]
    recovered = f"{scratch['recovered']:.0%} of its tokens"
    private_auc = f"{lora['auc_private']['mean']:.2f} with epsilon {result['epsilon']:g}"
    return [
        Row("one delta from scratch reveals", recovered, scratch["codec"]),
        Row("rows of one LoRA delta", f"AUC {lora['auc']['mean']:.2f}", private_auc),
    ]


_SUMMARISERS: dict[str, Callable[[str, Result], list[Row]]] = {
    "codec": _codec_rows,
    "round": _round_rows,
    "control": _control_rows,
    "real_size": _real_size_rows,
    "finetune": _finetune_rows,
    "worth": _worth_rows,
    "unequal": _unequal_rows,
    "strangers": _strangers_rows,
    "lab": _lab_rows,
    "leakage": _leakage_rows,
}


def markdown_table(results: dict[str, Result]) -> str:
    lines = [f"Measured on {describe_machine()}.", "", "| what | value | |", "|---|---|---|"]
    for name, result in results.items():
        lines += [f"| {' | '.join(row)} |" for row in table_rows(name, result)]
    return "\n".join(lines)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--only", help="comma-separated names; default: all")
    args = parser.parse_args()

    commands = benchmark_commands(is_quick=args.quick)
    selected = set(args.only.split(",") if args.only else commands)
    unknown = sorted(selected - set(commands))
    if unknown:
        raise SystemExit(f"unknown benchmarks {unknown}; choose from {', '.join(commands)}")
    results = {name: run_benchmark(name, commands[name]) for name in commands if name in selected}

    table = markdown_table(results)
    OUT.mkdir(exist_ok=True)
    (OUT / "table.md").write_text(f"{table}\n")
    print(table, flush=True)
    is_ok = not any("failed" in result for result in results.values())
    if args.json:
        print_result({"ok": is_ok, "results": results}, as_json=True)
    return 0 if is_ok else 1


if __name__ == "__main__":
    sys.exit(main())
