"""An invite states its trust level, and afterwards only `promote` changes a peer's level."""

import asyncio
from dataclasses import replace

import msgpack
import pytest

from decentra.config import AdmissionSpec, OuterSpec
from decentra.config.resolve import resolve
from decentra.errors import ConfigError, ExitCode, Refused
from decentra.host.app import make_invites
from decentra.host.invitees import manage_invitees
from decentra.host.invites import Invitees
from decentra.host.public_invite import get_public_invite, note_public_invite
from decentra.protocol import serialization
from decentra.protocol.auth.credentials import get_token
from decentra.protocol.auth.invite import parse_invite
from decentra.protocol.auth.keys import SIGNATURE_BYTES
from decentra.protocol.log import TrustLevel
from decentra.protocol.modes import new_run_state
from decentra.runs.reading.host_log import read_run_state
from decentra.runs.run_dir import MANIFEST_FILE, RunDir
from tests.support.guest_runs import PUBLIC_RUN
from tests.support.hosting import hosted, new_run, run_scenario
from tests.support.in_process import decentra
from tests.support.public_data import numbered_text, serve_files, write_parquet

MEMBER, GUEST = TrustLevel.MEMBER, TrustLevel.GUEST
OPEN = {"admission": AdmissionSpec(mode="open")}


def host_invite(run, **invitees):
    """Returns the first invite that a host would print now."""
    addresses = ("/ip4/127.0.0.1/tcp/1",), ("127.0.0.1:1",)
    invites = make_invites(run, Invitees(**invitees), read_run_state(run), *addresses)
    return next(iter(invites.values()))


def on_host(run, action):
    """Starts the run's service, awaits `action(host)`, and returns the run's state."""

    async def scenario():
        async with hosted(run) as host:
            await action(host)

    run_scenario(scenario())
    return read_run_state(run)


def public_run(folder, **changes):
    """Returns a run on a public dataset whose host has run, and is now offline."""
    run = new_run(folder)
    public = {"dataset": PUBLIC_RUN.dataset, "outer": OuterSpec(judges_guests=True)}
    manifest = run.manifest().model_copy(update=public | changes)
    (run.root / MANIFEST_FILE).write_bytes(manifest.to_bytes())
    on_host(run, lambda _: asyncio.sleep(0))
    host_invite(run)
    return run


def invite(run, *options):
    answer = decentra("invite", run.root, *options, "--json").json
    return answer | {"invite": parse_invite(answer["invite"])}


def join(run, invitation, name, key=None):
    """Joins a restarted host, and returns the peer's key."""
    keys = []

    async def admit(host):
        keys.append((await host.admit(invitation, name, key=key)).key)

    on_host(run, admit)
    return keys[0]


def level_of(run, name):
    state = read_run_state(run)
    return state.get_level(state.find_member(name).peer)


async def read_notes(host):
    task = asyncio.create_task(manage_invitees(host.run, host.running.service))
    await asyncio.sleep(0)  # its first command is now queued before the next one
    await host.order("admission", "open")
    task.cancel()


@pytest.mark.parametrize(
    ("invitees", "mode", "has_members", "level"),
    [
        (Invitees(), "invited", True, MEMBER),
        (Invitees(("anna",)), "open", True, MEMBER),
        (Invitees(("anna",), level=GUEST), "invited", False, GUEST),
        (Invitees(uses=9), "invited", False, MEMBER),
        (Invitees(uses=9), "invited", True, GUEST),
        (Invitees(uses=10), "invited", False, GUEST),
        (Invitees(uses=10, level=MEMBER), "invited", True, MEMBER),
        (Invitees(uses=10, is_trusted=True), "invited", True, MEMBER),
        (Invitees(uses=2, level=GUEST), "invited", False, GUEST),
        (Invitees(), "open", False, GUEST),
        (Invitees(uses=1), "open", False, GUEST),
        (Invitees(uses=2), "open", False, GUEST),
    ],
)
def test_the_level_of_an_invite(invitees, mode, has_members, level):
    manifest = PUBLIC_RUN.model_copy(update={"admission": AdmissionSpec(mode=mode)})
    assert invitees.choose_level(manifest, has_members=has_members) is level


