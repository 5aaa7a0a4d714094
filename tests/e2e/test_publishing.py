"""A host publishes the model that `pull` would give, also after a rollback and a restart."""

from pathlib import Path

import pytest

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

        host.env |= hub.variables
        cluster.restart_host(host, run, invite, "--push-to-hub=anna/model")
        final = "checkpoint-000001-rollback-1-final"
        cluster.wait_for("the upload", lambda: final in hub.tags, DEADLINE_S)
        cluster.run("pull", run.root, tmp_path / "model")
    uploaded = hub.commits[hub.tags[final]]["model.safetensors"]
    assert uploaded == (tmp_path / "model/model.safetensors").read_bytes()


@pytest.mark.parametrize(("name", "cause"), [("a/b/c", "OWNER/NAME"), ("a/b", "hf auth login")])
def test_a_host_that_could_not_upload_does_not_start(
    name: str, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentra.hub.upload.get_token", lambda: None)
    result = decentra("host", str(tmp_path), "--push-to-hub", name, "--address=127.0.0.1")
    assert result.code == 2
    assert cause in result.err
