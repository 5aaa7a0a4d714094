"""Times a round that has almost nothing to send: eight peers and a few thousand parameters.

    python -m tests.bench.control --json [--peers 8] [--rtt-ms 100] [--seconds 300]

Figures:
    p50_ms, p95_ms   The time between two rounds. It covers the deltas, the outer step, the
                     host's check, the log on disk, and applying the updates.
    cpu_s_per_round  The CPU time of all processes, including the host and the p2p daemons. With
                     fewer cores than processes, it sets a lower bound on the time of a round.

The model has three fragments, which every round updates together: the dense parameters, the router
and one expert.
"""

from __future__ import annotations

import statistics

import torch

from tests.bench.measure import (
    describe_machine,
    load_average,
    make_parser,
    percentile,
    print_result,
)
from tests.bench.round import Setup, measure_decentra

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
NUM_FRAGMENTS = 3
LAB_RATE_MBIT = 100.0


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, default=8)
    parser.add_argument(
        "--rtt-ms", type=float, default=0.0, help="use network namespaces with 100 Mbit/s each"
    )
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--seconds", type=float, default=300.0, help="then fewer rounds will do")
    args = parser.parse_args()

    torch.set_num_threads(1)
    setup = Setup(
        num_peers=1 if args.quick else args.peers,
        num_rounds=1 if args.quick else args.rounds,
        rate_mbit=LAB_RATE_MBIT if args.rtt_ms else 0.0,
        rtt_ms=args.rtt_ms,
    )
    load_before = load_average()
    figures = measure_decentra(setup, SHAPE, codec="fp32", deadline_s=args.seconds)
    durations_s = figures["decentra_durations_s"]
    result = {
        "num_peers": setup.num_peers,
        "rtt_ms": setup.rtt_ms,
        "num_fragments": NUM_FRAGMENTS,
        "num_rounds": len(durations_s),
        "p50_ms": 1000 * statistics.median(durations_s),
        "p95_ms": 1000 * percentile(durations_s, 0.95),
        "cpu_s_per_round": figures["decentra_cpu_s"],
        "load_before": load_before,
        "machine": describe_machine(),
    }
    print_result(result, args.json)


if __name__ == "__main__":
    main()
