"""Peers that leave are forgotten and come back from their row; a service that starts from a
checkpoint has the same state as one that read all entries.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

import pytest

from decentra.averaging.service import together
from decentra.config import AdmissionSpec
from decentra.errors import Refused, Revoked
from decentra.ids import Digest, FragmentId, PeerId
from decentra.protocol import log, membership
from decentra.protocol.coordinator import Coordinator
from decentra.protocol.membership import CHECKPOINT_EVERY, NUM_ABSENT, Effect, Row, Send, Write
from decentra.protocol.messages import Goodbye, Hello, Role, UpdateRejected
from tests.unit.protocol.coordinating import DENSE, greet, manifest, merge, report, started, task_of

EXPERTS = tuple(FragmentId(f"expert.{number}/0") for number in range(4))
RULES = manifest((DENSE, *EXPERTS), num_experts=4, max_peers=4096, lease_s=1e6)
ANNA, BEN = PeerId("anna"), PeerId("ben")


class Disk:
    """The log, and the rows beside it."""

    def __init__(self) -> None:
        self.entries: list[tuple[int, log.Entry]] = []
        self.rows: dict[PeerId, Row] = {}

    def keep(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Write):
                self.entries.append((len(self.entries) + 1, effect.entry))
                self.rows |= {row.peer: row for row in effect.rows}

    def restored(self) -> Coordinator:
        """From the newest checkpoint on."""
        newest = max(
            (number for number, entry in self.entries if isinstance(entry, log.Checkpoint)),
            default=1,
        )
        return Coordinator.restore(RULES, self.entries[newest - 1 :], 0.0, self.rows.get)


def come_and_go(one: Coordinator, names: Iterable[str], now: float) -> list[Effect]:
    effects: list[Effect] = []
    for name in names:
        effects += greet(one, PeerId(name), now)
        effects += one.handle(PeerId(name), Goodbye("done"), now)
    return effects + one.tick(0.0, now)


@pytest.mark.parametrize("checkpoint", ["none", "is being written", "was read at a start"])
def test_a_peer_that_was_forgotten_comes_back_as_it_was(checkpoint: str) -> None:
    disk = Disk()
    one, effects = started(RULES, BEN, recall=disk.rows.get)
    effects += one.admit(ANNA, Role.TRAINER, "p", "anna", "token", 1, 0.0) + greet(
        one, ANNA, experts=(2, 3)
    )
    effects += one.commit(0.0) + merge(one, 7, ANNA) + one.handle(ANNA, Goodbye("done"), 0.0)
    effects += come_and_go(one, (f"peer-{number}" for number in range(NUM_ABSENT)), 1.0)
    assert ANNA not in one.peers
    assert ANNA in one.changes().gone  # type: ignore[union-attr]
    for number in range(0 if checkpoint == "none" else CHECKPOINT_EVERY):
        effects += one.command(log.Revocation(f"{number:016x}", "used up"), 1.0)
    if checkpoint == "was read at a start":
        disk.keep(effects)
        one = disk.restored()
        assert not one.peers
        greet(one, BEN, 2.0)
    greet(one, ANNA, 2.0)
    one.commit(2.0)
    peer = one.peers[ANNA]
    assert (peer.experts, peer.token, peer.contributed) == ((2, 3), "token", 1)
    assert one.uses["token"] == 1
    (told,) = one.handle(task_of(one).reducer, report(one, 7, ANNA), 2.0)
    assert isinstance(told, Send)
    assert isinstance(told.message, UpdateRejected), "the log has this delta"


def test_a_peer_that_was_forgotten_stays_out_with_its_invite() -> None:
    one, _ = started(RULES)
    one.admit(ANNA, Role.TRAINER, "p", "anna", "token", 1, 0.0)
    come_and_go(one, ["anna", *(f"peer-{number}" for number in range(NUM_ABSENT))], 1.0)
    assert ANNA not in one.peers
    one.manifest = RULES.model_copy(update={"admission": AdmissionSpec(mode="invited")})
    one.admit(ANNA, Role.TRAINER, "p", "anna", None, 1, 2.0)  # needs no invite any more
    one.command(log.Revocation("token", "the organiser revoked it"), 2.0)
    with pytest.raises(Revoked):
        one.admit(ANNA, Role.TRAINER, "p", "anna", None, 1, 2.0)


def test_many_peers_that_come_back_at_once_are_all_taken_in() -> None:
    """The service checks all hellos, and the clock ticks before it has handled the last one."""
    disk, names = Disk(), [f"peer-{number}" for number in range(2 * NUM_ABSENT)]
    one, effects = started(RULES, recall=disk.rows.get)
    disk.keep(effects + come_and_go(one, names, 0.0))
    hellos = [
        Hello(PeerId(name), "q", Role.TRAINER, name, position=1, has_weights=True) for name in names
    ]
    for hello in hellos:
        one.check_hello(hello, 1.0)
    one.tick(0.0, 1.0)
    for hello in hellos:
        one.handle(hello.peer, hello, 1.0)
    assert {peer.peer for peer in one.here()} == {hello.peer for hello in hellos}


def test_experts_without_peers_are_adopted_and_given_back() -> None:
    adopt_s = RULES.placement.adopt_s
    one, _ = started(RULES, ANNA)
    for now, num_experts in ((adopt_s - 1, 1), (adopt_s, 4)):
        one.tick(0.0, now)
        assert len(one.peers[ANNA].experts) == num_experts
    for num_left, name in ((3, "ben"), (2, "cleo"), (1, "dora")):
        greet(one, PeerId(name), now)
        assert len(one.peers[ANNA].experts) == num_left
    assert {expert for peer in one.here() for expert in peer.experts} == set(range(4))
    one.handle(PeerId("dora"), Goodbye("done"), now)
    assert {expert for peer in one.here() for expert in peer.experts} == set(range(4)), (
        "what a peer leaves for good does not wait"
    )


def test_the_experts_of_a_crashed_peer_wait_for_its_restart() -> None:
    ben = PeerId("ben")
    coordinator, _ = started(RULES, ANNA, ben)
    bens_experts = set(coordinator.peers[ben].experts)

    coordinator.handle(ben, Goodbye("killed", is_crash=True), 0.0)
    assert not bens_experts & set(coordinator.peers[ANNA].experts)

    greet(coordinator, ANNA, RULES.placement.adopt_s)
    assert bens_experts <= set(coordinator.peers[ANNA].experts)


def state(one: Coordinator, names: Iterable[str]) -> dict[str, Any]:
    """What the log decides."""
    known = {
        name: None if (peer := one.known(PeerId(name))) is None else one._row(peer)
        for name in names
    }
    taken = {name: sorted(one.taken.get(PeerId(name), {}).items()) for name in names}
    rows = {
        name: row and (row.role, row.name, row.token, row.experts, row.contributed)
        for name, row in known.items()
    }
    fields = ("fragment_states", "num_commits", "uses", "revoked", "stopping", "is_over")
    return {field: getattr(one, field) for field in fields} | {"peers": rows, "taken": taken}


@pytest.mark.parametrize("seed", range(5))
def test_a_service_that_starts_from_a_checkpoint_has_the_same_state(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Peers come, go and are forgotten all the time, and several events share one write, as in
    ``averaging.service``.
    """
    monkeypatch.setattr(membership, "CHECKPOINT_EVERY", 20)
    monkeypatch.setattr(membership, "NUM_ABSENT", 3)
    rng, disk, now, serial = random.Random(seed), Disk(), 0.0, 0
    names = [f"peer-{number}" for number in range(20)]
    one, effects = started(RULES, recall=disk.rows.get)
    compare_at = sorted(rng.sample(range(200), 10))
    while compare_at:
        now, serial = now + 1, serial + 1
        here = [peer.peer for peer in one.here()]
        match rng.randrange(20):
            case 0 | 1 | 2 | 3 if (name := PeerId(rng.choice(names))) not in {*here, *one.revoked}:
                effects += one.admit(
                    name, Role.TRAINER, "p", name, f"token-{rng.randrange(3)}", 1000, now
                )
                effects += greet(one, name, now, experts=(rng.randrange(4),))
            case 4 | 5 if here:
                effects += one.handle(rng.choice(here), Goodbye("done"), now)
            case 6 if serial % 3 == 0:
                effects += one.command(
                    log.Revocation(
                        rng.choice([rng.choice(names), f"{serial:016x}"]),
                        "the organiser revoked it",
                    ),
                    now,
                )
            case 7:
                effects += one.command(
                    log.Rollback(
                        ((rng.choice([DENSE, *EXPERTS]), Digest("0")),), "back", rng.random() < 0.5
                    ),
                    now,
                )
            case 8 | 9:
                one._forget()
            case _ if one.plan.tasks:
                fragment = rng.choice(one.plan.tasks).fragment
                effects += merge(
                    one,
                    serial,
                    *rng.sample(here, rng.randint(1, min(3, len(here)))),
                    fragment=fragment,
                    now=now,
                )
        effects += one.commit(now)
        if serial % 3 == 0:
            disk.keep(effects)
            effects = []
            if len(disk.entries) >= compare_at[0]:
                del compare_at[0]
                whole = Coordinator.restore(
                    RULES,
                    [one for one in disk.entries if not isinstance(one[1], log.Checkpoint)],
                    now,
                )
                assert state(disk.restored(), names) == state(whole, names) == state(one, names)
    assert {number for number, entry in disk.entries if isinstance(entry, log.Checkpoint)} >= {
        21,
        42,
        63,
    }


def test_peers_that_do_not_come_back_after_a_restart_keep_no_place() -> None:
    rules = manifest(max_peers=2)
    _, effects = started(rules, "anna", "ben")
    entries = [
        (number, effect.entry)
        for number, effect in enumerate((e for e in effects if isinstance(e, Write)), 1)
    ]
    one = Coordinator.restore(rules, entries, 5.0)
    greet(one, PeerId("anna"), 6.0)
    greet(one, PeerId("cleo"), 7.0)
    with pytest.raises(Refused, match="full"):
        greet(one, PeerId("dora"), 8.0)
    greet(one, PeerId("ben"), 9.0)


def test_a_change_names_the_revoked_only_when_there_are_new_ones() -> None:
    one, _ = started(RULES, ANNA)
    one.command(log.Revocation(ANNA, "the organiser revoked it"), 0.0)
    first = one.changes()
    greet(one, BEN)
    second = one.changes()
    assert first is not None
    assert second is not None
    assert (first.revoked, second.revoked, one.swarm().revoked) == ((ANNA,), (), (ANNA,))
    assert together([first, second]).revoked == (ANNA,)
