"""The output of commands with `--json`."""

from __future__ import annotations

import math

import pytest

from decentra.cli.output import print_json


def test_numbers_that_json_lacks_become_null(capsys: pytest.CaptureFixture[str]) -> None:
    print_json({"losses": [0.1, math.nan, {"last": -math.inf}], "name": "NaN"})
    assert capsys.readouterr().out == '{"losses": [0.1, null, {"last": null}], "name": "NaN"}\n'
