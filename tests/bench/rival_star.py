"""Averages fp32 weights through one server, as SPES does (arXiv 2602.11543).

    python rival_star.py server NUM_PARAMS NUM_PEERS NUM_ROUNDS ADDRESS
    python rival_star.py peer NUM_PARAMS NUM_PEERS NUM_ROUNDS ADDRESS PORT

It uses bare sockets, without serialisation, checks or disk, so it shows the least that a star
topology can cost. The server prints its port, and each peer prints the durations of its rounds.
"""

from __future__ import annotations

import json
import socket
import sys
import time

import numpy as np

TIMEOUT_S = 600


def receive_into(connection: socket.socket, values: np.ndarray) -> None:
    unfilled = values.data.cast("B")
    while unfilled:
        num_bytes = connection.recv_into(unfilled)
        if num_bytes == 0:
            raise SystemExit("the other end has closed the connection")
        unfilled = unfilled[num_bytes:]


def run_server(num_params: int, num_peers: int, num_rounds: int, address: str) -> None:
    with socket.create_server((address, 0)) as listener:
        print(json.dumps({"port": listener.getsockname()[1]}), flush=True)
        peers = [listener.accept()[0] for _ in range(num_peers)]
        values = np.empty(num_params, np.float32)
        for _ in range(num_rounds):
            mean = np.zeros(num_params, np.float32)
            for peer in peers:
                receive_into(peer, values)
                mean += values
            mean /= num_peers
            for peer in peers:
                peer.sendall(mean.data.cast("B"))


def run_peer(num_params: int, num_rounds: int, address: str, port: int) -> None:
    values = np.random.default_rng(0).standard_normal(num_params).astype(np.float32)
    durations_s = []
    with socket.create_connection((address, port), timeout=TIMEOUT_S) as server:
        for _ in range(num_rounds):
            start_s = time.perf_counter()
            server.sendall(values.data.cast("B"))
            receive_into(server, values)
            durations_s.append(time.perf_counter() - start_s)
    print(json.dumps({"durations_s": durations_s}), flush=True)


def main() -> None:
    role = sys.argv[1]
    num_params, num_peers, num_rounds = map(int, sys.argv[2:5])
    address = sys.argv[5]
    if role == "server":
        run_server(num_params, num_peers, num_rounds, address)
    else:
        run_peer(num_params, num_rounds, address, port=int(sys.argv[6]))
    sys.stdin.readline()  # the benchmark can only read the CPU time of a living process


if __name__ == "__main__":
    main()
