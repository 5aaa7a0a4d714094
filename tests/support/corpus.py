"""Texts and a small model for training from scratch.

The usual text is the source code of 17 Python packages, and each peer gets other files. The wheels
are pinned by their hashes, and pip downloads them when they are first needed.
"""

import hashlib
import subprocess
import sys
from collections.abc import Iterable
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Literal
from zipfile import ZipFile

from tokenizers.implementations import ByteLevelBPETokenizer

from tests.support import languages
from tests.support.chats import write_jsonl

WHEELS = Path(__file__).with_name("corpus_wheels.txt")
FOLDER = Path(__file__).parents[2] / ".report" / "corpus"
DOCUMENT_BYTES = 8192  # only the beginning of a file is read, so that no file dominates
NUM_HELD_OUT_DOCUMENTS = 128
HELD_OUT_CHARACTERS = 256  # of each of these
VOCAB_SIZE = 8192
SMALL_CONFIG = {
    "hidden_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "moe_intermediate_size": 48,
}

Text = Literal["code", "languages", "other_languages"]


def small_model(num_experts: int) -> str:
    """Returns the options of `decentra init` for a model of width 64, and 512 tokens in a step."""
    config = SMALL_CONFIG | {"num_experts": num_experts}
    shape = " ".join(f"--set model.config.{key}={value}" for key, value in config.items())
    return f"{shape} --sft max_length=128 --sft per_device_train_batch_size=4"


@cache
def read_documents() -> list[str]:
    """Returns the source files in the wheels, apart from tests, in the order of their hashes."""
    folder = FOLDER / hashlib.sha256(WHEELS.read_bytes()).hexdigest()[:12]
    if not (folder / "complete").exists():
        options = ["--quiet", "--no-deps", "--require-hashes", "-r", WHEELS, "--dest", folder]
        platform = ["--only-binary=:all:", "--platform=any", "--implementation=py"]
        subprocess.run([sys.executable, "-m", "pip", "download", *platform, *options], check=True)
        (folder / "complete").touch()
    documents = set()
    for path in folder.glob("*.whl"):
        with ZipFile(path) as wheel:
            for name in wheel.namelist():
                if name.endswith(".py") and "test" not in name:
                    text = wheel.read(name)[:DOCUMENT_BYTES].decode(errors="ignore")
                    if len(text) >= 4 * HELD_OUT_CHARACTERS and "\0" not in text:
                        documents.add(text)
    return sorted(documents, key=lambda text: hashlib.sha256(text.encode()).digest())


def documents_of(text: Text, num_peers: int) -> tuple[list[list[str]], list[str]]:
    """Returns the documents of each peer, and the held-out ones."""
    if text == "code":
        documents = read_documents()
        held_out = documents[:NUM_HELD_OUT_DOCUMENTS]
        trained = documents[NUM_HELD_OUT_DOCUMENTS:]
        return [trained[index::num_peers] for index in range(num_peers)], held_out
    codes = languages.SETS[text]
    by_language = list(map(languages.read_language, codes))
    num_held_out = NUM_HELD_OUT_DOCUMENTS // len(by_language)
    held_out = [document for each in by_language for document in each[:num_held_out]]
    own = [each[num_held_out:] for each in by_language]
    if num_peers == 1:
        return [list(chain.from_iterable(zip(*own, strict=False)))], held_out
    assert num_peers == len(own), "each peer has one language"
    return own, held_out


def held_out_rows(documents: Iterable[str], *, is_validation: bool) -> list[str]:
    """Returns a row of each document.

    The rows that are reported begin in the middle. Validation rows, by which settings are chosen,
    begin at three quarters.
    """
    quarters = 3 if is_validation else 2
    return [text[quarters * len(text) // 4 :][:HELD_OUT_CHARACTERS] for text in documents]


def write_texts(
    folder: Path,
    num_peers: int,
    peer_bytes: int,
    text: Text = "code",
    *,
    is_validation: bool = False,
) -> tuple[dict[str, Path], Path]:
    """Returns a file for each peer, with this much text if there is enough, and a held-out one."""
    by_peer, held_out = documents_of(text, num_peers)
    files = {}
    for index, documents in enumerate(by_peer):
        rows = []
        num_bytes = 0
        for document in documents:
            rows.append({"text": document})
            num_bytes += len(document)
            if num_bytes >= peer_bytes:
                break
        files[f"peer-{index}"] = write_jsonl(folder / f"peer-{index}.jsonl", rows)
    rows = [{"text": row} for row in held_out_rows(held_out, is_validation=is_validation)]
    return files, write_jsonl(folder / "held-out.jsonl", rows)


def write_tokenizer(path: Path) -> None:
    """Trains a BPE tokenizer on the peers' text."""
    tokenizer = ByteLevelBPETokenizer()
    documents = read_documents()[NUM_HELD_OUT_DOCUMENTS:]
    tokenizer.train_from_iterator(
        documents, VOCAB_SIZE, show_progress=False, special_tokens=["<|endoftext|>"]
    )
    tokenizer.save(str(path))
