"""A repository on the Hub holds one run's models, and each tag names the export of its name."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from huggingface_hub import constants

from decentra.hub.files import ANCESTRY_FILE, README_FILE
from decentra.hub.upload import RepositoryTaken, check_repository, find_public_url, upload_model
from decentra.models.hf.card import front_matter, read_licence
from tests.support.hub_uploads import UploadHub, accept_uploads

REPOSITORY = "olga/town"
TAG = "checkpoint-000050"


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[UploadHub]:
    with accept_uploads() as hub:
        monkeypatch.setattr(constants, "ENDPOINT", hub.endpoint)
        file_url = hub.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", file_url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setenv("HF_TOKEN", "hf_secret")
        yield hub


def ancestry(*runs: str | None) -> bytes:
    return json.dumps({"versions": [{"run": run} for run in runs]}).encode()


def export(folder: Path, weights: bytes = b"new") -> Path:
    (folder / TAG).mkdir(exist_ok=True)
    (folder / TAG / ANCESTRY_FILE).write_bytes(ancestry("trial", "real"))
    (folder / TAG / "model.safetensors").write_bytes(weights)
    return folder / TAG


@pytest.mark.parametrize(
    "files",
    [
        {"model.safetensors": b"old"},
        {"model.gguf": b"old", ANCESTRY_FILE: b"damaged"},
        {"adapter_model.safetensors": b"old", ANCESTRY_FILE: ancestry("trial")},
        {"model.safetensors": b"a merge of this run", ANCESTRY_FILE: ancestry("real", None)},
    ],
)
def test_another_model_is_never_replaced(
    hub: UploadHub, tmp_path: Path, files: dict[str, bytes]
) -> None:
    hub.commit(files)
    with pytest.raises(RepositoryTaken):
        check_repository(REPOSITORY, "real")
    with pytest.raises(RepositoryTaken):
        upload_model(export(tmp_path), REPOSITORY)
    assert (len(hub.commits), hub.tags) == (1, {})


def test_a_new_upload_moves_the_tag_and_keeps_only_the_organisers_files(
    hub: UploadHub, tmp_path: Path
) -> None:
    hub.commit({"LICENSE": b"mine"})
    upload_model(export(tmp_path, b"old"), REPOSITORY)
    hub.commit(hub.files | {"model-00001-of-00002.safetensors": b"stale"})
    upload_model(export(tmp_path, b"new"), REPOSITORY)
    tagged = hub.commits[hub.tags[TAG]]
    assert tagged.keys() == {"LICENSE", ANCESTRY_FILE, "model.safetensors"}
    assert tagged["model.safetensors"] == b"new"


def test_a_repository_names_its_run_before_any_weights_arrive(hub: UploadHub, tmp_path: Path):
    upload_model(export(tmp_path), REPOSITORY)
    assert next(iter(hub.commits.values())).keys() == {ANCESTRY_FILE}


def test_only_a_public_repository_is_linked_and_an_outage_decides_nothing(hub: UploadHub) -> None:
    assert asyncio.run(find_public_url(REPOSITORY)) == ""
    hub.is_private = False
    assert asyncio.run(find_public_url(REPOSITORY)) == f"{hub.endpoint}/{REPOSITORY}"
    hub.status = 401
    assert asyncio.run(find_public_url(REPOSITORY)) == ""
    hub.status = 503
    assert asyncio.run(find_public_url(REPOSITORY)) is None
    check_repository(REPOSITORY, "real")


@pytest.mark.parametrize(
    ("licences", "identifier", "name", "inherited"),
    [
        (["Apache-2.0"], "apache-2.0", None, "apache-2.0"),
        (["GPL-3.0-or-later"], "other", "gpl-3.0-or-later", "gpl-3.0-or-later"),
        (["mit", "Our Terms: v2"], ["mit", "other"], "our-terms-v2", "mit, our-terms-v2"),
        (["1.0"], "other", "1.0", "1.0"),
        (["\u8bb8\u53ef"], "other", None, "other"),
    ],
)
def test_a_card_names_only_licences_that_the_hub_lists(
    tmp_path: Path, licences: list[str], identifier: object, name: str | None, inherited: str
) -> None:
    card = front_matter("peft", licences)
    metadata = yaml.safe_load(card.strip("-"))
    assert (metadata["license"], metadata.get("license_name")) == (identifier, name)
    (tmp_path / README_FILE).write_text(f"{card}\n")
    assert read_licence(tmp_path) == inherited


def test_the_uploading_process_does_not_load_torch() -> None:
    """It starts for every export, beside a host that may need all of the machine."""
    code = "import sys, decentra.hub.upload; print('torch' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "False"
