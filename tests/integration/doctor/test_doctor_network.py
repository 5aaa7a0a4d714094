"""The doctor against a real service and bootstrap node: healthy, gone, or impersonated."""

import asyncio
import time
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import torch

from decentra.cli.doctor import resolve_state_dir
from decentra.config import Manifest, PeerConfig
from decentra.doctor import network
from decentra.doctor.diagnose import diagnose
from decentra.doctor.finding import Finding, Level, exit_code
from decentra.errors import ExitCode
from decentra.gossip.p2p.node import MAX_CLOCK_SKEW_S, GossipNode
from decentra.host.service import averaging_service
from decentra.protocol.auth.credentials import Token
from decentra.protocol.auth.invite import Invite, parse_invite
from decentra.protocol.auth.keys import Keypair, save_key
from decentra.runs.peer_state import state_dir
from decentra.runs.run_dir import expiry_after
from tests.integration.averaging.interception import man_in_the_middle
from tests.support.in_process import decentra
from tests.support.runs import scratch_run

torch.set_num_threads(1)

DEADLINE_S = 100.0
SMALL_MODEL = (
    "model.config.hidden_size=16",
    "model.config.num_hidden_layers=1",
    "model.config.num_attention_heads=1",
    "model.config.num_key_value_heads=1",
    "model.config.head_dim=16",
    "model.config.moe_intermediate_size=8",
    "model.config.num_experts=2",
)


