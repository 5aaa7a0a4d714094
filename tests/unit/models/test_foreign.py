"""Folders that transformers loads although they are not as its newest version writes them: they are
read, and compute the same.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import tokenizers
import torch
import transformers

from decentra.errors import ConfigError
from decentra.models.evaluate import evaluate
from decentra.models.folder import open_checkpoint
from decentra.tools.evaluate import model_of
from decentra.tools.merge import merge
from decentra.tools.merge_methods import Recipe
from tests.unit.tokenizer import saved as tokenizer_json

torch.set_num_threads(1)
SHAPE: dict[str, Any] = {
    "vocab_size": 330,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}
TOKENS = torch.randint(3, 256, (2, 40), generator=torch.Generator().manual_seed(0))
Tensors = dict[str, torch.Tensor]


def made(folder: Path, kind: str = "llama", seed: int = 0, **more: Any) -> Path:
    torch.manual_seed(seed)
    config = transformers.AutoConfig.for_model(
        kind, **SHAPE | {"max_position_embeddings": 64, "bos_token_id": 1, "eos_token_id": 2} | more
    )
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return folder


def with_tensors(folder: Path, change: Callable[[Tensors], Tensors]) -> None:
    file = folder / "model.safetensors"
    safetensors.torch.save_file(
        change(safetensors.torch.load_file(file)), file, metadata={"format": "pt"}
    )


def with_config(folder: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    file = folder / "config.json"
    file.write_text(json.dumps(change(json.loads(file.read_text()))))


def check_alike(folder: Path) -> None:
    """Compares our model, and a copy that we wrote to `ours`, with what transformers loads."""
    copy = folder.parent / "ours"
    merge([folder, folder], copy, Recipe(), None)
    with open_checkpoint(folder) as checkpoint:
        ours = model_of(checkpoint.config, checkpoint)
    load = transformers.AutoModelForCausalLM.from_pretrained
    with torch.no_grad():
        expected = load(folder, dtype=torch.float32)(TOKENS).logits
        for model in (ours, load(copy, dtype=torch.float32)):
            torch.testing.assert_close(model(TOKENS).logits, expected, atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("kind", ["gpt2", "gpt_neox", "gemma3_text", "phi3", "opt"])
def test_dense_families(tmp_path: Path, kind: str) -> None:
    check_alike(made(tmp_path / "theirs", kind, num_key_value_heads=4, pad_token_id=0))


def test_buffers_that_follow_from_the_config(tmp_path: Path) -> None:
    folder = made(tmp_path / "theirs")
    extra = {
        "model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(4),
        "model.layers.1.self_attn.masked_bias": torch.tensor(-1e4),
        "model.layers.0.self_attn.bias": torch.ones(1, 1, 8, 8),
    }
    with_tensors(folder, lambda tensors: tensors | extra)
    check_alike(folder)


@pytest.mark.parametrize("is_equal", [True, False])
def test_a_head_beside_tied_embeddings(tmp_path: Path, is_equal: bool) -> None:
    folder = made(tmp_path / "theirs", tie_word_embeddings=True)
    embedding = "model.embed_tokens.weight"
    with_tensors(
        folder,
        lambda tensors: (
            tensors
            | {
                "lm_head.weight": tensors[embedding].clone()
                if is_equal
                else tensors[embedding] + 0.1
            }
        ),
    )
    check_alike(folder)


def test_a_head_instead_of_tied_embeddings(tmp_path: Path) -> None:
    folder = made(tmp_path / "theirs", tie_word_embeddings=True)
    with_tensors(
        folder,
        lambda tensors: {
            n.replace("model.embed_tokens", "lm_head"): value for n, value in tensors.items()
        },
    )
    check_alike(folder)


def test_the_names_of_a_model_without_its_head(tmp_path: Path) -> None:
    folder = made(tmp_path / "theirs", tie_word_embeddings=True)
    with_tensors(
        folder,
        lambda tensors: {name.removeprefix("model."): value for name, value in tensors.items()},
    )
    check_alike(folder)


@pytest.mark.parametrize("kind", ["mixtral", "qwen3_moe", "olmoe"])
def test_stacked_experts(tmp_path: Path, kind: str) -> None:
    folder = made(
        tmp_path / "theirs", kind, num_key_value_heads=4, num_local_experts=3, num_experts_per_tok=2
    )
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    model.save_pretrained(folder, save_original_format=False)
    assert any(
        name.endswith("experts.gate_up_proj")
        for name in safetensors.torch.load_file(folder / "model.safetensors")
    )
    check_alike(folder)


def test_quantised_numbers_are_refused(tmp_path: Path) -> None:
    folder = made(tmp_path / "theirs")
    with_config(folder, lambda config: config | {"quantization_config": {"quant_method": "fp8"}})
    with pytest.raises(ConfigError, match="quantization_config"):
        open_checkpoint(folder)


def test_more_tokens_than_embeddings(tmp_path: Path) -> None:
    folder = made(tmp_path / "theirs")
    tokenizer_json(folder / "tokenizer.json")
    words = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    words.add_special_tokens([f"<picture {number}>" for number in range(20)])
    words.save(str(folder / "tokenizer.json"))
    check_alike(folder)
    with open_checkpoint(tmp_path / "ours") as opened:
        numbers = opened.tokenizer().encode(b"a <picture 19>")
        with pytest.raises(ConfigError, match="embeddings of 330"):
            evaluate(model_of(opened.config, opened), torch.tensor(numbers), 1)


def test_a_tokenizer_in_the_older_files(tmp_path: Path) -> None:
    folder = made(tmp_path / "theirs", "qwen2", num_key_value_heads=4)
    tokenizer_json(folder / "tokenizer.json")
    model = json.loads((folder / "tokenizer.json").read_text())["model"]
    (folder / "tokenizer.json").unlink()
    (folder / "vocab.json").write_text(json.dumps(model["vocab"]))
    (folder / "merges.txt").write_text(
        "\n".join(one if isinstance(one, str) else " ".join(one) for one in model["merges"])
    )
    check_alike(folder)
    reads = transformers.AutoTokenizer.from_pretrained(folder)
    with open_checkpoint(tmp_path / "ours") as opened:
        assert (
            list(opened.tokenizer().encode(b"def area(r):")) == reads("def area(r):")["input_ids"]
        )


def test_models_merge_when_equal_numbers_are_equal_tokens(tmp_path: Path) -> None:
    one, two, three = (
        made(tmp_path / name, seed=seed) for seed, name in enumerate(("one", "two", "three"))
    )
    tokenizer_json(one / "tokenizer.json")
    raw = json.loads((one / "tokenizer.json").read_text())
    (two / "tokenizer.json").write_text(json.dumps(raw, indent=3))
    merge([one, two], tmp_path / "both", Recipe(), None)
    vocabulary = raw["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
    (three / "tokenizer.json").write_text(json.dumps(raw))
    with pytest.raises(ConfigError, match="different vocabularies"):
        merge([one, three], tmp_path / "none", Recipe(), None)
