"""The credentials of a run hold as long as it does: a real service on loopback, its key, and peers
that come back after years.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from decentra.auth.credentials import TrustChain, token_of
from decentra.auth.keys import Keypair
from decentra.averaging.client import AveragingClient
from decentra.errors import ConfigError, LogBehind, Refused
from decentra.host.app import current_invite
from decentra.host.service import Running, averaging_service, service_identity
from decentra.protocol.messages import Hello, Role
from decentra.runs.create_pretraining import create
from decentra.runs.run_dir import DAY_S, RunDir
from tests.recorder import Recorder

SMALL = (
    "model.config.hidden_size=16",
    "model.config.num_hidden_layers=1",
    "model.config.num_attention_heads=1",
    "model.config.num_key_value_heads=1",
    "model.config.head_dim=16",
    "model.config.num_experts=2",
)


def run(job: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(60):
            await job

    asyncio.run(bounded())


@pytest.fixture
def made(tmp_path: Path) -> RunDir:
    return create(tmp_path / "run", None, ['name="credentials"', *SMALL])[0]


def client_of(
    run: RunDir,
    service: Running,
    key: Keypair,
    *,
    days: float | None = 1.0,
    wall: Callable[[], float] = time.time,
) -> AveragingClient:
    token = run.make_invite(1, days, bootstrap=(), services=()).token
    return AveragingClient(
        (f"127.0.0.1:{service.port}",),
        TrustChain(run.manifest().run_id(), run.run_key().public),
        key=key,
        token=token,
        wall=wall,
    )


def test_a_peer_comes_back_after_years_though_its_invite_expired(made: RunDir) -> None:
    async def job() -> None:
        alice = Keypair.generate()
        async with averaging_service(made, made.manifest(), "127.0.0.1:0", Recorder()) as service:
            client = client_of(made, service, alice)
            await client.join(Role.TRAINER, "n", "alice")
            await client.close()
            service.service.wall = lambda: time.time() + 1000 * DAY_S
            session = await client.attend(Hello(alice.peer_id, "n", Role.TRAINER, "alice"))
            await client.join(Role.TRAINER, "n", "alice")
            with pytest.raises(Refused, match="expired"):
                await client_of(made, service, Keypair.generate()).join(
                    Role.TRAINER, "n", "mallory"
                )
            late = client_of(made, service, Keypair.generate(), days=None)
            await late.join(Role.TRAINER, "n", "ben")
            await client.command(made.run_key(), "revoke", alice.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await client.join(Role.TRAINER, "n", "alice")
            await asyncio.gather(session.close(), client.close(), late.close())

    run(job())


def test_a_reader_needs_an_invite_to_train_and_loses_its_place_with_it(made: RunDir) -> None:
    async def job() -> None:
        alice, ben = Keypair.generate(), Keypair.generate()
        async with averaging_service(made, made.manifest(), "127.0.0.1:0", Recorder()) as service:
            reader = client_of(made, service, alice)
            await reader.join(Role.OBSERVER, "n", "alice")
            reader._token = b""
            with pytest.raises(Refused, match="invit"):
                await reader.join(Role.TRAINER, "n", "alice")
            client = client_of(made, service, ben)
            await client.join(Role.TRAINER, "n", "ben")
            one = client_of(made, service, ben)._trust.check_token(client._token, 0.0)
            await client.command(made.run_key(), "revoke", one.id)
            with pytest.raises(Refused, match="revoked"):
                await client.attend(Hello(ben.peer_id, "n", Role.TRAINER, "ben"))
            await client.command(made.run_key(), "revoke", alice.peer_id)
            with pytest.raises(Refused, match="revoked"):
                await reader.status()
            await asyncio.gather(reader.close(), client.close())

    run(job())


def test_a_peer_that_starts_again_is_asked_for_its_log_before_a_restored_host_admits_it(
    made: RunDir, tmp_path: Path
) -> None:
    """Its admission was the host's first own entry, after which the entries that the peer had did
    not fit any more.
    """

    async def job() -> None:
        alice, backup = Keypair.generate(), RunDir(tmp_path / "backup")
        async with averaging_service(made, made.manifest(), "127.0.0.1:0", Recorder()):
            pass
        shutil.copytree(made.root, backup.root)
        async with averaging_service(made, made.manifest(), "127.0.0.1:0", Recorder()) as service:
            client = client_of(made, service, alice)
            await client.join(Role.TRAINER, "first", "alice")
            lines = await client.log()
            await client.close()
        async with averaging_service(
            backup, backup.manifest(), "127.0.0.1:0", Recorder()
        ) as service:
            client.addresses = (f"127.0.0.1:{service.port}",)
            await client.join(Role.TRAINER, "second", "alice", is_returning=True)
            with pytest.raises(LogBehind):
                await client.attend(
                    Hello(alice.peer_id, "second", Role.TRAINER, "alice", position=len(lines))
                )
            assert await client.restore(lines) == len(lines)
            await client.close()

    run(job())


def test_a_peer_that_a_restored_host_forgot_comes_back_with_an_invite_that_is_used_up(
    made: RunDir,
) -> None:
    async def job() -> None:
        alice = Keypair.generate()
        async with averaging_service(made, made.manifest(), "127.0.0.1:0", Recorder()) as service:
            client = client_of(made, service, alice)
            await client.join(Role.TRAINER, "n", "alice")
            # as after a checkpoint from a peer's copy, which has no rows
            del service.service.coordinator.peers[alice.peer_id]
            session = await client.attend(Hello(alice.peer_id, "n", Role.TRAINER, "alice"))
            await asyncio.gather(session.close(), client.close())

    run(job())


def test_a_host_needs_the_run_key_once(made: RunDir) -> None:
    identity = service_identity(made, made.manifest())
    key = made.run_key_file.read_bytes()
    made.run_key_file.write_bytes(
        create(made.root.parent / "other", None, SMALL)[0].run_key_file.read_bytes()
    )
    with pytest.raises(ConfigError, match="not the key this run began with"):
        service_identity(made, made.manifest())
    made.run_key_file.unlink()
    again = service_identity(made, made.manifest())
    assert (again.signed_certificate, again.service_key) == (
        identity.signed_certificate,
        identity.service_key,
    )
    (made.host / "tls.pem").unlink()
    with pytest.raises(ConfigError, match=r"start the host where run\.key is"):
        service_identity(made, made.manifest()).check()
    made.run_key_file.write_bytes(key)
    service_identity(made, made.manifest()).check()


def test_a_restart_does_not_use_invites_up(made: RunDir) -> None:
    service_identity(made, made.manifest())  # makes the host's folder
    where = ("/ip4/127.0.0.1/tcp/1", "127.0.0.1:2")
    first = current_invite(made, 3, *where)
    assert current_invite(made, 3, *where) == first == made.invite()
    assert current_invite(made, 3, where[0], "127.0.0.1:3") != first
    second = current_invite(made, 5, *where)
    assert token_of(second).uses == 5
    assert current_invite(made, 5, *where, revoked={token_of(second).id}) != second
