"""Simulate swarms with faults, and check what must hold.

python -m tests.sim --seeds 500 [--first 0] [--jobs 2] [--json]
python -m tests.sim --seeds 200 --hostile [--json]                one trainer of four attacks
python -m tests.sim --peers 1000 [--rounds 100] [--json]        how long so large a swarm takes to simulate
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
import time
from concurrent.futures import ProcessPoolExecutor

import torch

from tests.sim import hostile
from tests.sim.seeds import large, simulate


def _attack(seeds: range, num_jobs: int, as_json: bool) -> int:
    """Prints `attacks`: those that were started in a history in which something was forged."""
    with ProcessPoolExecutor(num_jobs, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        outcomes = list(pool.map(hostile.simulate, seeds, chunksize=4))
    violations = [outcome.violation for outcome in outcomes if outcome.violation]
    for violation in violations:
        print(f"VIOLATION {violation}", file=sys.stderr, flush=True)
    result = {
        "ok": not violations,
        "seeds": len(seeds),
        "violations": len(violations),
        "attacks": sum(len(outcome.attacks) for outcome in outcomes if outcome.num_forged),
        "forged": sum(outcome.num_forged for outcome in outcomes),
    }
    print(json.dumps(result, indent=None if as_json else 2))
    return bool(violations)


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument(
        "--first", type=int, default=0, help="a violation names the seed that shows it"
    )
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--json", action="store_true", help="one JSON object as the last line")
    parser.add_argument("--peers", type=int, help="one swarm of this size without faults")
    parser.add_argument("--rounds", type=int, default=100, help="merges of the dense")
    parser.add_argument("--hostile", action="store_true", help="attacks instead of faults")
    args = parser.parse_args()
    gc.freeze()
    gc.set_threshold(50_000)  # as the decentra command does
    if args.peers:
        torch.set_num_threads(1)
        began, virtual_s = time.monotonic(), large(args.peers, args.rounds)
        told = {
            "ok": True,
            "peers": args.peers,
            "rounds": args.rounds,
            "virtual_s": virtual_s,
            "seconds": round(time.monotonic() - began, 1),
        }
        print(json.dumps(told))
        return 0
    if args.hostile:
        return _attack(range(args.first, args.first + args.seeds), args.jobs, args.json)
    rounds = crashes = 0
    violations = []
    with ProcessPoolExecutor(args.jobs, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        for told in pool.map(simulate, range(args.first, args.first + args.seeds), chunksize=4):
            rounds, crashes = rounds + told.num_rounds, crashes + told.num_crashes
            if told.violation:
                violations.append(told.violation)
                print(f"VIOLATION {told.violation}", file=sys.stderr, flush=True)
    found = {
        "ok": not violations,
        "seeds": args.seeds,
        "violations": len(violations),
        "rounds_confirmed": rounds,
        "crashes": crashes,
    }
    print(
        json.dumps(found)
        if args.json
        else f"{args.seeds} seeds, {len(violations)} violations, {rounds} rounds merged, {crashes} crashes"
    )
    return bool(violations)


if __name__ == "__main__":
    sys.exit(main())
