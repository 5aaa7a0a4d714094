"""Measures the loss of a model folder on texts, for `decentra model eval`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentra.config import DataSpec
from decentra.data.domains import embedded_domain_names
from decentra.errors import DataError
from decentra.models.evaluate import evaluate
from decentra.models.folder import open_checkpoint
from decentra.runs.loading import device_for_exact_model, load_for_inference
from decentra.tools import adapter_routing
from decentra.tools.inference import check_model_folder
from decentra.tools.losses import build_for_evaluation
from decentra.tools.texts import read_eval_texts

MAX_WINDOWS = 512  # evenly spread over each text


def evaluate_checkpoint(folder: Path, texts: Sequence[str] = ()) -> dict[str, Any]:
    """Returns what `decentra model eval --json` prints: the loss on each text, and their mean.

    `loss` is in nats per token. `nats_per_byte` can be compared across tokenizers.

    Args:
        folder: What `pull` or one of the `model` commands wrote.
        texts: Files, folders, or embedded domains, of which the held-out part is read. By default,
            the embedded domains of the model's run.

    Raises:
        ConfigError: The folder or a text is missing, or there is no text to read.
        IntegrityError: The model's files are not as decentra wrote them.
    """
    if adapter_routing.has_routed_adapters(folder):
        return _evaluate_routed_adapters(folder, texts)

    check_model_folder(folder)
    with open_checkpoint(folder) as checkpoint:
        manifest = checkpoint.manifest
        tokenizer = checkpoint.tokenizer()
        device = device_for_exact_model(checkpoint.config)
        model = build_for_evaluation(checkpoint.config, checkpoint, device)
    text_names = texts or _embedded_domains_of(manifest.data)
    if not text_names:
        raise DataError(f"run '{manifest.name}' has no embedded domains; give a text with --text")

    seq_len = manifest.data.seq_len
    losses = {}
    nats_per_byte = {}
    for name, text in read_eval_texts(text_names, manifest.data).items():
        tokens = tokenizer.encode(text)
        losses[name] = evaluate(model, tokens, seq_len, max_windows=MAX_WINDOWS)
        nats_per_byte[name] = losses[name] * len(tokens) / len(text)

    return {
        "ok": True,
        "dir": str(folder),
        "loss": _mean(losses),
        "loss_per_domain": losses,
        "nats_per_byte": _mean(nats_per_byte),
        "nats_per_byte_per_domain": nats_per_byte,
    }


def default_texts(folder: Path) -> list[str]:
    """Returns the embedded domains on which a model's run trained."""
    with open_checkpoint(folder) as checkpoint:
        return _embedded_domains_of(checkpoint.manifest.data)


def _embedded_domains_of(data: DataSpec) -> list[str]:
    return [name for name in data.domains if name in embedded_domain_names()]


def _evaluate_routed_adapters(folder: Path, text_names: Sequence[str]) -> dict[str, Any]:
    texts = read_eval_texts(text_names or embedded_domain_names(), DataSpec())
    decoded = {name: text.decode(errors="replace") for name, text in texts.items()}
    return adapter_routing.evaluate(folder, decoded, load_for_inference)


def _mean(values: Mapping[str, float]) -> float:
    return sum(values.values()) / len(values)
