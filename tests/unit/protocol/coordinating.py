"""Helpers that set up a coordinator and play its peers."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Any

from decentra.config import AdmissionSpec, Manifest, ModelSpec, PlacementSpec, RoundSpec
from decentra.ids import FragmentId, PeerId, expert_module
from decentra.protocol import log
from decentra.protocol.admission import Applicant
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.effects import Effect, Send, Write
from decentra.protocol.messages import (
    NO_PEER,
    Assignment,
    Hello,
    IncludedDelta,
    Role,
    Stamp,
    UpdateRejected,
    UpdateReport,
    WitnessReport,
)
from decentra.protocol.roster import PeerRow
from tests.digests import fake_digest

DENSE = FragmentId("dense/0")
HOST = PeerId("host")
ANNA = PeerId("anna")
BEN = PeerId("ben")
CLEO = PeerId("cleo")
DORA = PeerId("dora")
INITIAL_WEIGHTS = fake_digest("0")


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
        genesis=dict.fromkeys(fragments, INITIAL_WEIGHTS),
    )


def with_shares(
    num_experts: int, num_shares: int, max_peers: int = 64, **placement: Any
) -> Manifest:
    """Returns a run with fixed shares and no dense module, with two fragments for each group."""
    rules = manifest((), num_experts, max_peers)
    rules = rules.model_copy(
        update={"placement": PlacementSpec(num_shares=num_shares, **placement)}
    )
    genesis = {}
    for group in rules.expert_groups():
        module = expert_module(group[0], group[-1])
        genesis[FragmentId(f"{module}/0")] = INITIAL_WEIGHTS
        genesis[FragmentId(f"{module}/1")] = INITIAL_WEIGHTS
    return rules.model_copy(update={"genesis": genesis})


def started(rules: Manifest, *trainers: str, **options: Any) -> tuple[Coordinator, list[Effect]]:
    """Starts a run at time 0 with present trainers. `options` go to the `Coordinator`."""
    coordinator = Coordinator(rules, 0.0, **options)
    effects = coordinator.start()
    for name in trainers:
        effects += greet(coordinator, PeerId(name))
    return coordinator, effects + coordinator.commit(0.0)


def admit(
    coordinator: Coordinator,
    peer: PeerId,
    now: float = 0.0,
    role: Role = Role.TRAINER,
    token: str | None = None,
) -> list[Effect]:
    """Admits a peer under its id as its name."""
    applicant = Applicant(peer, role, process="p", name=peer, token=token, max_uses=1)
    return coordinator.admit(applicant, now)


def greet(
    coordinator: Coordinator,
    peer: PeerId,
    now: float = 0.0,
    role: Role = Role.TRAINER,
    **changes: Any,
) -> list[Effect]:
    """Admits and connects a peer that has the weights. `changes` are fields of its hello."""
    effects = admit(coordinator, peer, now, role)
    hello = Hello(peer, process="p", role=role, name=peer, position=1, has_weights=True)
    hello = replace(hello, **changes)
    coordinator.check_hello(hello, now)
    return effects + coordinator.handle(peer, hello, now)


def task_of(coordinator: Coordinator, fragment: FragmentId = DENSE) -> Assignment:
    """Returns the assignment of a fragment that has one."""
    assignment = coordinator.scheduler.assignment_of(fragment)
    assert assignment is not None
    return assignment


def report(
    coordinator: Coordinator,
    serial: int,
    *senders: PeerId,
    fragment: FragmentId = DENSE,
    **changes: Any,
) -> UpdateReport:
    """Returns the report of an update that starts from the newest weights."""
    fragment_state = coordinator.fragment_states[fragment]
    stamp = Stamp("p", serial, fragment_state.num_rollbacks)
    update = UpdateReport(
        fragment,
        start=fragment_state.weights,
        update=fake_digest(f"u{serial}"),
        num_bytes=9,
        weights=fake_digest(f"{fragment_state.weights}+{serial}"),
        included=tuple(IncludedDelta(peer, stamp, num_tokens=5) for peer in senders),
        tokens=(5,),
    )
    return replace(update, **changes)


def check_of(update: UpdateReport) -> WitnessReport:
    """Returns what an honest witness reports about an honest update."""
    return WitnessReport(
        fragment=update.fragment,
        start=update.start,
        update=update.update,
        weights=update.weights,
        num_bytes=update.num_bytes,
        magnitude=update.magnitude,
    )


def submit(coordinator: Coordinator, update: UpdateReport, now: float = 0.0) -> list[Effect]:
    """Lets the fragment's reducer report an update and its witness confirm it, and commits."""
    assignment = task_of(coordinator, update.fragment)
    effects = coordinator.handle(assignment.reducer, update, now)
    if assignment.witness != NO_PEER:
        effects += coordinator.handle(assignment.witness, check_of(update), now)
    return effects + coordinator.commit(now)


def merge(
    coordinator: Coordinator,
    serial: int,
    *senders: PeerId,
    fragment: FragmentId = DENSE,
    now: float = 0.0,
) -> list[Effect]:
    """Submits an update with one delta from each sender."""
    return submit(coordinator, report(coordinator, serial, *senders, fragment=fragment), now)


def rejection_in(effects: list[Effect]) -> UpdateRejected:
    """Checks that the only effect is the rejection of an update, and returns it."""
    (effect,) = effects
    assert isinstance(effect, Send)
    assert isinstance(effect.message, UpdateRejected)
    return effect.message


class Disk:
    """The log and the rows beside it, in memory."""

    def __init__(self) -> None:
        self.entries: list[log.Entry] = []
        self.rows: dict[str, PeerRow] = {}

    def store(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Write):
                self.entries.append(effect.entry)
                self.rows.update({row.peer: row for row in effect.rows})

    def newest_beginning(self) -> int:
        """Returns the index of the newest checkpoint, or else of the first entry."""
        indices = []
        for index, entry in enumerate(self.entries):
            if isinstance(entry, log.Started | log.Checkpoint):
                indices.append(index)
        return indices[-1]

    def restart(self, rules: Manifest, now: float, *, from_start: bool = False) -> Coordinator:
        """Returns a coordinator that has read the log from its newest checkpoint, or all of it."""
        first = 0 if from_start else self.newest_beginning()
        coordinator = Coordinator(rules, now, load_row=self.rows.get)
        coordinator.resume(enumerate(self.entries[first:], first + 1), now)
        return coordinator
