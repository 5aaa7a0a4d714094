"""Private data goes into another run only with consent, and no invite is shown to others."""

from __future__ import annotations

import subprocess
import sys
from itertools import pairwise
from pathlib import Path

from decentra.auth.credentials import NextRun, sign_statement
from decentra.auth.invite import PREFIX, Invite, parse_invite
from decentra.auth.keys import Keypair
from decentra.monitoring.logs import redacted
from decentra.peer.state_dir import save_next_invite
from decentra.protocol.messages import Hello, Role
from tests.adversarial.hosting import hosted, new_run, run_scenario, until
from tests.recorder import Recorder

NEXT_INVITE = Invite("ab" * 32, bytes(32), (), ("127.0.0.1:1",), b"a secret token")


def test_the_order_reaches_peers_after_a_restart_and_never_observers(tmp_path: Path) -> None:
    async def scenario() -> None:
        run = new_run(tmp_path)
        order = sign_statement(
            run.run_key(), run.manifest().run_id(), NextRun(NEXT_INVITE.encode())
        )
        async with hosted(run) as host:
            absent = await host.admit(host.invite(), "absent")
            present = await host.enter(host.invite(), "present")
            await host.order("stop", f"go to {NEXT_INVITE.encode()}")
            await host.order("next", order.hex())
            await until(lambda: present.views and present.views[-1].next_run == order)

        async with hosted(run) as host:
            observer = host.client(token=host.invite(role="observer").token)
            status = await observer.status()
            entries = await observer.log()
            readable = repr([status, entries])
            assert PREFIX not in readable
            assert PREFIX.encode().hex() not in readable

            absent.client = host.client(absent.key, credentials=absent.client.credentials)
            await host.greet(absent, Hello(absent.key.peer_id, "p", Role.TRAINER, "absent"))
            await until(lambda: absent.views)
            assert absent.views[-1].next_run == order

    run_scenario(scenario())


def test_a_peer_takes_the_order_only_from_the_run_key_and_for_this_run(tmp_path: Path) -> None:
    run_key = Keypair.generate()
    invite = Invite("cd" * 32, run_key.public)
    order = NextRun(NEXT_INVITE.encode())
    for forged in (
        NEXT_INVITE.encode().encode(),
        sign_statement(Keypair.generate(), invite.run_id, order),
        sign_statement(run_key, NEXT_INVITE.run_id, order),
    ):
        assert save_next_invite(forged, invite, tmp_path, Recorder()) == ""
    signed = sign_statement(run_key, invite.run_id, order)
    file = Path(save_next_invite(signed, invite, tmp_path, Recorder()))
    assert parse_invite(file.read_text()) == NEXT_INVITE
    assert file.stat().st_mode & 0o077 == 0


def test_a_later_order_does_not_change_the_invite_that_a_peer_joined_with(tmp_path: Path) -> None:
    """With `--dir` all runs have one folder, and the user repeats the command with that file."""
    run_key = Keypair.generate()
    runs = [Invite(digit * 64, run_key.public) for digit in "123"]
    files = []
    for invite, next_invite in pairwise(runs):
        order = sign_statement(run_key, invite.run_id, NextRun(next_invite.encode()))
        files.append(Path(save_next_invite(order, invite, tmp_path, Recorder())))
    assert [parse_invite(file.read_text()) for file in files] == runs[1:]


def test_an_invite_is_hidden_from_the_process_list_and_from_errors(tmp_path: Path) -> None:
    script = (
        "import atexit, psutil; from decentra.cli.main import main; "
        "atexit.register(lambda: print(psutil.Process().cmdline())); main()"
    )
    command = [sys.executable, "-c", script, "status", NEXT_INVITE.encode(), NEXT_INVITE.encode()]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert "'status'" in result.stdout
    assert "argument" in result.stderr
    assert "***" in result.stderr, "the command got the invite"
    assert PREFIX not in result.stdout + result.stderr


def test_invites_are_redacted_from_log_events() -> None:
    fields = {"reason": f"cannot use {NEXT_INVITE.encode()} now"}
    assert redacted(fields) == {"reason": "cannot use *** now"}
