"""An invite names its peer and its state directory, and nobody becomes somebody else."""

from pathlib import Path

import pytest

from decentra.config import PeerConfig
from decentra.config.resolve import resolve
from decentra.errors import InviteError
from decentra.host.app import make_invites
from decentra.host.invites import Invitees
from decentra.ids import RunId
from decentra.protocol.auth.credentials import Token, sign_token
from decentra.protocol.auth.invite import Invite
from decentra.protocol.auth.keys import Keypair
from decentra.protocol.modes import new_run_state
from decentra.runs.cache import model_folder, peers_folder
from decentra.runs.identity import identify
from decentra.runs.peer_state import state_dir
from decentra.runs.run_dir import read_invite
from tests.support.runs import scratch_run

KEY = Keypair.generate()
RUN = RunId("ab" * 32)


def invite_for(name: str, run: RunId = RUN) -> str:
    token = sign_token(KEY, run, Token(1, 0, name=name))
    return Invite(run, KEY.public, token=token).encode()


@pytest.mark.parametrize("name", ["anna", "model", "../model", "/etc"])
def test_each_name_has_a_state_directory_of_its_own(name: str) -> None:
    _, config = identify(invite_for(name), PeerConfig())
    _, other = identify(invite_for("ben"), PeerConfig())
    folder = state_dir(RUN, config)
    assert folder.parent == peers_folder(RUN)
    assert folder not in (state_dir(RUN, other), model_folder(RUN))


def test_a_name_chooses_among_several_invites() -> None:
    bens = invite_for("ben")
    message = f"for anna:\n{invite_for('anna')}\n\nfor ben:\n{bens}\n\n> {bens}"
    invite, config = identify(message, PeerConfig(name="Ben"))
    assert (invite.encode(), config.name) == (bens, "ben")
    with pytest.raises(InviteError, match="got 2, for anna, ben; choose yours with --name"):
        identify(message, PeerConfig())


def test_a_peer_takes_no_invite_of_another_name() -> None:
    with pytest.raises(InviteError, match="expected an invite for ben, got one for anna"):
        identify(invite_for("anna"), PeerConfig(name="ben"))
    assert identify(invite_for(""), PeerConfig(name="ben"))[1].name == "ben"


def test_a_reader_takes_several_invites_only_of_one_run() -> None:
    assert read_invite(f"{invite_for('anna')} {invite_for('ben')}").run_id == RUN
    with pytest.raises(InviteError, match="different runs"):
        read_invite(f"{invite_for('anna')} {invite_for('ben', RunId('cd' * 32))}")


def test_a_runs_folder_stands_for_the_invite_that_its_host_printed(tmp_path: Path) -> None:
    run, _ = scratch_run(tmp_path / "run", [])
    state = new_run_state(resolve(run.manifest()))
    printed = make_invites(run, Invitees(("anna", "ben")), state, (), ("example.org:7411",))
    make_invites(run, Invitees(), state, (), ("example.org:7411",))  # a restart without --invite
    invite, config = identify(str(run.root), PeerConfig(name="Ben"))
    assert (invite.token, config.name) == (printed["ben"].token, "ben")
    assert invite.services[0] == "127.0.0.1:7411"

    uninvited, _ = identify(str(run.root), PeerConfig(name="cleo"))
    assert uninvited.token not in [each.token for each in printed.values()]
