"""On-disk storage for the run log, weights, updates and command output.

This package does not use the network.

## What is stored, and for how long

The host's log is `host/log.db` in the run's directory. Each entry contains the hash of its
predecessor and the service's signature (`protocol/log_encoding.py`). After a restart, the service
replays the log from the latest snapshot. State is written to disk before it changes in memory, so a
full disk only delays the affected peer.

A peer's state file contains a format version and the signed entries since the latest snapshot. For
each fragment, the peer keeps two checkpoints and all updates since the older one. Before writing a
checkpoint, it verifies its weights against the log, and recomputes them from disk if they differ.
The host and storage peers fsync every update, so no round is lost even if all machines lose power.
A killed trainer loses the steps since its last delta.

Earlier rounds are retained by pinning these files. In a synchronous run, the service pins every
update, up to `rounds.history_bytes` (`storage/round_history.py`). The host's storage peer also pins
the files of selected rounds (`peer/weights/earlier_rounds.py`, `storage/retention.py`). `pull
--round` replays them. For a rollback, the host replays them before it writes the log entry
(`averaging/rollbacks.py`). Each term's snapshot records the first round that the host's history
lacks, so that no message suggests a round that is unavailable (`RunState.kept_rounds`).

A blob is deleted when it is neither pinned nor referenced by a proposed or pending update,
regardless of its age (`Reducer.sweep`).
"""
