"""What a run takes over from the previous version, and what it asks of that version's peers."""

from contextlib import nullcontext

import pytest
import torch
import transformers

from decentra import Swarm
from decentra.config import Manifest, PeerConfig
from decentra.errors import ConfigError
from decentra.hub.sanitiser import PARENTS_FILE
from decentra.models.ancestry.folders import write_ancestry
from decentra.models.ancestry.record import Ancestry, Version
from decentra.models.hf.row_arguments import write_row_arguments
from decentra.protocol.auth.keys import Keypair, save_key
from decentra.protocol.names import pseudonym
from decentra.runs.creating.recipe import create_run
from decentra.runs.earlier_rows import check_earlier_rows
from decentra.runs.peer_state import KEY_FILE, state_dir
from decentra.runs.run_dir import RunDir
from tests.support.digests import fake_digest
from tests.support.pretrained import pretrained

KEY = Keypair.generate()


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("was_pretraining", "given", "expected"),
    [(False, {}, (48, False)), (False, {"max_length": 32}, (32, False)), (True, {}, (None, None))],
)
def test_the_recorded_row_arguments_are_inherited(tmp_path, was_pretraining, given, expected):
    previous = pretrained(tmp_path / "v1", "llama")
    write_row_arguments(previous, {"max_length": 48, "assistant_only_loss": False})
    write_ancestry(previous, Ancestry(), Version(origin="run", is_pretraining=was_pretraining))
    sft = create_run(tmp_path / "run", str(previous), arguments=given).sft
    assert (sft["max_length"], sft.get("assistant_only_loss")) == expected


def test_a_model_tool_does_not_turn_the_pretraining_window_into_a_row_length(tmp_path):
    previous = pretrained(tmp_path / "merged", "llama")
    write_row_arguments(previous, {"max_length": 48})
    parents = Ancestry((Version(origin="run", is_pretraining=True),))
    write_ancestry(previous, parents, Version(origin="merge"))
    assert create_run(tmp_path / "run", str(previous)).sft["max_length"] is None


def check(tmp_path, name="ada", has_public_data=False, run_format=None, **options):
    version = Version(
        origin="run",
        name="v1",
        run=fake_digest(str(tmp_path)),
        contributors=("Ada", pseudonym(KEY.peer_id)),
        has_public_data=has_public_data,
    )
    (tmp_path / PARENTS_FILE).write_bytes(Ancestry((version,)).to_bytes())
    manifest = Manifest(name="v2", files={PARENTS_FILE: (fake_digest("parents"),)})
    manifest = manifest.model_copy(update={"format": run_format or manifest.format})
    peer = PeerConfig(name=name, **{"data": ("new.jsonl",)} | options)
    check_earlier_rows(manifest, tmp_path, peer)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "--earlier-data v1=OLD_DATA"),
        ({"earlier_data": ("v1=old.jsonl",)}, "also pass old.jsonl to --data"),
        ({"data": ("owner/rows:test",), "earlier_data": ("v1=owner/rows:train",)}, "also pass"),
    ],
)
def test_a_contributor_that_leaves_out_its_earlier_rows_is_stopped(tmp_path, options, message):
    with pytest.raises(ConfigError, match=rf"{message}.*--accept-forgetting"):
        check(tmp_path, **options)


@pytest.mark.parametrize(
    "options",
    [
        {"data": ("old.jsonl", "new.jsonl"), "earlier_data": ("v1=./old.jsonl",)},
        {"data": ("rows",), "earlier_data": ("v1=rows/old.jsonl",)},
        {"accept_forgetting": True},
        {"name": "cleo"},
        {"has_public_data": True},
        {"run_format": 14},
    ],
)
def test_other_peers_may_join(tmp_path, options):
    assert check(tmp_path, **options) is None


def test_a_peer_without_a_name_is_recognised_by_its_key_of_the_earlier_run(tmp_path):
    assert check(tmp_path, name=None) is None
    folder = state_dir(fake_digest(str(tmp_path)), PeerConfig())
    folder.mkdir(parents=True)
    save_key(folder / KEY_FILE, KEY)
    with pytest.raises(ConfigError, match="This peer has trained 'v1'"):
        check(tmp_path, name=None)


@pytest.mark.parametrize(
    ("trainer", "name", "is_asked"),
    [(None, None, True), (None, "ada", True), ("ada", None, True), ("ada", "ben", False)],
)
def test_train_asks_unless_the_names_show_another_contributor(trainer, name, is_asked, tmp_path):
    version = Version(
        origin="train", name="v1", contributors=(trainer or "v1",), is_unattributed=not trainer
    )
    (tmp_path / PARENTS_FILE).write_bytes(Ancestry((version,)).to_bytes())
    manifest = Manifest(name="v2", files={PARENTS_FILE: (fake_digest("parents"),)})
    peer = PeerConfig(name=name, data=("new.jsonl",))
    check_earlier_rows(manifest, tmp_path, peer)
    with pytest.raises(ConfigError, match="may have trained 'v1'") if is_asked else nullcontext():
        check_earlier_rows(manifest, tmp_path, peer, is_alone=True)


def test_a_custom_run_has_the_licence_and_the_step_size_of_its_pretrained_model(tmp_path):
    base = pretrained(tmp_path / "base", "llama")
    (base / "README.md").write_text("---\nlicense: cc-by-nc-4.0\n---\n")
    Swarm.create(tmp_path / "tuned", transformers.AutoModelForCausalLM.from_pretrained(base))
    Swarm.create(tmp_path / "own", torch.nn.Linear(4, 4))
    tuned, own = (RunDir(tmp_path / name).manifest() for name in ("tuned", "own"))
    assert (tuned.chosen_licence, tuned.outer.plausible_step) == ("cc-by-nc-4.0", 5e-5)
    assert (own.chosen_licence, own.outer.plausible_step) == ("unknown", None)


def test_the_default_licence_of_earlier_releases_was_chosen_by_nobody():
    assert Manifest(name="old", format=14).chosen_licence is None
    assert Manifest(name="old", format=14, licence="mit").chosen_licence == "mit"
    assert Manifest(name="new", licence="Apache-2.0").chosen_licence == "Apache-2.0"
