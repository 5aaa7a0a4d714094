"""A coordinator with peers that are here and have the weights, for tests of the protocol. Tests
nothing itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from decentra.config import AdmissionSpec, Manifest, ModelSpec, PlacementSpec, RoundSpec
from decentra.ids import Digest, FragmentId, PeerId, expert_module
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.membership import Effect, Row
from decentra.protocol.messages import (
    NO_PEER,
    Assignment,
    Hello,
    IncludedDelta,
    Role,
    Stamp,
    UpdateReport,
    WitnessReport,
)

DENSE = FragmentId("dense/0")
HOST = PeerId("host")


def manifest(
    fragments: Collection[FragmentId] = (DENSE,),
    num_experts: int = 1,
    max_peers: int = 64,
    **rounds: float,
) -> Manifest:
    return Manifest(
        name="test",
        model=ModelSpec(num_experts=num_experts),
        placement=PlacementSpec(experts_per_peer=1),
        admission=AdmissionSpec(mode="open", max_peers=max_peers),
        rounds=RoundSpec(**rounds),
        genesis=dict.fromkeys(fragments, Digest("0")),
    )


def started(
    rules: Manifest, *trainers: str, recall: Callable[[PeerId], Row | None] = lambda _: None
) -> tuple[Coordinator, list[Effect]]:
    """At time 0, and what it wrote."""
    one, effects = Coordinator.start(rules, 0.0)
    one.recall = recall
    for name in trainers:
        effects += greet(one, PeerId(name))
    return one, effects + one.commit(0.0)


def greet(
    one: Coordinator, peer: PeerId, now: float = 0.0, role: Role = Role.TRAINER, **changes: Any
) -> list[Effect]:
    """A peer comes, and has the weights."""
    effects = one.admit(peer, role, "p", peer, None, 1, now)
    one.check_hello(
        hello := Hello(
            **{
                "peer": peer,
                "process": "p",
                "role": role,
                "name": peer,
                "position": 1,
                "has_weights": True,
                **changes,
            }
        ),
        now,
    )
    return effects + one.handle(peer, hello, now)


def task_of(one: Coordinator, fragment: FragmentId = DENSE) -> Assignment:
    return next(task for task in one.plan.tasks if task.fragment == fragment)


def report(
    one: Coordinator, serial: int, *senders: PeerId, fragment: FragmentId = DENSE, **changes: Any
) -> UpdateReport:
    """An update that leads on from the newest weights."""
    start = one.fragment_states[fragment].weights
    included = tuple(
        IncludedDelta(peer, Stamp("p", serial, one.fragment_states[fragment].num_rollbacks), 5)
        for peer in senders
    )
    fields = {
        "start": start,
        "update": f"u{serial}",
        "num_bytes": 9,
        "weights": f"{start}+{serial}",
        "included": included,
        "tokens": (5,),
    }
    return UpdateReport(fragment, **(fields | changes))


def check_of(update: UpdateReport) -> WitnessReport:
    """What an honest witness says of an honest update."""
    return WitnessReport(
        update.fragment,
        update.start,
        update.update,
        update.weights,
        update.num_bytes,
        update.magnitude,
    )


def merge(
    one: Coordinator, serial: int, *senders: PeerId, fragment: FragmentId = DENSE, now: float = 0.0
) -> list[Effect]:
    """Its reducer and its witness have the same update."""
    task, made = task_of(one, fragment), report(one, serial, *senders, fragment=fragment)
    effects = one.handle(task.reducer, made, now)
    if task.witness != NO_PEER:
        effects += one.handle(task.witness, check_of(made), now)
    return effects + one.commit(now)


def with_shares(
    num_experts: int, num_shares: int, max_peers: int = 64, **placement: Any
) -> Manifest:
    """Returns a run with fixed shares and no dense module, with two fragments for each group."""
    rules = manifest((), num_experts, max_peers).model_copy(
        update={"placement": PlacementSpec(num_shares=num_shares, **placement)}
    )
    fragments = [
        FragmentId(f"{expert_module(group[0], group[-1])}/{index}")
        for group in rules.expert_groups()
        for index in range(2)
    ]
    return rules.model_copy(update={"genesis": dict.fromkeys(fragments, Digest("0"))})
