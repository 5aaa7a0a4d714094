"""The byte tokenizer and the file tokenizer round-trip text, and refuse what does not fit."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decentra.data import tokens
from decentra.data.tokens import (
    BYTE_TOKENIZER,
    FileTokenizer,
    check_vocabulary,
    load_tokenizer,
    tokens_to_tensor,
)
from decentra.data.windows import WindowSampler
from decentra.errors import ConfigError, IntegrityError
from decentra.ids import Digest
from tests.unit.tokenizer import TEXT, save_tokenizer, train_tokenizer

BPE = FileTokenizer(train_tokenizer().encode())


@given(st.text(max_size=200))
def test_decoding_inverts_encoding(text: str) -> None:
    data = text.encode()
    assert BYTE_TOKENIZER.decode(tokens_to_tensor(BYTE_TOKENIZER.encode(data)).tolist()) == text
    assert BPE.decode(tokens_to_tensor(BPE.encode(data)).tolist()) == text


def test_a_long_text_is_split_between_lines_or_characters() -> None:
    for text in (TEXT * 3000, "\u00fc" * 100_001, "x" * 70_000):
        assert BPE.decode(tokens_to_tensor(BPE.encode(text.encode())).tolist()) == text


def test_a_special_token_is_one_token() -> None:
    assert len(BPE.encode(b"<|im_start|><|im_end|>")) == 2


def test_a_file_that_is_not_the_expected_tokenizer_is_refused(tmp_path: Path) -> None:
    path = save_tokenizer(tmp_path / "tokenizer.json")
    assert load_tokenizer(path, BPE.digest).num_tokens == 320
    with pytest.raises(IntegrityError, match="this model was trained with"):
        load_tokenizer(path, Digest("0" * 64))
    for contents in (b"", b"{}", b"not json", b"\xff\xfe", b"[" * 100_000):
        path.write_bytes(contents)
        with pytest.raises(ConfigError, match=r"tokenizer\.json"):
            load_tokenizer(path)
    with pytest.raises(ConfigError, match="cannot be read"):
        load_tokenizer(tmp_path / "absent.json")
    with pytest.raises(ConfigError, match="at most"):
        FileTokenizer(bytes(tokens.MAX_TOKENIZER_BYTES + 1))


def test_a_tokenizer_must_fit_the_vocabulary_of_the_model() -> None:
    check_vocabulary(BPE, 320, "here")
    with pytest.raises(ConfigError, match="320 tokens, the model 300"):
        check_vocabulary(BPE, 300, "here")
    with pytest.raises(ConfigError, match=r"no tokenizer\.json is with it"):
        check_vocabulary(BYTE_TOKENIZER, 151_936, "here")


def test_bytes_and_token_ids_give_the_same_windows() -> None:
    token_ids = np.frombuffer(TEXT.encode(), dtype=np.uint8).astype(np.int32)
    from_bytes = WindowSampler([TEXT.encode()], 8, 0, "p")
    from_ids = WindowSampler([token_ids], 8, 0, "p")
    assert torch.equal(from_bytes.next_batch(16), from_ids.next_batch(16))


MEMORY_SCRIPT = """
import resource
from decentra.data.tokens import FileTokenizer
from tests.unit.tokenizer import TEXT, train_tokenizer

def peak_bytes():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024

tokenizer = FileTokenizer(train_tokenizer().encode())
text = TEXT.encode() * (24_000_000 // len(TEXT))
tokenizer.encode(text[:2_000_000])
before = peak_bytes()
tokenizer.encode(text)
print((peak_bytes() - before) / len(text))
"""


@pytest.mark.trial
def test_memory_stays_a_small_multiple_of_the_text() -> None:
    """The tokenizers library needs up to a hundred times the text that it gets at once.

    A new process measures it, since the peak of this one may already be higher.
    """
    output = subprocess.check_output([sys.executable, "-c", MEMORY_SCRIPT], text=True)
    assert float(output) < 12
