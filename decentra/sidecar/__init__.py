"""The process of a peer: it builds a `peer.agent.Agent` with real network and disk I/O.

The process is either the sidecar of a trainer, or a storage peer. `peer` implements the protocol
and knows no models. This package supplies everything that depends on them:

| module | responsibility |
|---|---|
| `app` | joins the run, opens the state directory and the network, and builds the agent |
| `model_check` | rejects a trainer whose model differs from the run's |
| `run_files` | copies the small model files, so that `pull` and a take-over need no host |
| `work` | keeps the peer's counters across restarts |
"""
