"""``decentra init`` chooses settings for the machines that people expect."""

from __future__ import annotations

from pathlib import Path

from typer.testing import CliRunner

from decentra.cli.commands import app
from decentra.config import Manifest, load_toml
from decentra.runs.run_dir import RunDir


def test_init_chooses_a_batch_for_the_number_of_peers_and_packets_for_their_lines(
    tmp_path: Path,
) -> None:
    def made(name: str, *more: str) -> Manifest:
        assert (
            CliRunner().invoke(app, ["init", str(tmp_path / name), "--json", *more]).exit_code == 0
        )
        return RunDir(tmp_path / name).manifest()

    usual, few, many = (
        made("a"),
        made("b", "--peers", "2", "--upload", "1mbit"),
        made("c", "--peers", "50", "--set", "train.batch_size=3"),
    )
    assert [one.train.batch_size for one in (usual, few, many)] == [8, 8, 3]
    assert made("d", "--peers", "4").train.batch_size == 4
    assert (few.rounds.every_s or 0) > 5 * (usual.rounds.every_s or 1)
    assert (usual.codec_name, made("f", "--upload", "50mbit").codec_name) == ("topk256", "int2")
    refused = CliRunner().invoke(app, ["init", str(tmp_path / "e"), "--upload", "10"])
    assert "such as 5mbit" in str(refused.exception)


def test_the_written_rules_can_be_read_again_whatever_their_text(tmp_path: Path) -> None:
    text = 'a "run" \N{ROCKET}'
    assert (
        CliRunner()
        .invoke(app, ["init", str(tmp_path), "--json", "--set", f"description={text}"])
        .exit_code
        == 0
    )
    assert load_toml(Manifest, RunDir(tmp_path).toml).description == text
