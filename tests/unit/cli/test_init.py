"""`decentra init` chooses settings for the expected peers, and reads and writes run.toml."""

from pathlib import Path

import pytest
from torch import nn
from typer.testing import CliRunner

from decentra import Swarm
from decentra.cli.commands import app
from decentra.config import CodecSpec, Manifest, load_toml
from decentra.devices.forecast import uplink_warning
from decentra.runs.run_dir import RunDir


def init(run_dir: Path, *options: str) -> Manifest:
    result = CliRunner().invoke(app, ["init", str(run_dir), *options])
    assert result.exit_code == 0, result.exception
    return RunDir(run_dir).manifest()


@pytest.fixture(scope="module")
def default(tmp_path_factory: pytest.TempPathFactory) -> Manifest:
    return init(tmp_path_factory.mktemp("default"), "--json")


def test_more_peers_get_smaller_batches_unless_the_size_is_set(
    default: Manifest, tmp_path: Path
) -> None:
    assert default.batch_size == 4
    assert init(tmp_path / "two", "--peers", "2").batch_size == 8
    explicit = init(
        tmp_path / "fifty", "--peers", "50", "--set", "sft.per_device_train_batch_size=3"
    )
    assert explicit.batch_size == 3


def test_a_larger_model_gets_other_settings_and_advice_about_the_host(
    default: Manifest, tmp_path: Path
) -> None:
    options = ["--peers", "8", "--set", "model.config.moe_intermediate_size=1024"]
    result = CliRunner().invoke(app, ["init", str(tmp_path), *options])
    larger = RunDir(tmp_path).manifest()
    size = larger.model.size
    assert larger.stop.tokens == 20 * (size.trainable_dense + size.trainable_experts)
    assert larger.stop.rounds is None
    assert larger.max_length > default.max_length
    assert larger.step_tokens > default.step_tokens
    assert "Host the run on a faster link" in result.stderr
    assert uplink_warning(default) == ""


def test_a_slower_uplink_gets_rarer_rounds(default: Manifest, tmp_path: Path) -> None:
    slow = init(tmp_path, "--peers", "2", "--upload", "1mbit")
    assert (slow.rounds.min_interval_s or 0) > 5 * (default.rounds.min_interval_s or 1)
    assert slow.experts_per_peer == default.experts_per_peer


def test_only_a_sparse_codec_discards_work(default: Manifest, tmp_path: Path) -> None:
    assert (default.codec.name, default.codec.experts) == ("topk512", None)
    assert default.codec.error_decay > 0
    fast = init(tmp_path / "fast", "--upload", "1gbit")
    assert (fast.codec.name, fast.codec.error_decay) == ("topk512", default.codec.error_decay)
    dense = init(tmp_path / "dense", "--set", "codec.name=int2")
    assert dense.codec == CodecSpec(name="int2")
    assert dense.outer.lr < default.outer.lr


def test_git_ignores_the_keys_of_a_run(tmp_path: Path) -> None:
    init(tmp_path)
    assert {"/run.key", "/host"} <= set((tmp_path / ".gitignore").read_text().splitlines())


def test_an_uplink_needs_a_unit(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["init", str(tmp_path), "--upload", "10"])
    assert "such as 5mbit" in str(result.exception)


def test_quotes_and_emoji_survive_in_the_written_toml(tmp_path: Path) -> None:
    description = 'a "run" \N{ROCKET}'
    init(tmp_path, "--set", f"description={description}")
    assert load_toml(Manifest, RunDir(tmp_path).toml).description == description


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_toml_with_a_byte_order_mark_is_read(encoding: str, tmp_path: Path) -> None:
    source = tmp_path / "run.toml"
    source.write_text('name = "Zo\u00eb"\n', encoding)
    assert init(tmp_path / "run", "--from", str(source)).name == "Zo\u00eb"


def test_a_sync_run_gets_a_dense_codec_on_any_link(tmp_path: Path) -> None:
    slow = ("--upload", "8kbit", "--mode", "sync")
    assert init(tmp_path / "scratch", *slow).codec_name == "int2"

    model = nn.Sequential(nn.Linear(256, 256), nn.Linear(256, 512).requires_grad_(False))
    Swarm.create(tmp_path / "own", model, settings={"rounds": {"up": "8kbit"}})
    assert RunDir(tmp_path / "own").manifest().codec_name == "int2"


def test_init_is_brief_and_show_has_the_forecasts_before_any_host(tmp_path: Path) -> None:
    summary = CliRunner().invoke(app, ["init", str(tmp_path)]).stdout
    assert len(summary.split()) < 125
    assert "this machine can train this model" in summary
    assert summary.endswith(f"next: decentra host {tmp_path}\n")
    assert "host's disk" in CliRunner().invoke(app, ["show", str(tmp_path)]).stdout
