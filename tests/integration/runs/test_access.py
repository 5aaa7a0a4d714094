"""Credentials stay valid as long as their run does. These tests use a real service on loopback."""

import asyncio
import shutil
import time
from collections.abc import Coroutine
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from decentra.averaging.client import AveragingClient
from decentra.config.resolve import resolve
from decentra.errors import ConfigError, IntegrityError, Refused, Superseded
from decentra.host.app import make_invites
from decentra.host.invites import Invitees
from decentra.host.service import RunningService, averaging_service, service_identity
from decentra.host.take_over import take_over
from decentra.ids import compute_digest
from decentra.protocol.auth.credentials import Token, TrustChain, get_token
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import SIGNATURE_BYTES, Keypair
from decentra.protocol.messages import Hello, Role
from decentra.protocol.modes import new_run_state
from decentra.runs import peer_state
from decentra.runs.run_dir import RunDir, expiry_after
from decentra.runtime.units import DAY_S
from decentra.storage.files import Folder
from decentra.storage.fragment_files import FragmentFiles
from decentra.storage.replica_state import (
    STATE_FILE,
    PendingChange,
    ReplicaState,
    read_replica_state,
)
from tests.support.recorder import Recorder
from tests.support.runs import scratch_run

TIMEOUT_S = 60
PROCESS = "process"
TINY_MODEL = (
    "model.config.hidden_size=16",
    "model.config.num_hidden_layers=1",
    "model.config.num_attention_heads=1",
    "model.config.num_key_value_heads=1",
    "model.config.head_dim=16",
    "model.config.num_experts=2",
)


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    run_dir, _ = scratch_run(tmp_path / "run", ['name="credentials"', *TINY_MODEL])
    return run_dir


def run_scenario(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(scenario, TIMEOUT_S))


def serve(run: RunDir) -> AbstractAsyncContextManager[RunningService]:
    return averaging_service(run, run.manifest(), "127.0.0.1:0", Recorder())


def single_use_invite(run: RunDir, days: float | None = 1.0) -> Invite:
    token = Token(uses=1, expires_at_s=0 if days is None else expiry_after(days))
    return run.make_invite(token, bootstrap=(), services=())


def connect(server: RunningService, invite: Invite, key: Keypair) -> AveragingClient:
    trust = TrustChain(invite.run_id, invite.run_public)
    return AveragingClient((f"127.0.0.1:{server.port}",), trust, key=key, token=invite.token)


def trainer_hello(key: Keypair, name: str) -> Hello:
    return Hello(key.peer_id, PROCESS, Role.TRAINER, name)


