"""Downloads the newest weights of a run that may still be training.

All fragments come from one position in the log. While peers train, that is the end of the latest
round, as in the host's checkpoints. Otherwise it is the end of the log.

A source rebuilds only the weights of its last few rounds. A long download therefore moves on to a
newer round from time to time, and applies the updates to the fragments that it already has.

Shapes: N is the number of values in a fragment.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from torch import Tensor

from decentra.averaging.client import RunStatus
from decentra.deltas.compression.packet import decode_packet, max_packet_bytes
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.deltas.fragments.vectors import FLOAT_BYTES
from decentra.errors import Refused, Unreachable
from decentra.ids import DENSE, Digest, FragmentId, get_fragment_module
from decentra.protocol import fragment_progress, lineage, log
from decentra.protocol.log_encoding import parse_entry, without_signature
from decentra.protocol.messages import Role
from decentra.protocol.requests import GetBlob
from decentra.protocol.run_state import FragmentStates
from decentra.runs.reading.reader import ENTRIES_PER_REQUEST, RunReader
from decentra.storage.fragment_store import decode_weights, hash_weights

MAX_LAG_ROUNDS = 4  # a source keeps at least twice as many rounds of compressed updates
MAX_DOWNLOADS_PER_FRAGMENT = 3


class TooSlow(Exception):
    """The run advances faster than this machine can download its updates."""


@dataclass(frozen=True)
class ModelVersion:
    """The weights at one position in the log.

    Attributes:
        number: The number of the log entry.
        states: The state of each fragment after that entry.
        ends_round: Whether these are the weights of a round, and not from the middle of one.
    """

    number: int
    states: FragmentStates
    ends_round: bool

    @property
    def num_rounds(self) -> int:
        return fragment_progress.num_rounds(self.states.values())


def recent_versions(status: RunStatus) -> list[ModelVersion]:
    """Returns the versions since the latest snapshot or rollback, newest first.

    See `AsyncEarlierRounds` for the position at which a round ends.
    """
    versions: list[ModelVersion] = []
    for signed in status.entries:
        number, _, entry = parse_entry(without_signature(signed))
        if isinstance(entry, log.Snapshot):
            states = {state.fragment: state for state in entry.fragment_states}
            dense = [states[each] for each in states if get_fragment_module(each) == DENSE]
            is_level = len({state.num_updates for state in dense}) <= 1
            versions = [ModelVersion(number, states, ends_round=is_level)]
            continue
        before = versions[-1]
        changed = fragment_progress.fragment_states_after(before.states, number, entry)
        after = ModelVersion(number, before.states | changed, ends_round=True)
        if isinstance(entry, log.Rollback):
            versions = [after]
        elif isinstance(entry, log.Commit):
            is_new_round = after.num_rounds > before.num_rounds
            if entry.round or fragment_progress.has_dense_module(before.states):
                versions.append(ModelVersion(number, after.states, is_new_round))
            else:
                versions[-1] = ModelVersion(
                    before.number, before.states, is_new_round or before.ends_round
                )
                versions.append(ModelVersion(number, after.states, ends_round=False))
    return versions[::-1]


def _is_training(status: RunStatus) -> bool:
    """Returns whether the round in progress can be expected to end."""
    is_running = status.view_of is None and not status.state.is_stopping
    trainers = [peer for peer in status.swarm.peers if peer.role is Role.TRAINER and peer.is_live]
    has_trainers = not all(peer.is_done for peer in trainers)
    return is_running and has_trainers and not status.diagnostics.is_stalled


@dataclass
class NewestWeights:
    """A download in progress. Call `add` for each fragment, again after `Unreachable`.

    Attributes:
        reader: The source of the weights.
        layout: The mapping of tensors to fragments.
        vectors: The weights of the fragments that were added, fp32 [N].
        states: Their versions in the log.
        num_rounds: The round that produced them.
    """

    reader: RunReader
    layout: Layout
    vectors: dict[FragmentId, Tensor] = field(default_factory=dict)
    states: FragmentStates = field(default_factory=dict)
    num_rounds: int = 0
    _version: ModelVersion | None = None
    _positions: dict[FragmentId, int] = field(default_factory=dict)  # of `states`, in the log
    _num_downloads: int = 0

    async def add(self, fragment: Fragment) -> None:
        """Downloads a fragment, and leaves all added fragments at the same version.

        Raises:
            Unreachable: The source cannot provide any version at present.
            TooSlow: The source has repeatedly deleted a version before its download was complete.
        """
        status = await self.reader.status()
        wanted = [*(each for each in self.vectors if each != fragment.id), fragment.id]
        refused: set[Digest] = set()
        reason = "waiting for the run to complete its round"
        for version in self._candidates(status):
            if any(version.states[each].weights in refused for each in wanted):
                continue
            updates = await self._read_updates(version)
            try:
                for each in wanted:
                    await self._move(self.layout[each], version, updates[each])
            except Refused as error:  # the source has older or newer weights than requested
                refused.add(version.states[each].weights)
                reason = str(error)
                continue
            if refused and status.view_of is not None:
                notice = "no peer has the newest updates, so the model is from before them"
                self.reader.events.emit("reading-peers", reason=notice)
            self._version = version
            branch_points = status.state.branch_points
            self.num_rounds = lineage.get_restored_round(branch_points, version.num_rounds)
            return
        raise Unreachable(reason)

    def _candidates(self, status: RunStatus) -> Iterator[ModelVersion]:
        """Yields the versions to try, best first."""
        state = status.state
        if self._version is not None:
            is_recent = state.num_rounds - self._version.num_rounds <= MAX_LAG_ROUNDS
            is_rolled_back = any(
                state.fragment_states[each.fragment].num_rollbacks != each.num_rollbacks
                for each in self._version.states.values()
            )
            if is_recent and not is_rolled_back:
                yield self._version
        if _is_training(status):
            yield from [version for version in recent_versions(status) if version.ends_round][:1]
            return
        yield ModelVersion(state.number, dict(state.fragment_states), ends_round=True)
        if status.view_of is not None:  # the host may have announced an update that no peer has
            yield from recent_versions(status)

    async def _read_updates(
        self, version: ModelVersion
    ) -> dict[FragmentId, list[tuple[int, Digest]]]:
        """Returns the numbered updates from the oldest added fragment up to a version."""
        updates = defaultdict(list)
        number = min(self._positions.values(), default=version.number)
        while number < version.number:
            limit = min(ENTRIES_PER_REQUEST, version.number - number)
            previous = number
            for signed in await self.reader.signed_entries(number, limit):
                number, _, entry = parse_entry(without_signature(signed))
                for update, _ in log.get_updates(entry):
                    updates[update.fragment].append((number, update.update))
            if number <= previous:
                break
        return updates

    async def _move(
        self, fragment: Fragment, version: ModelVersion, updates: Sequence[tuple[int, Digest]]
    ) -> None:
        """Brings a fragment to a version: by its updates if possible, or else by a download."""
        target = version.states[fragment.id]
        held = self.states.pop(fragment.id, None)
        self._positions.pop(fragment.id, None)
        is_current = held is not None and held.weights == target.weights
        if held is not None and not is_current:
            missed = [digest for number, digest in updates if held.entry < number <= target.entry]
            is_current = await self._apply(fragment, missed) == target.weights
        if not is_current:
            request = GetBlob(target.weights, fragment.id, entry=target.entry)
            blob = await self.reader.fetch(request, FLOAT_BYTES * fragment.num_elements)
            self.vectors[fragment.id] = decode_weights(fragment, blob)
            self._num_downloads += 1
            if self._num_downloads > MAX_DOWNLOADS_PER_FRAGMENT * len(self.layout.fragments):
                raise TooSlow
        self.states[fragment.id] = target
        self._positions[fragment.id] = version.number

    async def _apply(self, fragment: Fragment, updates: Sequence[Digest]) -> Digest:
        """Applies the updates that the source still has, and returns the digest of the result."""
        values_N = self.vectors[fragment.id]
        with suppress(Refused):
            for digest in updates:
                packet = await self.reader.fetch(
                    GetBlob(digest), max_packet_bytes(fragment, "fp32")
                )
                values_N.add_(decode_packet(packet, fragment).dense())
        return hash_weights(values_N)
