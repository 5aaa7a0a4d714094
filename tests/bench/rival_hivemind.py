"""One peer of a hivemind averaging group, for `tests.bench.round`.

    python rival_hivemind.py NUM_PARAMS NUM_PEERS NUM_ROUNDS INDEX ADDRESS [INITIAL_PEER]

It prints its DHT address, waits for a line on stdin, averages a vector in each round, and prints
the durations. A failed round has the duration null.
"""

import json
import multiprocessing
import sys
import time

import decentra.gossip  # noqa: F401 - hivemind's own `__init__` fails with torch 2.16

# isort: split
import torch
from hivemind.averaging import DecentralizedAverager
from hivemind.compression import Float16Compression
from hivemind.dht import DHT

ROUND_TIMEOUT_S = 300.0


def wait_for_full_second() -> None:
    """Lets all peers begin a round at the same time."""
    while time.time() % 1.0 > 0.05:
        time.sleep(0.005)


def main() -> None:
    num_params, num_peers, num_rounds, index = map(int, sys.argv[1:5])
    address, *initial_peers = sys.argv[5:]
    torch.set_num_threads(1)
    multiprocessing.set_start_method("fork", force=True)  # its processes cannot be pickled
    dht = DHT(initial_peers=initial_peers, host_maddrs=[f"/ip4/{address}/tcp/0"], start=True)
    print(json.dumps({"maddr": str(dht.get_visible_maddrs()[0])}), flush=True)
    values = torch.randn(num_params, generator=torch.Generator().manual_seed(index))
    averager = DecentralizedAverager(
        [values],
        dht=dht,
        prefix="bench",
        target_group_size=num_peers,
        min_group_size=num_peers,
        compression=Float16Compression(),
        min_matchmaking_time=2.0,
        request_timeout=2.0,
        start=True,
    )
    sys.stdin.readline()  # all peers have started

    durations_s = []
    for _ in range(num_rounds):
        wait_for_full_second()
        start_s = time.perf_counter()
        group = averager.step(timeout=ROUND_TIMEOUT_S)
        duration_s = time.perf_counter() - start_s
        has_all_peers = group is not None and len(group) == num_peers
        durations_s.append(duration_s if has_all_peers else None)
    print(json.dumps({"durations_s": durations_s}), flush=True)

    sys.stdin.readline()  # the benchmark can only read the CPU time of a living process
    averager.shutdown()
    dht.shutdown()


if __name__ == "__main__":
    main()
