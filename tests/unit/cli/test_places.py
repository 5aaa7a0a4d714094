"""Users without a home directory, with one on a disk without locks, and with a terminal that is not
UTF-8.
"""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decentra.cli.commands import app
from decentra.cli.main import is_usable, use_other_home
from decentra.cli.output import print_table
from decentra.runs.run_dir import RunDir
from decentra.runtime.event_loop import locked_dir


def no_locks(_file: object, _operation: int) -> None:
    raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))


def test_which_homes_are_usable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert is_usable(str(tmp_path))
    assert not is_usable("~"), "what a user without an entry in /etc/passwd has"
    assert not is_usable("/nonexistent")
    monkeypatch.setattr(fcntl, "flock", no_locks)
    assert not is_usable(str(tmp_path))
    with locked_dir(tmp_path / "state"):
        assert (tmp_path / "state").is_dir(), "--dir may be on such a disk too"


def test_another_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOME", "/nonexistent")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    for arguments in (["--dir", str(tmp_path / "a")], [f"--dir={tmp_path / 'a'}"]):
        use_other_home(["decentra", "join", "INVITE", *arguments])
        assert os.environ["HOME"] == str(tmp_path / "a")
    assert not capsys.readouterr().err
    for _ in range(2):
        use_other_home(["decentra", "join", "INVITE"])
    assert Path(os.environ["HOME"]).parent == tmp_path
    assert capsys.readouterr().err.count("home directory") == 1


def test_a_terminal_that_is_not_utf8(tmp_path: Path) -> None:
    """In a process of its own, since it is about stdout."""
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1", "HOME": "/nonexistent"}
    code = r"from decentra.cli import main; main.run = lambda: print('Zo\u00eb \u2502\u2500\u253c \u4f60'); main.main()"
    assert (
        subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True).stdout
        == b"Zo\xeb |-+ ?\n"
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_settings_of_other_editors(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('name = "Zo\u00eb"\n', encoding)
    assert (
        CliRunner()
        .invoke(app, ["init", str(tmp_path / "run"), "--from", str(tmp_path / "run.toml")])
        .exit_code
        == 0
    )
    assert RunDir(tmp_path / "run").manifest().name == "Zo\u00eb"


def test_names_are_no_markup(capsys: pytest.CaptureFixture[str]) -> None:
    print_table({"run": "letters [a] [/x]"})
    assert "letters [a] [/x]" in capsys.readouterr().out
