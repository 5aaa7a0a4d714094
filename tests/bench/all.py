"""All benchmarks one after the other, and one table of what they found.

    python -m tests.bench.all [--quick] [--only round,control,...] [--json]     (make bench)

Each runs in a process of its own; its whole JSON goes to ``bench-out/NAME.json``. A benchmark that
fails is a line that says so, and so is one that needs network namespaces where there are none.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.bench.measure import arguments, machine, show

OUT = Path("bench-out")
RIVALS = {"hivemind": "hivemind fp16", "torchft": "torchft fp32", "star": "star fp32"}


def commands(*, is_quick: bool = False) -> dict[str, list[str]]:
    """Arguments by name; quick: each benchmark once, as small as it gets."""
    found = {
        "codec": ["codec"],
        "round": ["round"],
        # no star: by arithmetic its server's line takes a minute a round
        "round-50mbit": [
            "round",
            "--rate-mbit",
            "50",
            "--rtt-ms",
            "50",
            "--only",
            "decentra,hivemind,torchft",
        ],
        "control": ["control"],
        "control-100ms": ["control", "--rtt-ms", "100"],
        "real-size": ["real_size"],
        "finetune": ["finetune"],
        "unequal": ["unequal"],
        "strangers": ["strangers"],
        "lab": ["lab"],
        "leakage": ["leakage"],
    }
    return {args[0]: [args[0], "--quick"] for args in found.values()} if is_quick else found


def run(name: str, args: Sequence[str]) -> dict[str, Any]:
    """One benchmark's result; ``failed`` with its last words where it has none, ``left_out`` with
    the reason where it cannot run here.
    """
    print(f"{name} ...", file=sys.stderr, flush=True)
    OUT.mkdir(exist_ok=True)
    began = time.monotonic()
    done = subprocess.run(
        [sys.executable, "-m", f"tests.bench.{args[0]}", "--json", *args[1:]],
        stdout=subprocess.PIPE,
        text=True,
    )
    lines = done.stdout.strip().splitlines()
    found: dict[str, Any] = json.loads(lines[-1]) if lines and lines[-1].startswith("{") else {}
    if "left_out" in found:
        return found
    if done.returncode or not found:
        return {"failed": lines[-1] if lines else f"exit code {done.returncode}"}
    found["took_s"] = round(time.monotonic() - began)
    (OUT / f"{name}.json").write_text(json.dumps(found, indent=2) + "\n")
    return found


def table(results: dict[str, dict[str, Any]]) -> list[tuple[str, str, str]]:
    """(what, value, next to what) rows."""
    rows: list[tuple[str, str, str]] = []
    for name, r in results.items():
        if "failed" in r:
            rows.append((name, "failed", str(r["failed"])))
        elif "left_out" in r:
            rows.append((name, "left out", str(r["left_out"])))
        elif name == "codec":
            for s in r["settings"]:
                bound = (
                    f"; index {s['index_bits']} of {s['index_bound_bits']} bits"
                    if "index_bits" in s
                    else ""
                )
                rows.append(
                    (
                        f"codec {s['codec']}",
                        f"{s['bits_per_param_model']} bits/param",
                        f"{s['times_smaller_than_fp32']}x below fp32{bound}",
                    )
                )
                rows.append(
                    (
                        f"codec {s['codec']}, time",
                        f"{s['encode_over_copy']} / {s['decode_over_copy']} copies",
                        "encode / decode and add",
                    )
                )
        elif name.startswith("round"):
            rivals = [
                (label, r[f"{key}_s"], r.get(f"{key}_why"))
                for key, label in RIVALS.items()
                if f"{key}_s" in r
            ]
            others = ", ".join(
                f"{label}: {reason}" if reason else f"{label} {seconds} s"
                for label, seconds, reason in rivals
            )
            rows.append(
                (
                    f"{name}, {r['num_peers']} peers x {r['num_params'] / 1e6:.1f} M",
                    f"{r['decentra_s']} s ({', '.join(r['codecs'])})",
                    others,
                )
            )
        elif name.startswith("control"):
            rows.append(
                (
                    f"{name}, {r['num_peers']} peers",
                    f"p50 {r['p50_ms']} ms, p95 {r['p95_ms']} ms",
                    f"{r['cpu_s_per_round']} CPU-s a round",
                )
            )
        elif name == "finetune":
            rows += [
                (f"LoRA of SmolLM2, {row['model']}", f"loss {row['mean']}", f"{r['steps']} steps")
                for row in r["rows"]
            ]
            rows.append(
                ("LoRA of SmolLM2, together", f"{r['bytes_per_round'] / 1e6:.2f} MB a round", "")
            )
        elif name == "unequal":
            rows += [
                (
                    f"peers with 100 and 600 steps, {row['loop']}",
                    f"reads {row['on_a']:.0%}",
                    f"and {row['on_b']:.0%}",
                )
                for row in r["rows"]
            ]
        elif name == "strangers":
            rows.append(
                (
                    f"a stranger with {r['num_connections']} connections at each port",
                    f"the host grows by {r['growth_mb']} MB",
                    f"merges work: {r['merges_work']}, stop works: {r['stop_works']}",
                )
            )
        elif name == "leakage":
            recovered = f"{r['scratch']['recovered']:.0%} of its tokens"
            rows.append(("one delta from scratch shows", recovered, r["scratch"]["codec"]))
            private = f"{r['lora']['auc_private']['mean']:.2f} with epsilon {r['epsilon']:g}"
            rows.append(("rows of one LoRA delta", f"AUC {r['lora']['auc']['mean']:.2f}", private))
        elif name.startswith("real"):
            found = [
                key.replace("_", " ")
                for key in ("killed_and_back", "anchors_equal", "pulled_and_loaded")
                if r[key]
            ]
            what = f"{r['copies']} copies of the weights in memory, {r['disk_copies']} on disk, host {r['host_peak_bytes'] / 1e6:.0f} MB"
            rows.append(
                (
                    f"{r['num_params'] / 1e6:.0f} M in {r['num_experts']} experts, {r['rounds_confirmed']} rounds",
                    what,
                    ", ".join(found),
                )
            )
        else:
            rows += [
                (f"learning: {row['model']}", f"{row['loss']} nats per byte", f"{r['steps']} steps")
                for row in r["rows"]
            ]
    return rows


def main(argv: Sequence[str] | None = None) -> int:
    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--only", help="names, comma-separated; default: all")

    args = arguments((__doc__ or "").splitlines()[0], argv, extra)
    known = commands(is_quick=args.quick)
    only = args.only.split(",") if args.only else list(known)
    if unknown := set(only) - set(known):
        raise SystemExit(f"no benchmark {sorted(unknown)}; there are {', '.join(known)}")
    wanted = {name: command for name, command in known.items() if name in only}
    results = {name: run(name, command) for name, command in wanted.items()}
    lines = [
        f"Measured on {machine()}.",
        "",
        "| what | value | |",
        "|---|---|---|",
        *(f"| {a} | {b} | {c} |" for a, b, c in table(results)),
    ]
    OUT.mkdir(exist_ok=True)
    (OUT / "table.md").write_text("\n".join(lines) + "\n")
    print("\n".join(lines), flush=True)
    if args.json:
        show(
            {"ok": not any("failed" in r for r in results.values()), "results": results},
            as_json=True,
        )
    return 1 if any("failed" in r for r in results.values()) else 0


if __name__ == "__main__":
    raise SystemExit(main())
