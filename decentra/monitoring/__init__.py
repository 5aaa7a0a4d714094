"""Read-only views of a run's state and history, for the terminal, the web page and Prometheus.

## Losses, warnings and trackers

In both modes, each trainer checks its own losses for a sustained increase
(`protocol/loss_trend.py`), and `runs/losses.py` selects the reports that are still valid. Every
trainer evaluates the initial and the final weights, which its sidecar supplies
(`peer/weights/evaluation_server.py`). The card, `status`, its exit code and the page all read those
two records. Each rollback starts a new *branch* of the run's history (`protocol/lineage.py`). A
loss is recorded with its branch and round, and is displayed only for weights that descend from that
point.

If a trainer keeps producing non-finite values, its sidecar pauses it
(`peer/sending/finite_guard.py`). `status`, the web page, the host's log and Prometheus all take
their warnings from `WARNING_KINDS` in `monitoring/run_warnings.py`. `monitoring/report.py` defines
the report that they share.

`status --wait` judges the round that `pull` downloads (`monitoring/outcome.py`). Each experiment
tracker runs in a child process of the host, and reads the evaluations from disk
(`monitoring/tracking/`). Exports and uploads are child processes too (`host/publishing.py`).
"""
