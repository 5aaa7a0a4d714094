"""Writes one model from the folders of several with the same architecture: merges and soups."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.building import build_empty, load_tensors
from decentra.models.checkpoints import StateDict
from decentra.models.evaluate import compute_mean_loss, window_length
from decentra.models.folder import check_target
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.tools.merge_methods import MergeConfig, make_merged_reader
from decentra.tools.soup import select_greedy_soup
from decentra.tools.sources import (
    Report,
    describe_experts,
    open_compatible,
    save_derived,
)
from decentra.tools.texts import read_eval_texts, tokenize

NUM_EVAL_WINDOWS = 64  # from each text


def merge(folders: Sequence[Path], target: Path, config: MergeConfig, base: Path | None) -> Report:
    """Merges models one tensor at a time. The result has the names and dtypes of the first.

    Args:
        folders: The models.
        target: The new folder.
        config: The method and its settings.
        base: Their common base, which the methods with task vectors need.

    Raises:
        ConfigError: The models do not fit each other or the settings, or the target exists.
    """
    check_target(target)
    sources = list(folders) if base is None else [*folders, base]
    if len(sources) < 2:
        raise ConfigError(
            f"merge: one model, {folders[0]}, is not merged with anything; "
            "the first folder is OUT, the models follow"
        )
    with ExitStack() as stack:
        models = open_compatible(stack, sources)
        base_model = None if base is None else models.pop()
        first = models[0]
        read = make_merged_reader(models, base_model, config)
        save_derived(target, first, first.config, read, "merge")
    return {
        "ok": True,
        "dir": str(target),
        "method": config.method,
        "num_models": len(folders),
        "kind": describe_experts(first.config),
    }


def write_greedy_soup(
    folders: Sequence[Path],
    target: Path,
    texts: Sequence[str],
    log: Callable[[str], None],
) -> Report:
    """Writes the greedy soup of some models, see `tools.soup`. It holds all of them in memory.

    Args:
        folders: The models.
        target: The new folder.
        texts: The held-out texts that select the ingredients, see `texts.read_eval_texts`.
        log: Gets a line of progress for each model after the best.

    Raises:
        ConfigError: The models do not fit each other, or the target exists.
    """
    check_target(target)
    if len(folders) < 2:
        raise ConfigError(
            f"soup: expected two models or more, got {len(folders)}; "
            "the first folder is OUT, the models follow"
        )
    with ExitStack() as stack:
        models = open_compatible(stack, folders)
        first = models[0]
        tokenizer = load_tokenizer(first.folder)
        held_out = {
            name: tokenize(tokenizer, text) for name, text in read_eval_texts(texts).items()
        }
        candidate = build_empty(first.config)
        length = window_length(first.config)

        def compute_loss(state: StateDict) -> float:
            load_tensors(candidate, state, state.__getitem__)
            return compute_mean_loss(candidate, held_out, length, NUM_EVAL_WINDOWS)

        soup = select_greedy_soup([model.state() for model in models], compute_loss, log)

        def read(name: str) -> Tensor:
            return soup.state[name].to(first(name).dtype)

        save_derived(target, first, first.config, read, "soup")

    trials = soup.trial_losses.items()
    return {
        "ok": True,
        "dir": str(target),
        "ingredients": [str(folders[index]) for index in soup.ingredients],
        "loss": soup.loss,
        "tried": [{"model": str(folders[index]), "loss": loss} for index, loss in trials],
    }
