"""The logic of the sidecar, the networking process next to a peer's training process (the trainer).

The sidecar applies the updates in the run's log to its weights and sends its trainer's weight
changes (deltas). On trusted peers, it also merges deltas into updates, which the host validates.

`agent.Agent` builds the components, in the classes that `modes` lists, and runs their tasks:

| component | modules |
|---|---|
| the stream to the averaging service | `session`, `view`, `heartbeat`, `departure` |
| uploads and downloads | `links`, `request_handler` |
| applying the log to the weights | `replica`, `backlog`, `fetcher`, `weight_table`, `apply`, ... |
| fetching the log from other peers | `log_gossip`, `neighbours`, `directory` |
| sending this peer's deltas | `sender`, `delta_encoder`, `delta_tracker`, `delta_pusher` |
| merging deltas and validating updates | `reducer`, `delta_queues`, `merge`, `update_checker` |

The event loop's thread owns all state. Blocking work runs in a worker thread, as a job that
receives its inputs as arguments and returns results for the event loop to apply. A job may modify
only the disk, the memory shared with the trainer, and objects that it owns exclusively. For
tensors, `WeightTable.lock` provides this exclusivity. The simulator checks that no job can reach
the event loop's state.
"""
