"""Tests the ways in which a peer leaves a run: signals, revocation, and a loss that diverges."""

import signal
from pathlib import Path

import psutil
import pytest

from tests.support.altered import altered
from tests.support.processes import LocalCluster

pytestmark = pytest.mark.timeout(200)

EXIT_REFUSED = 4
EXIT_PREEMPTED = 10
EXIT_INTERRUPTED = 130


@pytest.mark.trial
def test_signals_end_a_peer_promptly_and_it_can_rejoin(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        host = cluster.host(cluster.init()).start()
        invite = cluster.invite_of(host)
        interrupted = cluster.peer("join", invite, "interrupted").start()
        terminated = cluster.peer("join", invite, "terminated").start()
        impatient = cluster.peer("join", invite, "impatient").start()
        cluster.wait_for_deltas(invite, "interrupted", "terminated", "impatient")

        assert interrupted.interrupt() < 10.0, interrupted.tail()
        assert interrupted.last_json()["reason"] == "Ctrl-C"
        assert terminated.interrupt(signal.SIGTERM, code=EXIT_PREEMPTED) < 10.0, terminated.tail()
        assert terminated.last_json()["reason"] == "SIGTERM"

        # A second Ctrl-C ends a peer at once. The code is 0 if it had left by then.
        impatient.signal(signal.SIGINT)
        impatient.signal(signal.SIGINT)
        assert impatient.exit_code(30) in (0, EXIT_INTERRUPTED)

        # The host learns of a departure at once, not when the lease expires.
        peers = cluster.peers_by_name(invite)
        assert peers["interrupted"]["is_live"] is False
        assert peers["terminated"]["is_live"] is False

        interrupted.start()
        cluster.wait_for_deltas(invite, "interrupted")
        interrupted.interrupt()

        # Ctrl-C also works before the training has begun.
        early = cluster.peer("join", invite, "early").start()
        cluster.wait_for("the peer's state directory", (tmp_path / "early").exists)
        early.signal(signal.SIGINT)
        assert early.exit_code(30) in (0, EXIT_INTERRUPTED)

        assert host.interrupt() < 5.0, host.tail()
        cluster.assert_nothing_left()


@pytest.mark.trial
def test_sigterm_to_all_processes_merges_the_last_steps_or_says_that_it_cannot(
    tmp_path: Path,
) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init("rounds.inner_steps=10000")  # so the last exchange is the only one
        host = cluster.host(run).start()
        invite = cluster.invite_of(host)
        anna = cluster.peer("join", invite, "anna").start()
        ben = cluster.peer("join", invite, "ben").start()

        def have_both_trained() -> bool:
            return sum(peer["num_steps"] > 0 for peer in cluster.status(invite)["peers"]) == 2

        cluster.wait_for("steps of both peers", have_both_trained)
        assert not cluster.status(invite)["contributed"]
        for child in psutil.Process(anna.process.pid).children(recursive=True):
            child.terminate()
        anna.interrupt(signal.SIGTERM, deadline_s=60, code=EXIT_PREEMPTED)
        assert "anna" in cluster.status(invite)["contributed"]
        assert "not merged" not in anna.err

        host.kill()
        ben.interrupt(signal.SIGTERM, code=EXIT_PREEMPTED)
        assert "not merged" in ben.err


@pytest.mark.trial
def test_revoked_peers_and_invites_stay_out(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        run = cluster.init()
        host = cluster.host(run).start()
        invite = cluster.invite_of(host)
        good = cluster.peer("join", invite, "good").start()
        bad = cluster.peer("join", invite, "bad").start()
        cluster.wait_for_deltas(invite, "good", "bad")

        bad_id = cluster.peers_by_name(invite)["bad"]["peer"]
        assert cluster.run("revoke", run.root, bad_id)["ok"] is True
        assert bad.exit_code() == EXIT_REFUSED, bad.tail()
        assert "revoked" in bad.last_json()["error"]

        issued = cluster.run("invite", run.root, "--uses", "5")
        cluster.run("revoke", run.root, issued["token"])
        late = cluster.peer("join", issued["invite"], "late").start()
        assert late.exit_code() == EXIT_REFUSED, late.tail()
        assert "revoked this invite" in late.last_json()["error"]

        # A revocation is in the log, so it survives a restart of the host.
        host.interrupt()
        cluster.restart_host(host, run, invite)
        cluster.wait_for_deltas(invite, "good")
        assert bad.start().exit_code() == EXIT_REFUSED, bad.tail()

        good.interrupt()
        host.interrupt()
        cluster.assert_nothing_left()


@pytest.mark.trial
def test_a_peer_with_one_nan_batch_continues_from_the_runs_weights(tmp_path: Path) -> None:
    with LocalCluster(tmp_path) as cluster:
        host = cluster.host(cluster.init("admission.mode=open")).start()
        invite = cluster.invite_of(host)
        healthy = cluster.peer("join", invite, "healthy").start()
        broken = cluster.peer("join", invite, "broken")
        broken.module = altered(nan_steps="30-30")
        broken.start()
        cluster.wait_for("the warning", lambda: "continues from the run's weights" in broken.err)
        cluster.wait_for_deltas(invite, "healthy", "broken")
        assert cluster.status(invite)["loss"] < 6
        for command in (broken, healthy, host):
            command.interrupt()
        cluster.assert_nothing_left()


@pytest.mark.slow
@pytest.mark.parametrize("command", [["store"], ["join", "--ranks=2"]], ids=" ".join)
def test_sigterm_has_its_own_exit_code_in_every_kind_of_peer(
    tmp_path: Path, command: list[str]
) -> None:
    with LocalCluster(tmp_path) as cluster:
        invite = cluster.invite_of(cluster.host(cluster.init()).start())
        peer = cluster.peer(command[0], invite, "anna", *command[1:]).start()
        if command[0] == "join":
            cluster.wait_for("a step", lambda: ": loss" in peer.err, 150)
        else:
            cluster.wait_for("the peer", lambda: peer.events("service-connected"))
        peer.interrupt(signal.SIGTERM, deadline_s=60, code=EXIT_PREEMPTED)
        assert (peer.last_json()["ok"], peer.last_json()["exit_code"]) == (False, EXIT_PREEMPTED)
        assert "restarting" not in peer.err
