"""Model folders: exact in and out, in shards, and with every damage named."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers

from decentra.config import Manifest
from decentra.errors import ConfigError, IntegrityError
from decentra.hf import files
from decentra.models.building import read_tensor
from decentra.models.folder import (
    TUNING_LR,
    continues_pretraining,
    open_checkpoint,
    save_checkpoint,
    verify,
)
from decentra.models.scratch import make_config
from decentra.tools.convert import sliced, upcycled
from decentra.tools.merge import merge
from decentra.tools.merge_methods import Recipe
from tests.unit.mixtures import FAMILIES, mixture
from tests.unit.pretrained import TEMPLATE, pretrained
from tests.unit.tiny import CONFIG, DENSE_CONFIG, save_model, tiny_model

TOKENS = torch.randint(0, 64, (2, 20), generator=torch.Generator().manual_seed(0))


def test_saved_and_opened_is_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "SHARD_BYTES", 4096)
    model = tiny_model()
    with open_checkpoint(save_model(tmp_path, model)) as checkpoint:
        assert len(checkpoint.hashes) > 1, "it is in shards"
        assert all(checkpoint(name).equal(read_tensor(model, name)) for name in checkpoint.shapes)
        assert checkpoint.lineage == {"made_by": "a test"}
    assert verify(tmp_path) == checkpoint.hashes
    theirs = transformers.AutoModelForCausalLM.from_pretrained(tmp_path)
    torch.testing.assert_close(theirs(TOKENS).logits, model(TOKENS).logits)

    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(ConfigError, match="nothing is written over"):
        save_model(tmp_path, tiny_model(seed=4))
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_failure_leaves_nothing(tmp_path: Path) -> None:
    config = make_config(CONFIG)
    with pytest.raises(ConfigError, match="expected shape"):
        save_checkpoint(tmp_path / "out", Manifest(name="m"), config, lambda _: torch.zeros(3), {})
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("family", [*FAMILIES, "llama"])
def test_a_merge_with_itself_gives_the_model_back(tmp_path: Path, family: str) -> None:
    """With its names, dtype, configuration and chat template, but no references to code."""
    source = tmp_path / "source"
    if family in FAMILIES:
        mixture(source, family)
    else:
        pretrained(source, family, tie_word_embeddings=True)
    tensors = safetensors.torch.load_file(source / files.ONE)
    tensors = {name: tensor.bfloat16() for name, tensor in tensors.items()}
    safetensors.torch.save_file(tensors, source / files.ONE)
    config = files.read_json(source / files.CONFIG) | {"dtype": "bfloat16"}
    with_code = config | {"auto_map": {"AutoModel": "evil.Model"}}
    (source / files.CONFIG).write_text(json.dumps(with_code))

    out = tmp_path / "out"
    merge([source, source], out, Recipe(), None)
    written = safetensors.torch.load_file(out / files.ONE)
    torch.testing.assert_close(written, tensors, atol=0, rtol=0)
    assert files.read_json(out / files.CONFIG) == config
    assert transformers.AutoTokenizer.from_pretrained(out).chat_template == TEMPLATE


def test_only_mixtures_from_scratch_or_upcycling_continue_pretraining(tmp_path: Path) -> None:
    ours = save_model(tmp_path / "ours", tiny_model())
    foreign = mixture(tmp_path / "foreign")
    upcycled(pretrained(tmp_path / "llama"), tmp_path / "upcycled", experts=2)
    for source, expected in ((ours, True), (tmp_path / "upcycled", True), (foreign, False)):
        merged = tmp_path / f"{source.name}-merged"
        small = tmp_path / f"{source.name}-small"
        merge([source, source], merged, Recipe(), None)
        sliced(merged, small, 1)
        assert {continues_pretraining(folder) for folder in (source, merged, small)} == {expected}
    assert not continues_pretraining(save_model(tmp_path / "dense", tiny_model(DENSE_CONFIG)))
    assert not continues_pretraining("some/name-on-the-hub")
    with open_checkpoint(tmp_path / "upcycled") as checkpoint:
        assert checkpoint.manifest.train.lr == TUNING_LR


def test_a_byte_model_has_a_tokenizer_of_bytes(tmp_path: Path) -> None:
    save_model(tmp_path / "bytes", tiny_model())
    reads = transformers.AutoTokenizer.from_pretrained(tmp_path / "bytes")
    text = "def f(x):\n\treturn 'Gr\u00fc\u00dfe'  # \x00\x7f\u4f60"
    assert reads(text)["input_ids"] == list(text.encode())
    assert reads.decode(list(text.encode())) == text


def test_every_damage_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is no folder"):
        open_checkpoint(tmp_path / "nothing")
    with pytest.raises(ConfigError, match=r"no finished model"):
        open_checkpoint(tmp_path)
    save_model(tmp_path, tiny_model())
    weights = tmp_path / "model.safetensors"
    whole = weights.read_bytes()
    weights.write_bytes(whole[: len(whole) // 2])
    with pytest.raises(IntegrityError, match="not a whole safetensors file"):
        open_checkpoint(tmp_path)
    weights.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    with pytest.raises(IntegrityError, match="changed or damaged"):
        verify(tmp_path)
    weights.write_bytes(whole)
    tensors = safetensors.torch.load(whole)
    safetensors.torch.save_file({k: v for k, v in tensors.items() if "lm_head" not in k}, weights)
    with pytest.raises(IntegrityError, match="lacks 1 tensors"):
        open_checkpoint(tmp_path)
    safetensors.torch.save_file({k: v for k, v in tensors.items() if "experts.3" not in k}, weights)
    with pytest.raises(IntegrityError, match="do not fit"), open_checkpoint(tmp_path) as checkpoint:
        checkpoint.state()
    weights.write_bytes(whole)
    safetensors.torch.save_file(tensors, tmp_path / "evil.safetensors")
    (tmp_path / "model.safetensors.index.json").write_text(
        json.dumps({"weight_map": dict.fromkeys(tensors, "evil.safetensors")})
    )
    with pytest.raises(
        IntegrityError, match=r"read from evil.safetensors, which decentra.json does not name"
    ):
        verify(tmp_path)
    card = json.loads((tmp_path / "decentra.json").read_text())
    (tmp_path / "decentra.json").write_text(json.dumps(card | {"files": {"../secret": "00"}}))
    with pytest.raises(IntegrityError, match="no file of its folder"):
        verify(tmp_path)
    (tmp_path / "decentra.json").write_text(json.dumps(card))
    index = {"weight_map": {"a": "model-00001-of-00002.safetensors"}}
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(ConfigError, match="half a download"):
        open_checkpoint(tmp_path)
    (tmp_path / "model.safetensors.index.json").write_text(
        json.dumps({"weight_map": {"a": "../../etc/passwd"}})
    )
    with pytest.raises(IntegrityError, match="weight_map of file names"):
        open_checkpoint(tmp_path)
    (tmp_path / "model.safetensors.index.json").write_text("{")
    with pytest.raises(IntegrityError, match="not JSON"):
        open_checkpoint(tmp_path)
