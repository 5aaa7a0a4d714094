"""Nothing that a guest reports steers a run."""

from dataclasses import replace

import pytest

from decentra.config import AdmissionSpec, OuterSpec
from decentra.deltas.verdicts import Verdict
from decentra.errors import Refused
from decentra.host.take_over import merge_access
from decentra.ids import PeerId
from decentra.protocol import log, pacing
from decentra.protocol.coordination.admission import Applicant
from decentra.protocol.coordination.client_sampling import ClientSampler
from decentra.protocol.coordination.diagnostics import NO_MEMBER
from decentra.protocol.messages import Counters, Goodbye, Heartbeat, Role
from decentra.protocol.shards import ShardPosition, ShardReport
from tests.support.coordinating import (
    ANNA,
    BEN,
    CLEO,
    folded,
    greet,
    manifest,
    report,
    started,
    submit,
)
from tests.support.guest_runs import PUBLIC_RUN, GuestRun, id_of

KEYS = [PeerId(f"key-{number}") for number in range(60)]


def personal(name):
    return log.Rights(f"for {name}", is_personal=True)


def test_a_run_judges_its_guests_from_its_first_member_on():
    run = GuestRun()
    run.join("cleo")
    assert not run.state.is_guest(id_of("cleo"))
    run.join("anna", personal("anna"))
    run.revoke("anna")
    assert run.state.is_guest(id_of("cleo"))
    assert folded(PUBLIC_RUN, [run.state.snapshot()]).is_guest(id_of("cleo"))
    run.command(log.Promoted("cleo"))
    assert not run.state.is_guest(id_of("cleo"))


def test_a_run_without_the_setting_has_no_guests():
    run = GuestRun("anna", rules=PUBLIC_RUN.model_copy(update={"outer": OuterSpec()}))
    run.join("cleo")
    assert not run.state.is_guest(id_of("cleo"))


def test_false_speeds_make_no_member_slow():
    honest = Counters(tokens_per_s=100, num_steps=10, num_tokens=1000)
    reports = {ANNA: honest, BEN: honest, CLEO: replace(honest, tokens_per_s=10)}
    shares = dict.fromkeys([*reports, *KEYS], (0,))
    expected = pacing.find_slow_trainers(reports, shares, [CLEO])
    assert expected.trainers == (CLEO,)
    reports |= dict.fromkeys(KEYS, replace(honest, tokens_per_s=10**9, num_tokens=10**12))
    assert pacing.find_slow_trainers(reports, shares, [CLEO, *KEYS]) == expected


def test_many_keys_displace_neither_members_nor_guests_that_count():
    sampler = ClientSampler()
    guests = {CLEO: True} | dict.fromkeys(KEYS, False)
    samples = [set(sampler.choose([ANNA, BEN, *guests], guests, 16)) for _ in range(20)]
    assert all({ANNA, BEN, CLEO} <= sample and len(sample) == 16 for sample in samples)
    assert set().union(*samples) >= set(KEYS)


def test_guests_cannot_take_a_members_slot():
    admission = AdmissionSpec(mode="open", max_peers=3)
    run = GuestRun("anna", rules=PUBLIC_RUN.model_copy(update={"admission": admission}))
    run.join("first")
    run.join("second")
    with pytest.raises(Refused, match="full"):
        run.join("third")
    run.join("ben", personal("ben"))
    assert run.coordinator.peers[id_of("ben")].is_live


def test_the_members_cover_the_experts_whatever_the_guests_train():
    rules = manifest(num_experts=2).model_copy(update={"outer": OuterSpec(judges_guests=True)})
    coordinator, _ = started(rules)
    greet(coordinator, ANNA, rights=personal("anna"))
    greet(coordinator, CLEO)
    greet(coordinator, BEN, rights=personal("ben"))
    members = coordinator.state.members
    assert {*members[ANNA].experts, *members[BEN].experts} == {0, 1}


def test_a_guest_that_discards_its_shards_uses_up_none_of_the_members():
    run = GuestRun("anna")
    run.join("mallory")
    dataset = run.state.dataset
    for second in range(0, 1000, 10):
        held = run.state.shards.unfinished.values()
        ends = [ShardPosition(each.number, len(dataset.shard_range(each.number))) for each in held]
        run.coordinator.handle(id_of("mallory"), ShardReport(dataset.id, tuple(ends)), second)
    assert run.state.shards.num_dealt_to_guests > dataset.num_shards
    assert run.state.shards.num_dealt == 0


def test_a_run_with_only_guests_says_that_it_needs_a_member():
    run = GuestRun("anna")
    run.join("cleo")
    run.coordinator.handle(id_of("anna"), Goodbye("left"), 0.0)
    assert run.coordinator.waits_for(0.0) == NO_MEMBER


def test_a_run_whose_invited_members_never_come_is_stalled():
    run = GuestRun()
    run.command(log.MembersInvited())
    assert not run.coordinator.is_stalled(600.0)
    run.join("cleo")
    assert run.coordinator.is_stalled(600.0)
    assert run.coordinator.waits_for(600.0) == NO_MEMBER


def test_a_take_over_across_a_fork_keeps_promotions_and_closures():
    kept, replaced = GuestRun("anna"), GuestRun("anna")
    for run in (kept, replaced):
        run.join("cleo")
    kept.coordinator.admit(Applicant(BEN, Role.TRAINER, "p", "ben"), 0.0)
    for name in ("ben", "dora"):
        replaced.join(name)
    for name in ("ben", "cleo", "dora"):
        replaced.command(log.Promoted(name))
    replaced.command(log.AdmissionChanged(is_closed=True))
    replaced.command(log.InviteClosed("crowd"))

    merged = folded(PUBLIC_RUN, [merge_access(kept.state, replaced.state)])
    members = merged.trainers_at(log.TrustLevel.MEMBER)
    assert {member.name for member in members} == {"anna", "cleo", "dora"}
    assert merged.is_guest(BEN)  # another key has taken the name of a promoted peer
    assert (merged.is_admission_closed, merged.closed_invites) == (True, {"crowd"})


def test_the_end_of_a_run_waits_for_no_guest():
    run = GuestRun("anna")
    run.join("cleo")
    run.command(log.Stopping("enough"))
    assert [record.name for record in run.coordinator.ending.awaited(0.0)] == ["anna"]


def test_a_guest_that_takes_an_invited_name_does_not_keep_its_owner_out():
    run = GuestRun("anna")
    run.join("ben")
    invited = Applicant(BEN, Role.TRAINER, "p", "ben", personal("ben"), is_named=True)
    run.coordinator.admit(invited, 0.0)
    assert run.state.members[BEN].name != "ben"
    assert not run.state.is_guest(BEN)


def test_a_guest_that_restarts_does_not_void_an_update():
    run = GuestRun("anna")
    run.join("cleo")
    update = report(run.coordinator, 1, id_of("anna"), id_of("cleo"))
    annas, cleos = update.included
    earlier = replace(cleos.delta_id, process="earlier")
    included = (annas, replace(cleos, delta_id=earlier, verdict=Verdict.COUNTS))
    submit(run.coordinator, replace(update, included=included))
    assert run.state.num_rounds == 1


def test_a_guest_that_only_stores_the_run_raises_no_warning():
    run = GuestRun("anna")
    greet(run.coordinator, CLEO, role=Role.STORAGE)
    trouble = Counters(is_disk_full=True, num_tokens=10**12, rescued_round=900)
    run.coordinator.handle(CLEO, Heartbeat(1, trouble), 0.0)
    status = run.status()
    assert (status["warnings"], status["num_tokens"]) == ({}, 0)
