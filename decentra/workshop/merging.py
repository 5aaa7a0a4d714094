"""Several models of one architecture into one: merges and greedy soups. Checkpoints in, checkpoint
out.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from decentra.errors import ConfigError
from decentra.hf.checkpoint import Checkpoint, check_target, open_checkpoint
from decentra.model.decoder import model_of
from decentra.modular import combine, soup
from decentra.modular.combine import Recipe
from decentra.modular.parts import State
from decentra.workshop import texts as text_of
from decentra.workshop.looking import losses, mean
from decentra.workshop.saving import (
    NUM_WINDOWS,
    Result,
    Say,
    check_same_function,
    kind_of,
    lineage_of,
    save,
)


def _open(stack: ExitStack, folders: Sequence[Path]) -> list[Checkpoint]:
    opened = [stack.enter_context(open_checkpoint(folder)) for folder in folders]
    for other in opened[1:]:
        check_same_function(other, opened[0])
    return opened


def merge(folders: Sequence[Path], target: Path, recipe: Recipe, base: Path | None) -> Result:
    """Models of one architecture into one, a parameter at a time."""
    check_target(target)
    if len(folders) + (base is not None) < 2:
        raise ConfigError(
            f"merge: one model, {folders[0]}, is not merged with anything; the first folder is OUT, the models follow"
        )
    with ExitStack() as stack:
        opened = _open(stack, [*folders, *([] if base is None else [base])])
        first, models, origin = (
            opened[0],
            opened[: len(folders)],
            None if base is None else opened[-1],
        )
        merged = combine.merged(first.shapes, models, origin, recipe)
        made_of = [{"name": one.folder.resolve().name, "files": one.hashes} for one in models]
        lineage = lineage_of(
            first,
            "merge",
            recipe=vars(recipe),
            models=made_of,
            base=None if origin is None else origin.hashes,
        )
        save(target, first, first.spec, merged, lineage)
    return {
        "ok": True,
        "dir": str(target),
        "method": recipe.method,
        "num_models": len(folders),
        "kind": kind_of(first.spec),
    }


def greedy_soup(folders: Sequence[Path], target: Path, texts: Sequence[str], say: Say) -> Result:
    """A greedy soup by held-out loss."""
    check_target(target)
    if len(folders) < 2:
        raise ConfigError(
            f"soup: one model, {folders[0] if folders else 'none'}, makes none; the first folder is OUT, the models follow"
        )
    with ExitStack() as stack:
        opened = _open(stack, folders)
        first, data = opened[0], opened[0].manifest.data
        tokenizer = first.tokenizer()
        held_out = {
            name: tokenizer.encode(text.data) for name, text in text_of.judged(texts, data).items()
        }

        def judge(state: State) -> float:
            return mean(losses(model_of(state, first.spec), held_out, data.seq_len, NUM_WINDOWS))

        chosen = soup.greedy_soup([one.state() for one in opened], judge, say)
        made_of = [
            {"name": folders[i].resolve().name, "files": opened[i].hashes}
            for i in chosen.ingredients
        ]
        save(
            target,
            first,
            first.spec,
            chosen.state.items(),
            lineage_of(first, "soup", models=made_of, loss=chosen.loss),
        )
    return {
        "ok": True,
        "dir": str(target),
        "ingredients": [str(folders[i]) for i in chosen.ingredients],
        "loss": chosen.loss,
        "tried": [{"model": str(folders[i]), "loss": loss} for i, loss in chosen.tried],
    }
