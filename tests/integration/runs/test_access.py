"""Credentials stay valid as long as their run does. These tests use a real service on loopback."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Coroutine
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest

from decentra.auth.credentials import TrustChain, token_of
from decentra.auth.invite import Invite
from decentra.auth.keys import Keypair
from decentra.averaging.client import AveragingClient
from decentra.errors import ConfigError, LogBehind, Refused
from decentra.host.app import current_invite
from decentra.host.service import RunningService, averaging_service, service_identity
from decentra.protocol.messages import Hello, Role
from decentra.runs.run_dir import DAY_S, RunDir
from tests.recorder import Recorder
from tests.runs import scratch_run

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
    return run.make_invite(uses=1, days=days, bootstrap=(), services=())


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
            session = await alice.attend(trainer_hello(key, "alice"))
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
            await trainer.command(run.run_key(), "revoke", token_of(invite).id)
            with pytest.raises(Refused, match="revoked"):
                await trainer.attend(trainer_hello(trainer_key, "ben"))

            await trainer.command(run.run_key(), "revoke", observer_key.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await observer.status()
            await asyncio.gather(observer.close(), trainer.close())

    run_scenario(scenario())


def test_a_restored_host_takes_a_returning_peers_log_before_it_admits_the_peer(
    run: RunDir, tmp_path: Path
) -> None:
    """A new admission would be the host's first own entry, and the peer's would no longer fit."""

    async def scenario() -> None:
        key = Keypair.generate()
        backup = RunDir(tmp_path / "backup")
        async with serve(run):
            pass
        shutil.copytree(run.root, backup.root)

        async with serve(run) as server:
            client = connect(server, single_use_invite(run), key)
            await client.join(Role.TRAINER, "first", "alice")
            entries = await client.log()
            await client.close()

        async with serve(backup) as server:
            client.addresses = (f"127.0.0.1:{server.port}",)
            await client.join(Role.TRAINER, "second", "alice", is_returning=True)
            hello = Hello(key.peer_id, "second", Role.TRAINER, "alice", position=len(entries))
            with pytest.raises(LogBehind):
                await client.attend(hello)
            assert await client.restore(entries) == len(entries)
            await client.close()

    run_scenario(scenario())


def test_a_peer_that_a_restored_host_forgot_returns_with_its_used_invite(run: RunDir) -> None:
    async def scenario() -> None:
        key = Keypair.generate()
        async with serve(run) as server:
            client = connect(server, single_use_invite(run), key)
            await client.join(Role.TRAINER, PROCESS, "alice")
            # This happens after a checkpoint from a peer's copy of the log, which lists no peers.
            del server.service.coordinator.peers[key.peer_id]
            session = await client.attend(trainer_hello(key, "alice"))
            await asyncio.gather(session.close(), client.close())

    run_scenario(scenario())


def test_a_host_needs_the_run_key_only_to_sign_a_new_certificate(
    run: RunDir, tmp_path: Path
) -> None:
    manifest = run.manifest()
    first_identity = service_identity(run, manifest)
    run_key = run.run_key_file.read_bytes()

    other_run, _ = scratch_run(tmp_path / "other", TINY_MODEL)
    run.run_key_file.write_bytes(other_run.run_key_file.read_bytes())
    with pytest.raises(ConfigError, match="not the key this run began with"):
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


def test_a_restarted_host_prints_the_same_invite_unless_something_changed(run: RunDir) -> None:
    service_identity(run, run.manifest())  # creates the host's folder
    bootstrap = ("/ip4/127.0.0.1/tcp/1",)
    service = ("127.0.0.1:2",)
    first = current_invite(run, 3, bootstrap, service)
    assert current_invite(run, 3, bootstrap, service) == first
    assert run.invite() == first
    assert current_invite(run, 3, bootstrap, ("127.0.0.1:3",)) != first

    second = current_invite(run, 5, bootstrap, service)
    assert token_of(second).uses == 5
    assert current_invite(run, 5, bootstrap, service, revoked={token_of(second).id}) != second
