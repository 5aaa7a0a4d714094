"""Which runs get the rules of pretraining, and what `init` says before it makes weights."""

from pathlib import Path

import pytest

from decentra.errors import ConfigError
from decentra.runs.creating import defaults
from decentra.runs.creating.recipe import create_run
from tests.support.mixtures import save_mixture
from tests.support.public_data import listed_dataset
from tests.support.runs import scratch_run

TEXT = {"dataset": listed_dataset("text")}


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_mixture(tmp_path_factory.mktemp("base"))


def test_weights_on_plain_text_get_pretrainings_rules_at_a_lower_rate(
    base: Path, tmp_path: Path
) -> None:
    continued = create_run(tmp_path / "a", str(base), is_full=True, settings=TEXT)
    new = create_run(
        tmp_path / "b", config_file=base / "config.json", tokenizer=base, settings=TEXT
    )
    for section in ("mode", "codec", "inner", "outer", "placement", "rounds", "stop"):
        assert getattr(continued, section) == getattr(new, section)
    assert continued.sft == new.sft | {"learning_rate": pytest.approx(new.inner_lr / 30)}


@pytest.mark.parametrize(("column", "is_full"), [("text", False), ("messages", True)])
def test_adapters_and_chats_are_fine_tuning(
    base: Path, tmp_path: Path, column: str, is_full: bool
) -> None:
    settings = {"dataset": listed_dataset(column)}
    manifest = create_run(tmp_path, str(base), is_full=is_full, settings=settings)
    assert not manifest.is_pretraining
    assert manifest.stop.rounds == defaults.ROUNDS
    assert manifest.outer.lr == 2


def test_a_huge_model_is_judged_and_refused_before_any_weight_is_made(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    shape = {"hidden_size": 1 << 13, "moe_intermediate_size": 1 << 21, "num_hidden_layers": 1}
    settings = [f"model.config.{key}={value}" for key, value in shape.items()]
    with pytest.raises(ConfigError, match="initial weights"):
        scratch_run(tmp_path / "run", [*settings, "codec.name=int4"])
    printed = capfd.readouterr().err
    assert "of GPU memory" in printed
    assert not (tmp_path / "run").exists()
