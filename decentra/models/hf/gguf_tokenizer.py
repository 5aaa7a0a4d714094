"""Finds the name under which llama.cpp implements a tokenizer's rules for splitting text.

A GGUF file stores a BPE vocabulary, but only the name of its pre-tokenizer. llama.cpp's converter
looks that name up by a hash of token ids, so it rejects every vocabulary that it has not seen. This
module derives the name from the rules instead.
"""

import json
from typing import Any

lazy from transformers import PreTrainedTokenizerBase

from decentra.hub.config_keys import Json

GPT2_PATTERN = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
QWEN2_PATTERN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
LLAMA3_PATTERN = QWEN2_PATTERN.replace(r"|\p{N}|", r"|\p{N}{1,3}|")
_DIGIT_PATTERN = r"\p{N}"
# By the patterns that split the text, in order, and by the BPE model's `ignore_merges`.
_NAMES = {
    ((GPT2_PATTERN,), False): "gpt-2",
    ((_DIGIT_PATTERN, GPT2_PATTERN), False): "smollm",
    ((QWEN2_PATTERN,), False): "qwen2",
    ((LLAMA3_PATTERN,), False): "smaug-bpe",
    ((LLAMA3_PATTERN,), True): "llama-bpe",
}
# llama.cpp does not normalize. NFC is accepted, as for Qwen, because most text is already in NFC.
_NORMALIZERS = (None, {"type": "NFC"}, {"type": "Sequence", "normalizers": []})

UNKNOWN_RULES = (
    "llama.cpp and Ollama may have no equivalent of this tokenizer, so the model converts to GGUF "
    "only if llama.cpp supports the same tokenizer for a published model. A BPE tokenizer with "
    "pre_tokenizers.ByteLevel(add_prefix_space=False) and no normalizer always converts"
)
_OTHER_RULES_IN_OLLAMA = (
    "Ollama splits the text for every Qwen3 model by Qwen's rules, so it would give this model "
    "other tokens than in training. llama.cpp and transformers are not affected. To use Ollama, "
    "train the tokenizer from a Qwen one with train_new_from_iterator"
)


def describe_serving_limits(tokenizer: PreTrainedTokenizerBase, model_type: str) -> str:
    """Returns a notice if llama.cpp or Ollama cannot reproduce a new model's tokens, or ""."""
    name = find_pre_tokenizer(tokenizer)
    if name is None:
        return UNKNOWN_RULES
    return (
        _OTHER_RULES_IN_OLLAMA if model_type in ("qwen3", "qwen3_moe") and name != "qwen2" else ""
    )


def find_pre_tokenizer(tokenizer: PreTrainedTokenizerBase) -> str | None:
    """Returns the value for `tokenizer.ggml.pre` that reproduces a tokenizer's ids, if known."""
    spec = _describe(tokenizer)
    model = spec.get("model", {})
    has_affixes = model.get("continuing_subword_prefix") or model.get("end_of_word_suffix")
    if model.get("type") != "BPE" or has_affixes or spec["normalizer"] not in _NORMALIZERS:
        return None
    pre_tokenizer = spec["pre_tokenizer"] or {}
    *splits, last = pre_tokenizer.get("pretokenizers") or [pre_tokenizer]
    if last.get("type") != "ByteLevel" or last["add_prefix_space"]:
        return None
    patterns = [*map(_split_pattern, splits), *[GPT2_PATTERN] * last["use_regex"]]
    if not patterns and not model["merges"]:  # each byte is a token, however the text is split
        patterns = [QWEN2_PATTERN]
    return _NAMES.get((tuple(patterns), model["ignore_merges"]))


def lacks_merges(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Returns whether this is a BPE tokenizer without merges, which llama.cpp cannot load."""
    return bool(_describe(tokenizer).get("model", {}).get("merges") == [])


def _describe(tokenizer: PreTrainedTokenizerBase) -> Json:
    """Returns the loaded tokenizer's rules, which for some families differ from tokenizer.json."""
    backend: Any = getattr(tokenizer, "backend_tokenizer", None)
    return {} if backend is None else dict(json.loads(backend.to_str()))


def _split_pattern(step: Json) -> str:
    match step:
        case {"type": "Digits", "individual_digits": True}:
            return _DIGIT_PATTERN
        case {"pattern": {"Regex": str(pattern)}, "behavior": "Isolated"}:
            return pattern
    return ""