@pytest.mark.parametrize(
    ("invitees", "mode", "run_format", "reason"),
    [
        (Invitees(level=MEMBER), "open", 16, "always makes guests"),
        (Invitees(is_trusted=True), "open", 16, "always makes guests"),
        (Invitees(uses=5, level=MEMBER), "invited", 15, "format 15.*by name"),
        (Invitees(level=GUEST), "invited", 15, "format 15.*--uses"),
        (Invitees(uses=1), "open", 15, "format 15.*--uses"),
    ],
)
def test_a_level_that_cannot_be_given_is_refused(invitees, mode, run_format, reason):
    changes = {"admission": AdmissionSpec(mode=mode), "format": run_format}
    with pytest.raises(ConfigError, match=reason):
        invitees.choose_level(PUBLIC_RUN.model_copy(update=changes), has_members=False)


@pytest.mark.slow
def test_friends_stay_members_when_another_one_is_invited(tmp_path):
    run = public_run(tmp_path)
    shared = host_invite(run, uses=5)
    join(run, shared, "ada")
    join(run, invite(run, "dana")["invite"], "dana")
    join(run, run.invite(), "organiser")
    assert not read_run_state(run).trainers_at(GUEST)
    assert host_invite(run, uses=5) == shared

    later = invite(run, "--uses", "5")
    assert (later["level"], "damage" in later["warning"]) == ("guest", False)
    assert "makes guests" in decentra("invite", run.root, "--uses", "5").err
    assert invite(run, "--uses", "5", "--members")["level"] == "member"


@pytest.mark.parametrize("run_format", [15, 16])
@pytest.mark.slow
def test_an_invited_member_who_never_joins_halts_nobody(tmp_path, run_format):
    run = public_run(tmp_path, format=run_format)
    crowd = invite(run, "--uses", "20")
    assert "can damage the model" in crowd["warning"]
    join(run, crowd["invite"], "ada")
    danas = invite(run, "dana")
    assert "ada" in danas["warning"]
    assert not on_host(run, read_notes).judges_guests
    join(run, danas["invite"], "dana")
    assert read_run_state(run).judges_guests


@pytest.mark.slow
def test_no_guest_is_merged_unchecked_if_members_were_invited_first(tmp_path):
    run = public_run(tmp_path)
    assert "no round completes" not in invite(run, "anna,ben")["warning"]
    assert invite(run, "--uses", "5")["level"] == "guest"
    assert on_host(run, read_notes).judges_guests


@pytest.mark.parametrize(("run_format", "uses"), [(15, 5), (16, 20)])
@pytest.mark.slow
def test_the_organiser_learns_that_guests_wait_for_an_invited_member(tmp_path, run_format, uses):
    run = public_run(tmp_path, format=run_format)
    host_invite(run, uses=uses)
    danas = invite(run, "dana")
    assert "no round completes until a member joins" in danas["warning"]
    join(run, danas["invite"], "dana")
    assert "no round completes" not in invite(run, "emil")["warning"]


@pytest.mark.parametrize("run_format", [15, 16])
@pytest.mark.slow
def test_a_guest_remains_one_until_it_is_promoted(tmp_path, run_format):
    run = public_run(tmp_path, format=run_format, **OPEN)
    join(run, invite(run, "anna")["invite"], "anna")
    key = join(run, invite(run, "--days", "30")["invite"], "cleo")
    assert level_of(run, "cleo") is GUEST
    for old_key in (key, None):
        replacement = invite(run, "--replace", "cleo")
        join(run, replacement["invite"], "cleo", old_key)
        assert replacement["level"] == level_of(run, "cleo") == GUEST
    decentra("invite", run.root, "--replace", "cleo", "--trusted").refused(ExitCode.USAGE, "guest")

    async def promote(host):
        with pytest.raises(Refused, match="promote"):
            await host.order("allow", "cleo")
        await host.order("promote", "cleo")

    replacement = invite(run, "--replace", "cleo")
    on_host(run, promote)
    join(run, replacement["invite"], "cleo")
    join(run, invite(run, "--replace", "anna")["invite"], "anna")
    assert level_of(run, "cleo") is level_of(run, "anna") is MEMBER


