"""Makes one model out of several of the same architecture: merges and greedy soups."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.folder import ModelFolder, check_target
from decentra.models.parts import State
from decentra.tools import merge_methods, soup
from decentra.tools.evaluate import losses, mean, model_of
from decentra.tools.lineage import (
    NUM_WINDOWS,
    Result,
    Say,
    kind_of,
    lineage_of,
    open_matching,
    save,
)
from decentra.tools.merge_methods import Recipe
from decentra.tools.texts import judged


def merge(folders: Sequence[Path], target: Path, recipe: Recipe, base: Path | None) -> Result:
    """Merges models one tensor at a time. The result has the names and dtypes of the first.

    Args:
        folders: The models.
        target: The new folder.
        recipe: The method and its settings.
        base: Their common ancestor, which some methods need.

    Raises:
        ConfigError: The models do not fit each other or the recipe, or the target exists.
    """
    check_target(target)
    sources = list(folders) if base is None else [*folders, base]
    if len(sources) < 2:
        raise ConfigError(
            f"merge: one model, {folders[0]}, is not merged with anything; "
            "the first folder is OUT, the models follow"
        )
    with ExitStack() as stack:
        models = open_matching(stack, sources)
        ancestor = None if base is None else models.pop()
        first = models[0]
        read = merge_methods.merged(models, ancestor, recipe)
        lineage = lineage_of(
            first,
            "merge",
            recipe=vars(recipe),
            models=[_describe(model) for model in models],
            base=None if ancestor is None else ancestor.hashes,
        )
        save(target, first, first.config, read, lineage)
    return {
        "ok": True,
        "dir": str(target),
        "method": recipe.method,
        "num_models": len(folders),
        "kind": kind_of(first.config),
    }


def greedy_soup(folders: Sequence[Path], target: Path, texts: Sequence[str], say: Say) -> Result:
    """Writes the greedy soup of some models, see `tools.soup`. It holds all of them in memory.

    Args:
        folders: The models.
        target: The new folder.
        texts: The held-out texts that judge the soup, see `texts.judged`.
        say: Gets a line of progress for each model.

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
        models = open_matching(stack, folders)
        first = models[0]
        data = first.manifest.data
        tokenizer = first.tokenizer()
        held_out = {name: tokenizer.encode(text.data) for name, text in judged(texts, data).items()}

        def judge(state: State) -> float:
            model = model_of(first.config, state.__getitem__)
            return mean(losses(model, held_out, data.seq_len, NUM_WINDOWS))

        best = soup.greedy_soup([model.state() for model in models], judge, say)

        def read(name: str) -> Tensor:
            return best.state[name].to(first(name).dtype)

        ingredients = [_describe(models[number]) for number in best.ingredients]
        lineage = lineage_of(first, "soup", models=ingredients, loss=best.loss)
        save(target, first, first.config, read, lineage)
    return {
        "ok": True,
        "dir": str(target),
        "ingredients": [str(folders[number]) for number in best.ingredients],
        "loss": best.loss,
        "tried": [{"model": str(folders[number]), "loss": loss} for number, loss in best.tried],
    }


def _describe(model: ModelFolder) -> Result:
    return {"name": model.folder.resolve().name, "files": model.hashes}
