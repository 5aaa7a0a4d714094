"""Helpers that set up a coordinator and play its peers."""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Any

from decentra.config import AdmissionSpec, Manifest, ModelSpec, PlacementSpec, RoundSpec
from decentra.config.resolve import resolve
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.ids import FragmentId, PeerId, expert_module
from decentra.protocol import limits, log
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.coordination.coordinator import Coordinator
from decentra.protocol.coordination.effects import Effect, Write
from decentra.protocol.messages import (
    DeltaId,
    Hello,
    IncludedDelta,
    Role,
    Term,
    UpdateReport,
)
from decentra.protocol.modes import new_run_state
from decentra.protocol.run_state import RunState
from tests.support.digests import fake_digest

DENSE = FragmentId("dense/0")
HOST = PeerId("host")
ANNA = PeerId("anna")
BEN = PeerId("ben")
CLEO = PeerId("cleo")
DORA = PeerId("dora")
INITIAL_WEIGHTS = fake_digest("0")
TRUSTED = log.Rights(is_trusted=True)


class PlayedCoordinator(Coordinator):
    """A coordinator together with the manifest, which reports need and the core does not have."""

    def __init__(self, manifest: Manifest, now: float) -> None:
        super().__init__(resolve(manifest), now)
        self.manifest = manifest


def first_limit(rules: Manifest) -> Magnitude | None:
    """Returns the limit on the first update of an asynchronous run."""
    resolved = resolve(rules)
    return limits.first_limit(resolved.limit, resolved.stages.first)


def manifest(
    fragments: Collection[FragmentId] = (DENSE,),
    num_experts: int = 1,
    max_peers: int = 64,
    **rounds: float,
) -> Manifest:
    """Returns the manifest of an open run in which each trainer gets one expert."""
    return Manifest(
        name="test",
        model=ModelSpec(num_experts=num_experts),
        placement=PlacementSpec(experts_per_peer=1),
        admission=AdmissionSpec(mode="open", max_peers=max_peers),
        rounds=RoundSpec(**rounds),
        initial_checkpoint=dict.fromkeys(fragments, INITIAL_WEIGHTS),
    )


def with_shares(
    num_experts: int, num_shares: int, max_peers: int = 64, **placement: Any
) -> Manifest:
    """Returns a run with fixed shares and no dense module, with two fragments for each group."""
    rules = manifest((), num_experts, max_peers)
    rules = rules.model_copy(
        update={"placement": PlacementSpec(num_shares=num_shares, **placement)}
    )
    initial_checkpoint = {}
    for group in rules.expert_groups():
        module = expert_module(group[0], group[-1])
        initial_checkpoint[FragmentId(f"{module}/0")] = INITIAL_WEIGHTS
        initial_checkpoint[FragmentId(f"{module}/1")] = INITIAL_WEIGHTS
    return rules.model_copy(update={"initial_checkpoint": initial_checkpoint})


def started(rules: Manifest, *trainers: str) -> tuple[PlayedCoordinator, list[Effect]]:
    """Starts a run at time 0. Its host and these trainers are present."""
    coordinator = PlayedCoordinator(rules, 0.0)
    effects = begin_term(coordinator, 1)
    for name in trainers:
        effects += greet(coordinator, PeerId(name))
    return coordinator, effects + coordinator.commit(0.0)


def begin_term(coordinator: Coordinator, start: int, now: float = 0.0) -> list[Effect]:
    """Begins a term, and connects the host's peer."""
    effects = coordinator.begin_term(Term(start=start, id=str(start)), b"", HOST, now)
    return effects + greet(coordinator, HOST, now, Role.STORAGE)


def admit(
    coordinator: Coordinator,
    peer: PeerId,
    now: float = 0.0,
    role: Role = Role.TRAINER,
    rights: log.Rights = log.NO_RIGHTS,
) -> list[Effect]:
    """Admits a peer under its id as its name."""
    return coordinator.admit(Applicant(peer, role, process="p", name=peer, rights=rights), now)


def greet(
    coordinator: Coordinator,
    peer: PeerId,
    now: float = 0.0,
    role: Role = Role.TRAINER,
    rights: log.Rights = log.NO_RIGHTS,
    **changes: Any,
) -> list[Effect]:
    """Admits and connects a peer that has the weights. `changes` are fields of its hello."""
    effects = []
    if peer not in coordinator.state.members:
        effects = admit(coordinator, peer, now, role, rights)
    hello = Hello(peer, process="p", role=role, name=peer, has_weights=True)
    return effects + coordinator.handle(peer, replace(hello, **changes), now)


def reducer_of(coordinator: Coordinator, fragment: FragmentId = DENSE) -> PeerId:
    """Returns the peer that the plan gives a fragment to."""
    return dict(coordinator.plan.reducers).get(fragment, HOST)


def report(
    coordinator: Coordinator,
    sequence_number: int,
    *senders: PeerId,
    fragment: FragmentId = DENSE,
    **changes: Any,
) -> UpdateReport:
    """Returns the report of an update that the host has made from the newest weights."""
    fragment_state = coordinator.state.fragment_states[fragment]
    delta_id = DeltaId(
        "p", sequence_number, fragment_state.num_rollbacks, coordinator.state.term.id
    )
    update = UpdateReport(
        fragment,
        start=fragment_state.entry,
        reducer=HOST,
        update=fake_digest(f"u{sequence_number}"),
        num_bytes=9,
        weights=fake_digest(f"{fragment_state.weights}+{sequence_number}"),
        included=tuple(IncludedDelta(peer, delta_id, num_tokens=5) for peer in senders),
        tokens=(5,),
    )
    return replace(update, **changes)


def submit(coordinator: Coordinator, update: UpdateReport, now: float = 0.0) -> list[Effect]:
    """Lets the host report an update, and commits."""
    return coordinator.handle(HOST, update, now) + coordinator.commit(now)


def merge(
    coordinator: Coordinator,
    sequence_number: int,
    *senders: PeerId,
    fragment: FragmentId = DENSE,
    now: float = 0.0,
) -> list[Effect]:
    """Submits an update with one delta from each sender."""
    return submit(
        coordinator, report(coordinator, sequence_number, *senders, fragment=fragment), now
    )


def entries_in(effects: Iterable[Effect]) -> list[log.Entry]:
    """Returns the entries that the effects write."""
    return [effect.entry for effect in effects if isinstance(effect, Write)]


def folded(rules: Manifest, entries: Iterable[log.Entry], first_number: int = 1) -> RunState:
    """Returns the state after consecutive entries that begin with a snapshot."""
    state = new_run_state(resolve(rules))
    for number, entry in enumerate(entries, first_number):
        state.apply(number, entry)
    return state


class Disk:
    """The log, in memory."""

    def __init__(self) -> None:
        self.entries: list[log.Entry] = []

    def store(self, effects: Iterable[Effect]) -> None:
        self.entries += entries_in(effects)

    def read(self, rules: Manifest) -> RunState:
        """Returns the state that follows from the newest snapshot and the entries after it."""
        entries = self.entries
        first = max(index for index, entry in enumerate(entries) if isinstance(entry, log.Snapshot))
        return folded(rules, entries[first:], first + 1)

    def restart(self, rules: Manifest, now: float) -> PlayedCoordinator:
        """Returns the coordinator of a new term on this log. Only the host is present."""
        coordinator = PlayedCoordinator(rules, now)
        coordinator.load(self.read(rules))
        self.store(begin_term(coordinator, coordinator.state.term.start + 1, now))
        return coordinator