def test_an_admitted_peer_returns_years_after_its_invite_expired(run: RunDir) -> None:
    async def scenario() -> None:
        key = Keypair.generate()
        async with serve(run) as server:
            alice = connect(server, single_use_invite(run), key)
            await alice.join(Role.TRAINER, PROCESS, "alice")
            await alice.close()

            server.service.wall_clock = lambda: time.time() + 1000 * DAY_S
            session = await alice.connect(trainer_hello(key, "alice"))
            await alice.join(Role.TRAINER, PROCESS, "alice")

            # Newcomers need an invite that has not expired.
            mallory = connect(server, single_use_invite(run), Keypair.generate())
            with pytest.raises(Refused, match="expired"):
                await mallory.join(Role.TRAINER, PROCESS, "mallory")
            ben = connect(server, single_use_invite(run, days=None), Keypair.generate())
            await ben.join(Role.TRAINER, PROCESS, "ben")

            await alice.command(run.run_key(), "revoke", key.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await alice.join(Role.TRAINER, PROCESS, "alice")
            await asyncio.gather(session.close(), alice.close(), mallory.close(), ben.close())

    run_scenario(scenario())


def test_an_observer_needs_an_invite_to_train_and_revocations_end_access(run: RunDir) -> None:
    async def scenario() -> None:
        observer_key = Keypair.generate()
        trainer_key = Keypair.generate()
        async with serve(run) as server:
            observer = connect(server, single_use_invite(run), observer_key)
            await observer.join(Role.OBSERVER, PROCESS, "alice")
            observer._token = b""
            with pytest.raises(Refused, match="invit"):
                await observer.join(Role.TRAINER, PROCESS, "alice")

            invite = single_use_invite(run)
            trainer = connect(server, invite, trainer_key)
            await trainer.join(Role.TRAINER, PROCESS, "ben")
            await trainer.command(run.run_key(), "revoke", f"invite:{get_token(invite).id}")
            with pytest.raises(Refused, match="revoked"):
                await trainer.connect(trainer_hello(trainer_key, "ben"))

            await trainer.command(run.run_key(), "revoke", observer_key.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await observer.status(run.manifest())
            await asyncio.gather(observer.close(), trainer.close())

    run_scenario(scenario())


def test_a_host_from_the_copy_made_at_init_stops_instead_of_beginning_the_run_anew(
    run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = RunDir(tmp_path / "copy")
    shutil.copytree(run.root, copy.root)

    async def scenario() -> None:
        async with serve(run) as server:
            await server.service.command("stop", "so that the log has an entry")
            entries = server.service.signed_log.tail

        an_hour_later_s = time.time() + 3600
        monkeypatch.setattr(time, "time", lambda: an_hour_later_s)
        async with serve(copy) as server:
            await server.service.receive_log(entries)
            with pytest.raises(Superseded, match="--take-over"):
                await server.service_task

    run_scenario(scenario())


def test_a_host_needs_the_run_key_only_to_sign_a_new_certificate(
    run: RunDir, tmp_path: Path
) -> None:
    manifest = run.manifest()
    first_identity = service_identity(run, manifest)
    run_key = run.run_key_file.read_bytes()

    other_run, _ = scratch_run(tmp_path / "other", TINY_MODEL)
    run.run_key_file.write_bytes(other_run.run_key_file.read_bytes())
    with pytest.raises(ConfigError, match="not this run's original key"):
        service_identity(run, manifest)

    run.run_key_file.unlink()
    identity = service_identity(run, manifest)
    assert identity.signed_certificate == first_identity.signed_certificate
    assert identity.service_key == first_identity.service_key

    (run.host / "tls.pem").unlink()
    with pytest.raises(ConfigError, match=r"on the machine that has run\.key"):
        service_identity(run, manifest).check()
    run.run_key_file.write_bytes(run_key)
    service_identity(run, manifest).check()


def test_a_restarted_host_prints_the_same_invites_while_they_work(run: RunDir) -> None:
    state = new_run_state(resolve(run.manifest()))

    def printed(guests: Invitees) -> dict[str, Invite]:
        return make_invites(run, guests, state, ("/ip4/127.0.0.1/tcp/1",), ("127.0.0.1:2",))

    named = printed(Invitees(("anna", "ben")))
    tokens = [get_token(invite) for invite in named.values()]
    assert [(token.name, token.uses) for token in tokens] == [("anna", 1), ("ben", 1)]
    state.invite_uses[tokens[0].id] += 1
    assert printed(Invitees(("anna", "ben"))) == named
    state.revoked.add(tokens[0].id)
    assert printed(Invitees(("anna",)))["anna"] != named["anna"]

    unnamed = printed(Invitees())
    assert get_token(unnamed[""]).uses == 1
    assert printed(Invitees()) == unnamed
    state.invite_uses[get_token(unnamed[""]).id] += 1
    assert printed(Invitees()) != unnamed


@pytest.mark.parametrize(
    ("names", "uses"), [(("anna", "anna"), 1), (("anna", ""), 1), (("../x",), 1), (("anna",), 2)]
)
def test_an_invite_has_a_proper_name_or_is_for_many(names: tuple[str, ...], uses: int) -> None:
    with pytest.raises(ConfigError):
        Invitees(names, uses)


def test_a_take_over_believes_only_what_is_signed_in_a_peers_folder(
    run: RunDir, tmp_path: Path
) -> None:
    peer = Folder(tmp_path / "peer")
    peer.replace(peer_state.MANIFEST_FILE, run.manifest().to_bytes())
    peer.replace(peer_state.RUN_KEY_FILE, run.run_key().public)
    successor = RunDir(tmp_path / "successor")
    Folder(successor.root).replace(run.run_key_file.name, run.run_key_file.read_bytes())

    async def scenario() -> None:
        async with serve(run) as server:
            alice = connect(server, single_use_invite(run), Keypair.generate())
            await alice.join(Role.TRAINER, PROCESS, "alice")
            await alice.close()
            signed_log = server.service.signed_log
        fragment_state = next(iter(signed_log.state.fragment_states.values()))
        invented = PendingChange(replace(fragment_state, weights=compute_digest(b"invented")), None)
        initial = run.manifest().initial_checkpoint
        files = tuple(FragmentFiles(name, ((1, digest),)) for name, digest in initial.items())
        peer.replace(STATE_FILE, ReplicaState(signed_log.tail, files[1:]).to_bytes())
        with pytest.raises(ConfigError, match="only some"):
            take_over(successor, peer.root)
        state = ReplicaState(signed_log.tail, files, pending=(invented,))

        *earlier, last = signed_log.tail
        forged = replace(state, entries=(*earlier, bytes(SIGNATURE_BYTES) + last[SIGNATURE_BYTES:]))
        peer.replace(STATE_FILE, forged.to_bytes())
        with pytest.raises(IntegrityError):
            take_over(successor, peer.root)
        assert not successor.host.exists()

        peer.replace(STATE_FILE, state.to_bytes())
        take_over(successor, peer.root)
        assert read_replica_state(Folder(successor.host)) == replace(state, pending=())

    run_scenario(scenario())
