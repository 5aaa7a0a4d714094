"""Keeps a reducer's aggregators, and in a run that judges its guests, saves their histories."""

from collections.abc import Sequence
from functools import cached_property

from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.aggregator import Aggregator
from decentra.deltas.outer.guests import expected_cosine
from decentra.deltas.outer.optimizers import OuterOptimizer, make_outer_optimizer
from decentra.ids import FragmentId
from decentra.peer.dependencies import Dependencies
from decentra.peer.tasks import report_failure
from decentra.peer.view import RunView
from decentra.storage.aggregator_histories import read_history, write_history
from decentra.storage.files import Folder

# A history is as large as the weights in 16 bits, so a crash may lose this many rounds of it.
ROUNDS_PER_SAVE = 32


class Aggregators:
    """Lends each fragment's aggregator to one merge at a time."""

    def __init__(self, view: RunView, deps: Dependencies) -> None:
        self._view = view
        self._deps = deps
        self._rules = view.state.rules
        self._idle: dict[FragmentId, Aggregator] = {}
        self._member_cosines: dict[FragmentId, float] = {}

    @cached_property
    def optimizer(self) -> OuterOptimizer:
        """The outer optimizer. It is loaded lazily, so only reducers need to have it installed."""
        return make_outer_optimizer(self._rules.aggregation)

    @property
    def _keeps_histories(self) -> bool:
        return self._view.is_host and self._view.state.judges_guests

    async def load(self, fragment: Fragment) -> None:
        """Creates a fragment's aggregator, unless it exists, with the history that is on disk."""
        if fragment.id in self._idle:
            return
        rules = self._rules
        aggregator = Aggregator(fragment, rules.aggregation, rules.codecs, self.optimizer)
        if self._keeps_histories:
            history = await self._deps.compute(read_history, self._deps.disk, fragment.id)
            if history is not None:
                aggregator.load_state_dict({"history": history})
        self.give_back(aggregator)

    def borrow(self, fragment: FragmentId) -> Aggregator:
        """Returns a loaded aggregator, which the caller owns until it calls `give_back`."""
        return self._idle.pop(fragment)

    def give_back(self, aggregator: Aggregator) -> None:
        """Takes an aggregator back after a merge."""
        self._idle[aggregator.fragment.id] = aggregator
        if aggregator.member_cosine is not None:
            self._member_cosines[aggregator.fragment.id] = aggregator.member_cosine

    def expected_cosine(self, fragment: FragmentId) -> float | None:
        """Returns `RoundInfo.member_cosine`. After a take-over, only the log knows it."""
        states = self._view.state.fragment_states.values()
        logged = {
            each.fragment: each.member_cosine for each in states if each.member_cosine is not None
        }
        return expected_cosine(fragment, logged | self._member_cosines)

    async def save_if_due(self, fragments: Sequence[FragmentId]) -> None:
        """Saves these fragments' histories in rounds 1, 2, 4 and so on, and then regularly."""
        rounds = {fragment: self._idle[fragment].num_rounds for fragment in fragments}
        await self._save(
            [
                fragment
                for fragment, count in rounds.items()
                if count.bit_count() == 1 or (count and not count % ROUNDS_PER_SAVE)
            ]
        )

    async def close(self) -> None:
        """Saves all histories."""
        await self._save(list(self._idle))

    async def _save(self, fragments: Sequence[FragmentId]) -> None:
        if not (fragments and self._keeps_histories):
            return
        aggregators = [self.borrow(fragment) for fragment in fragments]
        try:
            await self._deps.compute(_write_histories, self._deps.disk, aggregators)
        except OSError as error:
            report_failure(self._deps.events, "saving the guests' history", error)
        finally:
            for aggregator in aggregators:
                self.give_back(aggregator)


def _write_histories(folder: Folder, aggregators: Sequence[Aggregator]) -> None:
    for aggregator in aggregators:
        write_history(folder, aggregator.fragment.id, aggregator.state_dict()["history"])