def run_with_deadline[T](coroutine: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(asyncio.wait_for(coroutine, DEADLINE_S))


def by_check(findings: list[Finding]) -> dict[str, Finding]:
    return {finding.check: finding for finding in findings}


@dataclass(frozen=True)
class ServedRun:
    manifest: Manifest
    service: str
    invite: Invite


@asynccontextmanager
async def serve_run(
    root: Path,
    *,
    bootstrap: str = "/ip4/127.0.0.1/tcp/9",
    invite_days: float = 1.0,
    copied_manifest: Manifest | None = None,
) -> AsyncIterator[ServedRun]:
    """Creates a run with a new run key, and starts its averaging service."""
    run, manifest = scratch_run(root / "run", SMALL_MODEL)
    if copied_manifest is not None:
        manifest = copied_manifest
        (run.root / "manifest.json").write_bytes(manifest.to_bytes())
    events = network.DiscardedEvents()
    async with averaging_service(run, manifest, "127.0.0.1:0", events) as running:
        service = f"127.0.0.1:{running.port}"
        token = Token(uses=3, expires_at_s=expiry_after(invite_days))
        invite = run.make_invite(token, bootstrap=(bootstrap,), services=(service,))
        yield ServedRun(manifest, service, invite)


@asynccontextmanager
async def bootstrap_node(root: Path) -> AsyncIterator[str]:
    """Runs a bootstrap node, and yields its multiaddress."""
    node = await GossipNode.start(
        root / "bootstrap.key",
        listen=("/ip4/127.0.0.1/tcp/0",),
        events=network.DiscardedEvents(),
    )
    try:
        yield node.addresses[0]
    finally:
        await node.close()


def without_peer_id(multiaddress: str) -> str:
    return multiaddress.split("/p2p/")[0]


@pytest.mark.slow
def test_a_run_is_healthy_and_then_unreachable_when_its_host_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("https_proxy", "")

    async def scenario() -> tuple[Invite, list[Finding], list[Finding]]:
        async with bootstrap_node(tmp_path) as bootstrap:
            async with serve_run(tmp_path, bootstrap=bootstrap) as served:
                healthy = await diagnose(tmp_path / "state", served.invite)
        gone = await diagnose(tmp_path / "state", served.invite)
        return served.invite, healthy, gone

    invite, healthy, gone = run_with_deadline(scenario())
    assert [finding for finding in healthy if finding.level is not Level.OK] == []
    assert exit_code(healthy) is ExitCode.OK
    checks = by_check(healthy)
    bootstrap_address = without_peer_id(invite.bootstrap[0])
    assert checks["bootstrap"].detail.startswith(f"{bootstrap_address} is 12D3KooW")
    assert "the run key signed its TLS certificate" in checks["averaging service"].detail
    assert {"clock", "invite", "memory for this run", "p2p node"} <= checks.keys()
    assert not any(check.startswith("port ") for check in checks), "a peer needs no fixed port"

    assert exit_code(gone) is ExitCode.UNREACHABLE
    problems = [finding for finding in gone if finding.level is not Level.OK]
    assert by_check(problems).keys() == {"bootstrap", "averaging service"}
    for problem in problems:
        assert problem.level is Level.UNREACHABLE
        assert "127.0.0.1" in problem.detail
        assert "organiser" in problem.fix


def test_a_bootstrap_node_with_another_id_fails_unless_a_second_one_works(tmp_path: Path) -> None:
    async def scenario() -> list[Finding]:
        async with bootstrap_node(tmp_path) as address, network.probe_node() as (node, _):
            wrong_address = f"{without_peer_id(address)}/p2p/{Keypair.generate().peer_id}"
            findings = await network.check_bootstrap((wrong_address,), node)
            findings += await network.check_bootstrap((wrong_address, address), node)
        return findings

    wrong_alone, wrong_of_two, right_of_two = run_with_deadline(scenario())
    assert wrong_alone.level is Level.UNREACHABLE
    assert "is not the node listed in the invite" in wrong_alone.detail
    assert wrong_of_two.level is Level.WARN
    assert right_of_two.level is Level.OK


def test_a_service_under_another_run_key_and_a_man_in_the_middle_fail(tmp_path: Path) -> None:
    async def check(invite: Invite, service: str) -> Finding:
        findings, _ = await network.check_service(replace(invite, services=(service,)))
        return by_check(findings)["averaging service"]

    async def scenario() -> list[Finding]:
        async with (
            serve_run(tmp_path / "genuine") as genuine,
            serve_run(tmp_path / "copy", copied_manifest=genuine.manifest) as copy,
            man_in_the_middle(genuine.service, tmp_path) as middle,
        ):
            services = (copy.service, middle, genuine.service)
            return [await check(genuine.invite, service) for service in services]

    other_key, intercepted, genuine = run_with_deadline(scenario())
    assert other_key.level is Level.FAIL
    assert "no valid certificate signed by the run key" in other_key.detail
    assert intercepted.level is Level.FAIL
    assert "the connection is intercepted" in intercepted.detail
    assert "do not join" in intercepted.fix
    assert exit_code([intercepted]) is ExitCode.FAILED
    assert genuine.level is Level.OK


def test_a_wrong_clock_and_an_expired_invite_fail(tmp_path: Path) -> None:
    async def scenario() -> tuple[Finding, Finding]:
        async with serve_run(tmp_path, invite_days=1 / 24) as served:
            early, _ = await network.check_service(served.invite, wall_s=time.time() - 60)
            late, _ = await network.check_service(served.invite, wall_s=time.time() + 7200)
        return by_check(early)["clock"], by_check(late)["invite"]

    clock, invite = run_with_deadline(scenario())
    assert clock.level is Level.FAIL
    assert clock.detail.startswith("60")
    assert "behind" in clock.detail
    assert invite.level is Level.FAIL
    assert "expired" in invite.detail


def test_the_tolerated_clock_skew_is_that_of_the_dht() -> None:
    assert network.MAX_CLOCK_SKEW_S == MAX_CLOCK_SKEW_S


def test_the_command_prints_json_and_exits_with_3_when_nobody_answers(tmp_path: Path) -> None:
    async def invite_to_stopped_run() -> str:
        async with serve_run(tmp_path) as served:
            return served.invite.encode()

    invite_file = tmp_path / "invite"
    invite_file.write_text(run_with_deadline(invite_to_stopped_run()) + "\n")
    result = decentra("doctor", str(invite_file), "--json", "--dir", str(tmp_path / "state"))
    assert result.code == 3, result.err
    assert result.json["exit_code"] == 3
    assert not result.json["ok"]

    checks = result.json["checks"]
    unreachable = {check["check"] for check in checks if check["level"] == "unreachable"}
    assert unreachable == {"bootstrap", "averaging service"}
    for check in checks:
        assert bool(check["fix"]) is (check["level"] != "ok")


def test_the_command_prints_the_fix_for_a_problem(tmp_path: Path) -> None:
    key_file = tmp_path / "identity.key"
    save_key(key_file, Keypair.generate())
    key_file.chmod(0o644)
    result = decentra("doctor", "--dir", str(tmp_path))
    assert result.code == 1, result.err
    assert "chmod 600" in result.out


@pytest.mark.parametrize("name", ["peer", "second"])
def test_the_checked_state_directory_is_the_one_that_join_uses(name: str, tmp_path: Path) -> None:
    invite = parse_invite(Invite(Manifest(name="x").run_id(), bytes(32)).encode())
    used_by_join = state_dir(invite.run_id, PeerConfig(name=name))
    assert resolve_state_dir(invite, name, None) == used_by_join
    assert resolve_state_dir(invite, name, tmp_path) == tmp_path
