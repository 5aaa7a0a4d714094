"""Text to token numbers and back, by bytes and by a tokenizer's file."""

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
from decentra.data.tokens import BYTES, FileTokenizer, check_vocabulary, load_tokenizer, tensor_of
from decentra.data.windows import WindowSource
from decentra.errors import ConfigError, IntegrityError
from decentra.ids import Digest
from tests.unit.tokenizer import TEXT, saved, trained

BPE = FileTokenizer(trained().encode())


@given(st.text(max_size=200))
def test_what_is_encoded_comes_back(text: str) -> None:
    data = text.encode()
    assert BYTES.decode(tensor_of(BYTES.encode(data)).tolist()) == text
    assert BPE.decode(tensor_of(BPE.encode(data)).tolist()) == text


def test_a_long_text_is_cut_at_lines_and_characters() -> None:
    for text in (TEXT * 3000, "\u00fc" * 100_001, "x" * 70_000):
        assert BPE.decode(tensor_of(BPE.encode(text.encode())).tolist()) == text


def test_marks_are_one_token() -> None:
    assert len(BPE.encode(b"<|im_start|><|im_end|>")) == 2


def test_foreign_files_are_refused(tmp_path: Path) -> None:
    path = saved(tmp_path / "tokenizer.json")
    assert load_tokenizer(path, BPE.digest).num_tokens == 320
    with pytest.raises(IntegrityError, match="get its own again"):
        load_tokenizer(path, Digest("0" * 64))
    for bad in (b"", b"{}", b"not json", b"\xff\xfe", b"[" * 100_000):
        path.write_bytes(bad)
        with pytest.raises(ConfigError, match=r"tokenizer\.json"):
            load_tokenizer(path)
    with pytest.raises(ConfigError, match="cannot be read"):
        load_tokenizer(tmp_path / "absent.json")
    with pytest.raises(ConfigError, match="at most"):
        FileTokenizer(bytes(tokens.MAX_TOKENIZER_BYTES + 1))


def test_vocabularies_that_do_not_fit() -> None:
    check_vocabulary(BPE, 320, "here")
    with pytest.raises(ConfigError, match="320 tokens, the model 300"):
        check_vocabulary(BPE, 300, "here")
    with pytest.raises(ConfigError, match=r"no tokenizer\.json is with it"):
        check_vocabulary(BYTES, 151_936, "here")


def test_bytes_and_numbers_make_the_same_windows() -> None:
    numbers = np.frombuffer(TEXT.encode(), dtype=np.uint8).astype(np.int32)
    one, other = WindowSource([TEXT.encode()], 8, 0, "p"), WindowSource([numbers], 8, 0, "p")
    assert torch.equal(one.next_batch(16), other.next_batch(16))


@pytest.mark.trial
def test_memory_stays_a_small_multiple_of_the_text() -> None:
    """The tokenizers library needs up to a hundred times the text at once. In a process of its own,
    since this one may have needed more before.
    """
    script = """
import resource, sys
from decentra.data.tokens import FileTokenizer
from tests.unit.tokenizer import TEXT, trained
reads, peak = FileTokenizer(trained().encode()), lambda: resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
text = TEXT.encode() * (24_000_000 // len(TEXT))
reads.encode(text[:2_000_000])
before = peak()
reads.encode(text)
print((peak() - before) / len(text))
"""
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert float(done.stdout) < 12
