"""Keeps the contributors' credit up to date on the host, for the leaderboard of the web page.

The run's state has each peer's total, which includes rounds that were rolled back. The model card
does not count those, so the log is replayed after each rollback to find their tokens.
"""

import asyncio
import time

from decentra.averaging.service import Service
from decentra.protocol.log_encoding import parse_entry, without_signature
from decentra.runs.exporting.credit import Credit, CreditHistory, total_credit

POLL_S = 1.0
ENTRIES_PER_BATCH = 32
BYTES_PER_BATCH = 1 << 18
MAX_TIME_FRACTION = 0.1  # of the event loop, during a replay


class Leaderboard:
    """The credit for the newest weights of a hosted run."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._branch = 0  # the number of rollbacks that `_discarded` covers
        self._discarded: Credit = {}

    def get_credit(self) -> Credit:
        """Returns the credit. It reflects a rollback once the replay has finished."""
        credit = total_credit(self._service.coordinator.state)
        for name in self._discarded.keys() & credit:
            credit[name] -= self._discarded[name]
            if credit[name] <= 0:
                del credit[name]
        return credit

    async def run(self) -> None:
        """Replays the log after each rollback, until the task is cancelled."""
        while True:
            if self._service.coordinator.state.branch != self._branch:
                await self._replay()
            await asyncio.sleep(POLL_S)

    async def _replay(self) -> None:
        history = CreditHistory(self._service.rules)
        read = self._service.read_entries
        while batch := await read(history.state.number, ENTRIES_PER_BATCH, BYTES_PER_BATCH):
            start_s = time.thread_time()
            for signed in batch:
                number, _, entry = parse_entry(without_signature(signed))
                history.add(number, entry)
            await asyncio.sleep((time.thread_time() - start_s) / MAX_TIME_FRACTION)

        totals = total_credit(history.state)
        kept = history.get_credit(history.newest_round)
        kept = totals if kept is None else kept  # as on the card, if the log begins too late
        self._discarded = {
            name: count - kept.get(name, 0)
            for name, count in totals.items()
            if kept.get(name) != count
        }
        self._branch = history.state.branch
