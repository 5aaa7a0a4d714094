"""What a round costs when there is almost nothing to send: eight peers, a model of a few thousand
parameters.

    python -m tests.bench.control --json [--peers 8] [--rtt-ms 100] [--seconds 300]

p50_ms, p95_ms   time between two merged rounds: deltas, merge, check, log on disk, updates applied; a storage peer and the service run beside the peers
cpu_s_per_round  CPU seconds of all processes, p2p daemons included: with fewer cores than processes it bounds the time from below

The model has three fragments (dense module, router, one expert), which one round moves together.
``--seconds``: what is merged by then has to do, if it is more than a few rounds.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Sequence

import torch

from tests.bench.measure import arguments, load, machine, percentile, show
from tests.bench.round import measure_decentra

SHAPE = {
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 16,
    "moe_intermediate_size": 16,
    "num_experts": 1,
    "num_experts_per_tok": 1,
}
NUM_ROUNDS = 60


def main(argv: Sequence[str] | None = None) -> int:
    def extra(parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--peers", type=int, default=8)
        parser.add_argument(
            "--rtt-ms",
            type=float,
            default=0.0,
            help="with it, peers are hosts in network namespaces with 100 Mbit/s each",
        )
        parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
        parser.add_argument("--seconds", type=float, default=300.0)

    args = arguments((__doc__ or "").splitlines()[0], argv, extra)
    torch.set_num_threads(1)
    if args.quick:
        args.peers, args.rounds = 1, 1
    args.rate_mbit, args.codec = 100.0 if args.rtt_ms else 0.0, "fp32"
    print("control ...", file=sys.stderr, flush=True)
    load_before = load()
    found = measure_decentra(args, SHAPE, args.rounds, patience_s=args.seconds)
    times = found["decentra_durations_s"]
    show(
        {
            "num_peers": args.peers,
            "rtt_ms": args.rtt_ms,
            "num_fragments": 3,
            "num_rounds": len(times),
            "p50_ms": 1000 * statistics.median(times),
            "p95_ms": 1000 * percentile(times, 0.95),
            "cpu_s_per_round": found["decentra_cpu_s"],
            "load_before": load_before,
            "machine": machine(),
        },
        args.json,
    )
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
