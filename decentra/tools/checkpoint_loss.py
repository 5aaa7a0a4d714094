"""Measures the loss of a model folder on texts, for `decentra model eval`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentra.config import DataSpec
from decentra.data.domains import embedded_domains
from decentra.data.tokens import tensor_of
from decentra.errors import DataError
from decentra.models.ensemble import whole_in
from decentra.models.evaluate import evaluate
from decentra.models.folder import open_checkpoint
from decentra.runs.loading import load_for_inference
from decentra.tools import adapter_routing
from decentra.tools.evaluate import model_of
from decentra.tools.inference import check_model_folder
from decentra.tools.texts import judged

MAX_WINDOWS = 512  # of each text, evenly spread


def evaluate_checkpoint(folder: Path, texts: Sequence[str] = ()) -> dict[str, Any]:
    """Returns what `decentra model eval --json` prints: the loss on each text, and their mean.

    `loss` is in nats per token. `nats_per_byte` can be compared across tokenizers. For an ensemble,
    `loss_of_common` is the loss of the shared model alone.

    Args:
        folder: What `pull` or one of the `model` commands wrote.
        texts: Files, folders, or embedded domains, of which the held-out part is read. By default,
            the embedded domains of the model's run.

    Raises:
        ConfigError: The folder or a text is missing, or there is no text to read.
        IntegrityError: The model's files are not as decentra wrote them.
    """
    if adapter_routing.is_parts(folder):
        return _evaluate_routed_adapters(folder, texts)

    check_model_folder(folder)
    with open_checkpoint(folder) as checkpoint:
        manifest = checkpoint.manifest
        tokenizer = checkpoint.tokenizer()
        model = model_of(checkpoint.config, checkpoint)
    text_names = texts or _embedded_domains_of(manifest.data)
    if not text_names:
        raise DataError(f"run '{manifest.name}' has no embedded domains; give a text with --text")

    seq_len = manifest.data.seq_len
    ensemble = whole_in(folder, model, seq_len)
    losses = {}
    shared_losses = {}
    nats_per_byte = {}
    for name, text in judged(text_names, manifest.data).items():
        tokens = tokenizer.encode(text)
        if ensemble is None:
            losses[name] = evaluate(model, tokens, seq_len, max_windows=MAX_WINDOWS)
        else:
            losses[name], shared_losses[name] = ensemble.evaluate(tensor_of(tokens), MAX_WINDOWS)
        nats_per_byte[name] = losses[name] * len(tokens) / len(text)

    result = {
        "ok": True,
        "dir": str(folder),
        "loss": _mean(losses),
        "loss_per_domain": losses,
        "nats_per_byte": _mean(nats_per_byte),
        "nats_per_byte_per_domain": nats_per_byte,
    }
    if shared_losses:
        result["loss_of_common"] = _mean(shared_losses)
        result["loss_of_common_per_domain"] = shared_losses
    return result


def default_texts(folder: Path) -> list[str]:
    """Returns the embedded domains on which a model's run trained."""
    with open_checkpoint(folder) as checkpoint:
        return _embedded_domains_of(checkpoint.manifest.data)


def _embedded_domains_of(data: DataSpec) -> list[str]:
    return [name for name in data.domains if name in embedded_domains()]


def _evaluate_routed_adapters(folder: Path, text_names: Sequence[str]) -> dict[str, Any]:
    texts = judged(text_names or embedded_domains(), DataSpec())
    decoded = {name: text.decode(errors="replace") for name, text in texts.items()}
    return adapter_routing.evaluate(folder, decoded, load_for_inference)


def _mean(values: Mapping[str, float]) -> float:
    return sum(values.values()) / len(values)
