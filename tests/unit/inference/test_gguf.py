"""Models that were trained from scratch convert to GGUF, or `init` warns that they may not."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Regex, Tokenizer, normalizers
from tokenizers.pre_tokenizers import ByteLevel, Digits, Sequence, Split, Whitespace
from transformers import PreTrainedTokenizerFast

from decentra.errors import ConfigError, IntegrityError
from decentra.inference.gguf import convert_to_gguf
from decentra.models.hf.gguf_tokenizer import LLAMA3_PATTERN, QWEN2_PATTERN, find_pre_tokenizer
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.runs.creating.initial_model import new_model
from decentra.runs.creating.recipe import create_run
from decentra.runs.run_dir import RunDir
from tests.support.pretrained import pretrained
from tests.support.tokenizer import train_tokenizer
from tests.support.without_host import export, initial_state

GPT2 = ByteLevel(add_prefix_space=False)
BYTES = ByteLevel(add_prefix_space=False, use_regex=False)
LLAMA_CPP = os.environ.get("LLAMA_CPP")


def split_by(pattern: str) -> Sequence:
    return Sequence([Split(Regex(pattern), "isolated"), BYTES])


def bpe(**components: Any) -> Tokenizer:
    backend = Tokenizer.from_str(train_tokenizer())
    for name, component in components.items():
        setattr(backend, name, component)
    return backend


@pytest.mark.parametrize(
    ("components", "name"),
    [
        ({"pre_tokenizer": GPT2}, "gpt-2"),
        ({"pre_tokenizer": Sequence([Digits(individual_digits=True), GPT2])}, "smollm"),
        ({"pre_tokenizer": split_by(QWEN2_PATTERN)}, "qwen2"),
        (
            {"pre_tokenizer": Sequence([Split(Regex(LLAMA3_PATTERN), "isolated"), BYTES])},
            "smaug-bpe",
        ),
        ({"pre_tokenizer": ByteLevel(add_prefix_space=True)}, None),
        ({"pre_tokenizer": BYTES}, None),
        ({"pre_tokenizer": Whitespace()}, None),
        ({"pre_tokenizer": None}, None),
        ({"normalizer": normalizers.Lowercase()}, None),
    ],
)
def test_the_rules_determine_the_name(components: dict[str, Any], name: str | None) -> None:
    assert find_pre_tokenizer(PreTrainedTokenizerFast(tokenizer_object=bpe(**components))) == name


@pytest.mark.parametrize(
    ("pre_tokenizer", "notice"),
    [(Whitespace(), "converts to GGUF only if"), (GPT2, "Ollama splits the text")],
)
def test_init_warns_of_rules_that_a_server_lacks(
    pre_tokenizer: Any, notice: str, tmp_path: Path
) -> None:
    bpe(pre_tokenizer=pre_tokenizer).save(str(tmp_path / "tokenizer.json"))
    with pytest.warns(UserWarning, match=notice):
        new_model({"vocab_size": 384}, tmp_path / "tokenizer.json", None)


def test_wrong_arguments_are_refused_before_the_model_is_read(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="git clone"):
        convert_to_gguf(tmp_path, tmp_path / "model.gguf", tmp_path / "llama.cpp")
    (tmp_path / "model.gguf").touch()
    with pytest.raises(ConfigError, match="will not be overwritten"):
        convert_to_gguf(tmp_path, tmp_path / "model.gguf", tmp_path / "llama.cpp")


def test_a_link_to_a_private_file_is_neither_converted_nor_sent_to_peers(tmp_path: Path) -> None:
    (tmp_path / "diary").write_text("private")
    folder = pretrained(tmp_path / "model")
    (folder / "chat_template.jinja").unlink()
    (folder / "chat_template.jinja").symlink_to(tmp_path / "diary")
    (tmp_path / "llama.cpp/conversion").mkdir(parents=True)
    (tmp_path / "llama.cpp/conversion/base.py").touch()
    with pytest.raises(IntegrityError, match="is a symlink"):
        convert_to_gguf(folder, tmp_path / "model.gguf", tmp_path / "llama.cpp")
    with pytest.raises(IntegrityError, match="is a symlink"):
        create_run(tmp_path / "run", model=str(folder))
    with pytest.raises(IntegrityError, match="is a symlink"):
        create_run(tmp_path / "run", tokenizer=folder)


@pytest.mark.trial
@pytest.mark.skipif(
    not (LLAMA_CPP and shutil.which("llama-tokenize")),
    reason="needs a clone of llama.cpp in $LLAMA_CPP, sentencepiece, and llama-tokenize on PATH",
)
@pytest.mark.parametrize("is_trained", [False, True])
def test_llama_cpp_gives_the_token_ids_of_training(is_trained: bool, tmp_path: Path) -> None:
    tokenizer = tmp_path / "tokenizer.json"
    tokenizer.write_text(train_tokenizer(256 + 16))
    config = tmp_path / "config.json"
    sizes = {"hidden_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    config.write_text(json.dumps({"model_type": "llama", "intermediate_size": 64, **sizes}))
    options: dict[str, Any] = {"tokenizer": tokenizer, "config_file": config} if is_trained else {}
    create_run(tmp_path / "run", **options)
    run = RunDir(tmp_path / "run")
    folder = export(run, initial_state(run))
    convert_to_gguf(folder, folder / "model.gguf", Path(str(LLAMA_CPP)))

    text = "The fox's 12345 dogs ,  Gr\u00fc\u00dfe \u00ff\u00ff\n\n\t\u4f60"
    command = ["llama-tokenize", "-m", folder / "model.gguf", "--ids", "--stdin"]
    output = subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout
    assert json.loads(output) == load_tokenizer(folder).encode(text)
