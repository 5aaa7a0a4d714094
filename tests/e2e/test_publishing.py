"""A host publishes the model that `pull` would give, also after a rollback and a restart."""

import json
import os
from pathlib import Path
from urllib.request import urlopen

import pytest

from decentra.host.publishing import DONE_FILE
from tests.support.hub_uploads import accept_uploads
from tests.support.in_process import decentra
from tests.support.processes import LocalCluster

DEADLINE_S = 180.0


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_final_model_replaces_rounds_that_were_rolled_back(tmp_path: Path) -> None:
    with accept_uploads() as hub, LocalCluster(tmp_path) as cluster:
        run = cluster.init("stop.peers=1", mode="sync")
        host = cluster.host(run, "--export-every=4")
        invite = cluster.invite_of(host.start())
        anna = cluster.peer("join", invite, "anna", "--through-host").start()
        cluster.wait_for("an export", lambda: host.events("published"), DEADLINE_S)
        anna.interrupt()
        cluster.run("rollback", run.root, "--to=1", "--yes")
        cluster.run("stop", run.root)
        cluster.wait_for("the end", lambda: cluster.status(invite)["is_over"], poll_s=0.5)
        host.interrupt()

        hub.log_in(host)
        cluster.restart_host(host, run, invite, "--push-to-hub=anna/model")
        final = "checkpoint-000001-rollback-1-final"
        cluster.wait_for("the upload", lambda: final in hub.tags, DEADLINE_S)
        cluster.run("pull", run.root, tmp_path / "model")
    uploaded = hub.commits[hub.tags[final]]["model.safetensors"]
    assert uploaded == (tmp_path / "model/model.safetensors").read_bytes()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_late_revocation_and_a_public_repository_reach_the_card_and_the_page(
    tmp_path: Path,
) -> None:
    with accept_uploads() as hub, LocalCluster(tmp_path) as cluster:
        run = cluster.init("stop.peers=1", "stop.rounds=2", "stop.epochs=1", mode="sync")
        host = cluster.host(run, "--push-to-hub=anna/model", "--page-port=0")
        hub.log_in(host)
        invite = cluster.invite_of(host.start())
        cluster.peer("join", invite, "anna", "--through-host").start().wait_for_success(DEADLINE_S)
        final = "checkpoint-000002-final"

        def linked_model() -> object:
            with urlopen(host.last_json()["page"] + "run") as response:
                return json.load(response)["join"]["hub_model"]

        first_commit = cluster.wait_for("the upload", lambda: hub.tags.get(final), DEADLINE_S)
        assert linked_model() is None
        hub.is_private = False
        cluster.run("revoke", run.root, "anna")
        cluster.wait_for("a new tag", lambda: hub.tags.get(final, first_commit) != first_commit)
        assert b"revoked anna" in hub.commits[hub.tags[final]]["README.md"]
        link = cluster.wait_for("the link", linked_model)
        assert link == {"url": f"{hub.endpoint}/anna/model", "is_final": True}
        host.interrupt()

        (tmp_path / "other").mkdir()
        other = LocalCluster(tmp_path / "other").init()
        second = cluster.host(other, "--push-to-hub=anna/model", name="second")
        hub.log_in(second)
        second.start()
        cluster.wait_for("a refusal before round 1", lambda: "another run" in second.err)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_old_exports_are_deleted_on_request_without_the_users_files(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init("stop.peers=1", mode="sync")
        host = cluster.host(run, "--export-every=1", "--keep-exports=1")
        cluster.peer("join", cluster.invite_of(host.start()), "anna", "--through-host").start()
        marks = cluster.wait_for(
            "an export", lambda: list(run.root.glob(f"exports/*/{DONE_FILE}")), DEADLINE_S
        )
        first = marks[0].parent
        (first / "scores.txt").write_text("mine")
        cluster.wait_for("a deletion", lambda: os.listdir(first) == ["scores.txt"], DEADLINE_S)
        assert list(run.root.glob("exports/checkpoint-*/model.safetensors"))


@pytest.mark.parametrize(("name", "cause"), [("a/b/c", "OWNER/NAME"), ("a/b", "hf auth login")])
def test_a_host_that_could_not_upload_does_not_start(
    name: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentra.hub.upload.get_token", lambda: None)
    result = decentra("host", str(tmp_path), "--push-to-hub", name, "--address=127.0.0.1")
    assert result.code == 2
    assert cause in result.err
