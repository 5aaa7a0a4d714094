"""Reports the training process's read position in the run's dataset to the coordinator.

If a run has a shared dataset, the coordinator on the host splits it into shards and assigns them to
the peers. It uses these reports to record progress and to assign new shards. Each stage (phase) of
a run may have a different dataset.
"""

import asyncio

from decentra.config.dataset import DatasetSpec
from decentra.ipc.trainer_proxy import TrainerProxy
from decentra.peer.network.session import ServiceSession
from decentra.peer.tasks import loop_time
from decentra.protocol import timing
from decentra.protocol.shards import SHARDS_PER_READER, ShardReport, unread_rows

# Must exceed the coordinator's rate limit on assignments, `shard_assigner.MIN_ASSIGN_INTERVAL_S`.
POLL_S = timing.TICK_S
# If the machine crashes, the rows read since the last report are read again.
REPORT_INTERVAL_S = timing.RETRY_S


async def report_shards(trainer: TrainerProxy, session: ServiceSession) -> None:
    """Forwards the run's datasets to the trainer, and its reports to the coordinator.

    Runs until the task is cancelled. Reports are more frequent while the trainer needs a new shard.
    """
    sent_at = loop_time()
    while True:
        await asyncio.sleep(POLL_S)
        state = session.view.state
        if not session.is_open or state.dataset is None:
            continue
        trainer.set_stages(tuple(staged.plan for staged in state.staged))
        report = trainer.shard_report
        if report is None or report.dataset != state.dataset.id:
            continue  # the trainer uses local data, or has not switched to this dataset yet
        if _needs_shard(state.dataset, report) or loop_time() >= sent_at + REPORT_INTERVAL_S:
            sent_at = loop_time()
            session.send(report)


def _needs_shard(dataset: DatasetSpec, report: ShardReport) -> bool:
    unfinished = [position for position in report.positions if unread_rows(dataset, position)]
    return len(unfinished) < SHARDS_PER_READER
