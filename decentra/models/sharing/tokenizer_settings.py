"""Describes a tokenizer by digests, so that a peer can compare its own with the run's.

Two vocabularies of the same size fit the same weights, even if they number their tokens
differently. Each peer would then train an embedding with another token's meaning.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any

from decentra.ids import compute_digest

VOCABULARY = "tokenizer.vocabulary"
CHAT_TEMPLATE = "tokenizer.chat_template"
DIGEST_CHARS = 12
NO_TEMPLATE = "none"


def get_tokenizer_settings(processing_class: Any) -> dict[str, str]:
    """Returns the settings of a transformers tokenizer or processor, or {} for other objects."""
    tokenizer = getattr(processing_class, "tokenizer", processing_class)
    if not hasattr(tokenizer, "get_vocab"):
        return {}
    vocabulary = tokenizer.get_vocab()
    template = getattr(tokenizer, "chat_template", None)
    return {
        VOCABULARY: f"{len(vocabulary):,} tokens with the digest {_digest(vocabulary)}",
        CHAT_TEMPLATE: _digest(template) if template else NO_TEMPLATE,
    }


def describe_tokenizer_difference(
    actual: Mapping[str, str], run_settings: Iterable[tuple[str, str]]
) -> str:
    """Returns how a peer's tokenizer differs from the run's, or "" if it does not or is unknown.

    A peer without a chat template does not train on chats, so it may join a run that has one.
    """
    differences = {key: value for key, value in run_settings if actual.get(key, value) != value}
    if VOCABULARY in differences:
        return (
            f"your tokenizer has {actual[VOCABULARY]}, but the run's has "
            f"{differences[VOCABULARY]:.80}. If you add tokens, add the same ones in the same order"
        )
    if CHAT_TEMPLATE in differences and actual[CHAT_TEMPLATE] != NO_TEMPLATE:
        return "your tokenizer's chat template differs from that of the run's tokenizer"
    return ""


def _digest(value: object) -> str:
    return compute_digest(json.dumps(value, sort_keys=True).encode())[:DIGEST_CHARS]
