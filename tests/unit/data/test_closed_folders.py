"""A path in a folder that the user may not enter is not called missing."""

import os
import subprocess
import sys

import pytest

SCRIPT = """
from pathlib import Path
from decentra.data.files import check_locations
from decentra.data.report import RowReport
from decentra.data.rows import read_rows
from decentra.errors import ConfigError
from decentra.hub.download import resolve_model
from decentra.runs.run_dir import RunDir, read_invites

for check in (
    lambda: check_locations(["data/home/chats.jsonl"]),
    lambda: list(read_rows(["data"], RowReport())),
    lambda: RunDir(Path("data/home/run")).manifest(),
    lambda: read_invites("data/home/anna.invite"),
    lambda: resolve_model("data/home/model", with_weights=False),
):
    try:
        check()
    except ConfigError as error:
        print(repr(error))
"""
# Without these capabilities, root obeys the modes of files like any other user.
WITHOUT_PRIVILEGE = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search"]


@pytest.mark.slow
def test_a_closed_folder_is_named(tmp_path):
    (tmp_path / "data/home").mkdir(parents=True, mode=0)
    (tmp_path / "data/notes.txt").write_text("Bees.")
    command = [*WITHOUT_PRIVILEGE * (os.geteuid() == 0), sys.executable, "-c", SCRIPT]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    (tmp_path / "data/home").chmod(0o700)
    assert ["Permission denied" in line for line in result.stdout.splitlines()] == [True] * 5
