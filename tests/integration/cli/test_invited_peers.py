"""`decentra invite` and `decentra host` with a real host: who is awaited, and who may read."""

import json
import re
import shlex
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import urlopen

import psutil
import pytest

from decentra.protocol.auth.invite import parse_invite
from decentra.runs.run_dir import RunDir
from tests.integration.cli.bad_input import REFUSED, USAGE, decentra
from tests.support.command_line import loopback_options
from tests.support.processes import Command, LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


def start_host(cluster: LocalCluster, run: RunDir, *options: str) -> tuple[Command, str]:
    arguments = ["host", str(run.root), *loopback_options(), "--json", *options]
    host = cluster.command(f"host-{len(cluster.commands)}", *arguments).start()
    return host, cluster.invite_of(host)


def invite_on_organisers_page(host: Command) -> str:
    with urlopen(host.last_json()["organiser_page"] + "invite", timeout=60) as response:
        return str(json.load(response)["invite"])


def start_storage(cluster: LocalCluster, run: RunDir, invite: str, name: str) -> None:
    cluster.peer("store", invite, name).start()
    cluster.wait_for(name, lambda: name in cluster.peers_by_name(str(run.root)))


def test_a_sync_run_waits_for_invitees_whether_or_not_its_host_is_running(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init(mode="sync")

        def waits_for() -> str:
            return str(cluster.status(str(run.root))["waits_for"])

        host, _ = start_host(cluster, run, "--invite", "anna")
        assert "Each round waits for ben" in decentra("invite", run.root, "ben").err
        cluster.run("invite", run.root, "olga", "--role", "observer")
        assert "ben (not joined yet)" in waits_for()
        assert "olga" not in waits_for()

        host.kill()
        assert "waits for cleo after its next start" in decentra("invite", run.root, "cleo").err
        cluster.run("invite", run.root, "dora", "--days", "0")
        host, _ = start_host(cluster, run)
        assert "anna, ben, " in host.last_json()["waits_for"]
        assert "cleo" in host.last_json()["waits_for"]
        cluster.wait_for("cleo", lambda: "cleo (not joined yet)" in waits_for())
        cluster.wait_for("the expiry", lambda: "dora" not in waits_for())
        assert list(run.invitees.iterdir()) == [run.members_note]


def test_a_spent_invite_works_only_on_the_machine_that_spent_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init()
        host, invite = start_host(cluster, run)
        assert not invite_on_organisers_page(host)
        start_storage(cluster, run, invite, "anna")
        for command in (["status"], ["history"], ["show"], ["pull", tmp_path / "stolen"]):
            decentra(command[0], invite, *command[1:]).refused(REFUSED, "used up", "observer")
        observer = cluster.run("invite", run.root, "--role", "observer")["invite"]
        cluster.run("pull", observer, tmp_path / "observed")

        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
        assert "anna" in cluster.peers_by_name(invite)
        cluster.run("pull", invite, tmp_path / "own")

        # Without the run key, the host's folder has only the spent invite.
        host.kill()
        run.run_key_file.unlink()
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "server"))
        port = run.service_port().port
        arguments = ["host", str(run.root), *loopback_options(service_port=port), "--json"]
        keyless = cluster.command("keyless", *arguments)
        keyless.env["XDG_STATE_HOME"] = str(tmp_path / "server")
        cluster.wait_for("the host", keyless.start().last_json)
        cluster.wait_for("the status", lambda: decentra("status", run.root).code == 0)


def test_an_open_run_prints_an_invite_for_everyone(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init("admission.mode=open")
        host, invite = start_host(cluster, run)
        assert invite_on_organisers_page(host) == invite
        for name in ("anna", "ben"):
            start_storage(cluster, run, invite, name)
        assert cluster.run("invite", run.root)["invite"] == invite
        assert parse_invite(decentra("show", run.root).out).encode() == invite
        assert parse_invite(cluster.run("invite", run.root, "cleo")["invite"]).token
        decentra("revoke", run.root, invite).refused(USAGE, "open run")


def test_revoking_a_shared_invite_asks_before_it_removes_peers(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init()
        _, invite = start_host(cluster, run, "--uses", "20")
        start_storage(cluster, run, invite, "ada")

        def absence() -> str:
            return cluster.peers_by_name(str(run.root))["ada"]["absence"]

        asked = decentra("revoke", run.root, invite)
        asked.refused(USAGE, "nothing has changed", "--yes")
        assert "1 peer that joined with it: ada" in asked.err
        (suggested,) = re.findall(r"^    decentra (.+)", asked.err, re.MULTILINE)
        assert "stay: ada" in decentra(*shlex.split(suggested)).out
        assert "stay: ada" in decentra("invite", run.root, "--close", invite).out
        assert absence() != "revoked"
        cluster.run("revoke", run.root, invite, "--yes")
        assert absence() == "revoked"
        decentra("admission", run.root).refused(USAGE, "--close or --open")


def test_the_page_listens_on_loopback_unless_its_own_option_says_otherwise(tmp_path: Path) -> None:
    def page_address(host: Command) -> str:
        url = urlsplit(host.last_json()["page"])
        sockets = psutil.Process(host.process.pid).net_connections()
        (address,) = {each.laddr.ip for each in sockets if each.laddr.port == url.port}
        assert url.hostname == address
        return str(address)

    with LocalCluster(tmp_path) as cluster:
        run = cluster.init()
        host, _ = start_host(cluster, run, "--address", "localhost", "--page-port", "0")
        assert page_address(host) == "127.0.0.1"
        host.kill()
        host, _ = start_host(cluster, run, "--page-listen", "127.0.0.2", "--page-port", "0")
        assert page_address(host) == "127.0.0.2"
