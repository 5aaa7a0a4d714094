"""A peer whose state directory is locked, unwritable, damaged or copied."""

import shutil
from pathlib import Path

import pytest

from decentra.runtime.event_loop import locked_dir
from tests.integration.cli.bad_input import ANY_LOOPBACK_PORT, REFUSED, USAGE, HostedRun, join
from tests.support.command_line import data_options

pytestmark = pytest.mark.timeout(180)


@pytest.fixture(scope="module")
def used_state_dir(hosted: HostedRun, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The state directory of a peer that has trained and left."""
    state_dir = tmp_path_factory.mktemp("used") / "peer"
    result = join(hosted.invite, state_dir, max_steps=40)
    assert result.code == 0, result.err
    return state_dir


def damage(path: Path, kind: str) -> None:
    content = bytearray(path.read_bytes())
    if kind == "truncated":
        del content[len(content) // 2 :]
    elif kind == "flipped":
        content[-9] ^= 1
    else:
        content.clear()
    path.write_bytes(content)


@pytest.mark.slow
def test_a_state_directory_belongs_to_one_process(hosted: HostedRun, tmp_path: Path) -> None:
    with locked_dir(tmp_path / "peer"):
        result = join(hosted.invite, tmp_path / "peer")
    result.refused(USAGE, "in use by another process", "--dir")


def test_an_unwritable_state_directory_is_named(hosted: HostedRun) -> None:
    state_dir = Path("/proc/decentra-test/peer")
    join(hosted.invite, state_dir).refused(USAGE, str(state_dir), "choose another with --dir")


def test_a_file_in_place_of_the_state_directory_is_named(hosted: HostedRun, tmp_path: Path) -> None:
    state_dir = tmp_path / "peer"
    state_dir.write_text("in the way")
    join(hosted.invite, state_dir).refused(USAGE, str(state_dir), "--dir")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("state", "truncated"),
        ("state", "empty"),
        ("blobs", "flipped"),
        ("known-peers.json", "truncated"),
        ("manifest.json", "truncated"),
        ("credentials", "flipped"),
    ],
)
def test_a_peer_recovers_from_a_damaged_file(
    name: str, kind: str, hosted: HostedRun, used_state_dir: Path, tmp_path: Path
) -> None:
    state_dir = Path(shutil.copytree(used_state_dir, tmp_path / "peer"))
    target = state_dir / name
    files = list(target.iterdir()) if target.is_dir() else [target]
    for file in files:
        damage(file, kind)

    result = join(hosted.invite, state_dir, max_steps=30)
    assert result.code == 0, result.err
    assert "Traceback" not in result.err
    assert result.json["num_steps"] >= 30
    assert all(result.json["weights"].values())


@pytest.mark.slow
def test_a_damaged_identity_is_never_replaced(
    hosted: HostedRun, used_state_dir: Path, tmp_path: Path
) -> None:
    state_dir = Path(shutil.copytree(used_state_dir, tmp_path / "peer"))
    key_file = state_dir / "identity.key"
    damage(key_file, "truncated")
    damaged_key = key_file.read_bytes()
    join(hosted.invite, state_dir).refused(USAGE, "identity.key", "68-byte", "restore it")
    assert key_file.read_bytes() == damaged_key


@pytest.mark.slow
def test_a_copied_identity_is_refused_while_its_owner_runs(
    hosted: HostedRun, used_state_dir: Path, tmp_path: Path
) -> None:
    owner_dir = shutil.copytree(used_state_dir, tmp_path / "owner")
    options = ["--dir", str(owner_dir), "--listen", ANY_LOOPBACK_PORT, "--log-json"]
    options += data_options(tmp_path)
    owner = hosted.world.command("owner", "join", hosted.invite, *options).start()
    try:
        hosted.world.wait_for("the owner trains", lambda: owner.events("training"))
        copy_dir = Path(shutil.copytree(used_state_dir, tmp_path / "copy"))
        result = join(hosted.invite, copy_dir, "--wait", "1")
        result.refused(REFUSED, "in use by a running process", "its own state directory")
    finally:
        owner.kill()
