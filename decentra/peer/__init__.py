"""The sidecar of a peer: it follows the log, sends deltas, and reduces and checks updates.

`agent.Agent` builds the parts and runs their tasks:

| part | modules |
|---|---|
| the stream to the service | `session`, `view`, `heartbeat`, `departure` |
| transfers in both directions | `links`, `request_handler` |
| weights that follow the log | `replica`, `backlog`, `fetcher`, `weight_table`, `apply`, ... |
| the log from other peers | `log_gossip`, `neighbours`, `directory` |
| this peer's deltas | `sender`, `delta_encoder`, `delta_tracker`, `delta_pusher` |
| reducing, and the host's check | `reducer`, `inboxes`, `merge`, `update_checker` |

The thread of the event loop owns all state. Blocking work runs in a worker thread, as a job that
gets values and returns values, which the event loop then applies. Besides the disk and the memory
that is shared with the trainer, a job may change only what was lent to it alone. Tensors are lent
under `WeightTable.lock`. The simulator checks that no job can reach the state of the event loop.
"""
