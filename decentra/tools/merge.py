"""Writes one model from the folders of several with the same architecture: merges and soups."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.checkpoints import StateDict
from decentra.models.folder import ModelFolder, check_target
from decentra.tools.lineage import (
    Report,
    describe_experts,
    extend_lineage,
    open_compatible,
    save_derived,
)
from decentra.tools.losses import NUM_EVAL_WINDOWS, build_for_evaluation, compute_mean_loss
from decentra.tools.merge_methods import MergeConfig, make_merged_reader
from decentra.tools.soup import select_greedy_soup
from decentra.tools.texts import tokenize_eval_texts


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
        lineage = extend_lineage(
            first,
            "merge",
            recipe=asdict(config),
            models=[_describe(model) for model in models],
            base=None if base_model is None else base_model.hashes,
        )
        save_derived(target, first, first.config, read, lineage)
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
        held_out = tokenize_eval_texts(texts, first)

        def compute_loss(state: StateDict) -> float:
            model = build_for_evaluation(first.config, state.__getitem__)
            return compute_mean_loss(model, held_out, first.manifest.data.seq_len, NUM_EVAL_WINDOWS)

        soup = select_greedy_soup([model.state() for model in models], compute_loss, log)

        def read(name: str) -> Tensor:
            return soup.state[name].to(first(name).dtype)

        ingredients = [_describe(models[index]) for index in soup.ingredients]
        lineage = extend_lineage(first, "soup", models=ingredients, loss=soup.loss)
        save_derived(target, first, first.config, read, lineage)

    trials = soup.trial_losses.items()
    return {
        "ok": True,
        "dir": str(target),
        "ingredients": [str(folders[index]) for index in soup.ingredients],
        "loss": soup.loss,
        "tried": [{"model": str(folders[index]), "loss": loss} for index, loss in trials],
    }


def _describe(model: ModelFolder) -> dict[str, Any]:
    return {"name": model.folder.resolve().name, "files": model.hashes}
