"""Measures the loss of a model folder on texts, for `decentra model eval`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from decentra.errors import ConfigError
from decentra.models.evaluate import evaluate, window_length
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.runs.loading import load_for_inference
from decentra.tools import adapter_routing
from decentra.tools.inference import check_model_folder
from decentra.tools.texts import read_eval_texts, tokenize

MAX_WINDOWS = 512  # evenly spread over each text


def evaluate_checkpoint(
    folder: Path, texts: Sequence[str] = (), length: int | None = None
) -> dict[str, Any]:
    """Returns what `decentra model eval --json` prints: the loss on each text, and their mean.

    `loss` is in nats per token. `nats_per_byte` can be compared across tokenizers.

    Args:
        folder: A model, an adapter, or what `model add-expert` wrote.
        texts: As for `read_eval_texts`.
        length: The tokens that the model reads at a time; default: see `window_length`.

    Raises:
        ConfigError: The folder or a text is missing, or the length does not fit the model.
        DataError: A text cannot be read, or is too short.
        IntegrityError: The model's files are damaged.
    """
    check_model_folder(folder)
    texts_by_name = read_eval_texts(texts)
    if adapter_routing.has_routed_adapters(folder):
        if length is not None:
            raise ConfigError("--length: routed adapters read pieces of a fixed size; leave it out")
        decoded = {name: text.decode(errors="replace") for name, text in texts_by_name.items()}
        return adapter_routing.evaluate(folder, decoded, load_for_inference)

    model = load_for_inference(folder)
    tokenizer = load_tokenizer(folder)
    length = window_length(model.config, length)
    losses = {}
    nats_per_byte = {}
    for name, text in texts_by_name.items():
        tokens_N = tokenize(tokenizer, text)
        losses[name] = evaluate(model, tokens_N, length, max_windows=MAX_WINDOWS)
        nats_per_byte[name] = losses[name] * len(tokens_N) / len(text)
    return {
        "ok": True,
        "dir": str(folder),
        "loss": fmean(losses.values()),
        "loss_per_domain": losses,
        "nats_per_byte": fmean(nats_per_byte.values()),
        "nats_per_byte_per_domain": nats_per_byte,
    }
