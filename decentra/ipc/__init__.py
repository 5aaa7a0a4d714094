"""Typed messages and shared memory between a trainer and its sidecar (networking) process.

## Trainer and sidecar

The trainer process runs torch, and leaves gRPC and libp2p to its sidecar. `decentra join` forks the
sidecar, or spawns it on macOS, before it loads the model (`ipc/sidecar.py`), and `decentra.Swarm`
starts one from a user's script. In the sidecar, one thread owns all state, and worker jobs only
receive and return values.

Between two steps, the trainer copies weights out or applies changes, one fragment at a time and
through pinned memory (`models/sharing/staging.py`). Training overlaps with communication unless the
machine has too little memory for both (`ipc/memory_policy.py`). The trainer also pauses while it
loads many of the other peers' experts, so that loading them is not spread over many steps. If the
trainer runs on a CPU, the sidecar quantizes the frozen experts for it.

Before downloading anything, `join` checks that the host would admit it (`runs/access.py`). From
then on, it retries through outages of the host, and `runtime/outages.py` through outages of the Hub
and of a dataset's server. Once a peer has been admitted, only its revocation or the end of the run
is final. After any other network error, it continues training and reconnects.
"""
