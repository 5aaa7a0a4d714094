"""A mistyped local path is never looked up on the Hub."""

from pathlib import Path

import pytest

from decentra.data.files import check_locations, describe_missing_path
from decentra.errors import ConfigError
from decentra.hub.download import resolve_model
from decentra.runs.creating.dataset_listing import list_dataset


@pytest.fixture(autouse=True)
def folder_with_exports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "exports").mkdir()
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", ["exports/cohort", "exprots/cohort.CSV", "a/cohort.jsonl.gz"])
def test_a_name_that_looks_local_is_missing_for_every_reader(name: str) -> None:
    for read in (
        lambda: check_locations([name]),
        lambda: check_locations([f"{name}:train"]),
        lambda: resolve_model(name, with_weights=False),
        lambda: list_dataset([name], None, None, needs_text=False),
    ):
        with pytest.raises(ConfigError, match="no such file or folder; check the path"):
            read()


@pytest.mark.parametrize("name", ["gpt2", "Qwen/Qwen2.5", "someone/ru.wiki", "exports/model@main"])
def test_other_names_may_be_on_the_hub(name: str) -> None:
    assert describe_missing_path(name) == ""