@pytest.mark.slow
def test_another_invite_or_an_exemption_changes_no_level(tmp_path):
    run = public_run(tmp_path)
    crowd = invite(run, "--uses", "20")["invite"]
    cleos_key = join(run, crowd, "cleo")
    assert on_host(run, lambda host: host.order("allow", "cleo")).allowed_peers()
    annas_key = join(run, invite(run, "anna")["invite"], "anna")
    join(run, crowd, "anna", annas_key)
    personal = invite(run, "cleo", "--trusted")
    assert "remains a guest" in personal["warning"]
    join(run, personal["invite"], "cleo", cleos_key)

    state = on_host(run, lambda host: host.order("revoke", "cleo"))
    assert (level_of(run, "anna"), level_of(run, "cleo")) == (MEMBER, GUEST)
    assert not state.members[cleos_key.peer_id].rights.is_trusted
    assert personal["token"] in state.revoked


@pytest.mark.slow
def test_closed_admission_depends_on_the_uses_and_not_on_the_level(tmp_path):
    run = public_run(tmp_path)
    shared = invite(run, "--uses", "5", "--members")["invite"]
    single = invite(run, "--public")["invite"]

    async def close(host):
        await host.order("admission", "close")
        with pytest.raises(Refused, match="closed"):
            await host.admit(shared, "ada")
        await host.admit(single, "cleo")

    on_host(run, close)
    assert level_of(run, "cleo") is GUEST


@pytest.mark.slow
def test_the_page_shows_only_an_invite_for_guests(tmp_path):
    run = public_run(tmp_path)
    state = new_run_state(resolve(run.manifest()))

    def on_page():
        return get_public_invite(run, run.manifest(), state, replace(run.invite(), token=b""), 0.0)

    invite(run, "anna,ben")
    for_members = invite(run, "--uses", "20", "--members")["invite"]
    assert not on_page()
    note_public_invite(run, for_members, is_shown=True)
    assert not on_page()
    invite(run, "--uses", "3", "--public")
    assert get_token(parse_invite(on_page())).rights.level is GUEST


@pytest.mark.parametrize("run_format", [15, 16])
def test_the_organisers_page_has_no_invite_for_members(tmp_path, run_format):
    run = public_run(tmp_path, format=run_format)
    for invitees in ({}, {"names": ("anna",)}, {"uses": 20, "is_trusted": True}):
        host_invite(run, **invitees)
        assert not run.host_guest_invite()
    assert host_invite(run, uses=20).encode() == run.host_guest_invite()


def test_the_folder_of_an_open_run_makes_a_guest(tmp_path):
    run = public_run(tmp_path, **OPEN)
    assert not parse_invite(run.host_guest_invite()).token
    host_invite(run, names=("anna",))
    assert get_token(run.invite()).rights.level is GUEST
    assert get_token(run.invite("anna")).rights.level is MEMBER


@pytest.mark.parametrize(
    ("changes", "check"),
    [
        ({"dataset": None, "outer": OuterSpec()}, "cannot be checked"),
        ({"allow_own_data": True, "format": 15}, "checked unreliably"),
    ],
)
def test_guests_on_their_own_data_come_with_a_warning(tmp_path, changes, check):
    run = public_run(tmp_path, **changes)
    invite(run, "anna,ben")
    warning = invite(run, "--uses", "5")["warning"]
    assert "can damage the model" in warning
    assert f"{check}, because peers train on their own data" in warning


@pytest.mark.slow
def test_a_run_that_allows_own_data_judges_nobody_by_default(tmp_path):
    write_parquet(tmp_path / "data", [{"text": numbered_text(number)} for number in range(100)])

    def judges_guests(name, *options):
        result = decentra("init", tmp_path / name, *options)
        assert result.code == 0, result.err
        return RunDir(tmp_path / name).manifest().outer.judges_guests

    with serve_files(tmp_path / "data") as server:
        public = ("--dataset", server.url, "--set", "model.config.num_hidden_layers=1")
        own_data = ("--set", "allow_own_data=true")
        assert judges_guests("public", *public)
        assert not judges_guests("mixed", *public, *own_data)
        assert not judges_guests("copied", "--from", tmp_path / "public/run.toml", *own_data)


@pytest.mark.slow
def test_a_stored_run_states_no_level_and_its_organiser_halts_no_friend(tmp_path):
    run = public_run(tmp_path, format=15)
    shared = host_invite(run, uses=5)
    join(run, shared, "ada")
    join(run, run.invite(), "organiser")
    state = read_run_state(run)
    assert not state.judges_guests
    assert b"stated_level" not in serialization.to_bytes(state.snapshot())
    assert len(msgpack.unpackb(shared.token[SIGNATURE_BYTES:])) == 8
