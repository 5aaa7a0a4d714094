"""Finds out whether a pretrained model can write the token that ends its answers.

Base models often come with the chat template of their instruction-tuned version, whose special
tokens were never in their training text. All such tokens end up with nearly the same row in the
output layer. An adapter does not change that layer, so it cannot prefer one of them to the others.

Shapes: R rows of the output layer, D its width.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from decentra.models.hf.pretrained import read_first_rows

if TYPE_CHECKING:
    from transformers import PreTrainedModel

NUM_COMPARED_ROWS = 32  # around the token, and at the end of the vocabulary
# Relative to the length of a typical row (tests/bench/LOG.md, "untrained tokens").
MAX_UNTRAINED_DISTANCE = 0.05


def is_untrained(token: int, meta_model: PreTrainedModel, folder: Path, hub: str | None) -> bool:
    """Returns whether a token's row in the output layer is almost zero, or almost another token's.

    It reads a few rows, and downloads no file. The result is False if the rows cannot be found.

    Args:
        token: The token's id, which is within the model's vocabulary.
        meta_model: The model on the meta device.
        folder: The model's folder. It need not have the weights if `hub` is given.
        hub: The model's `owner/name@commit` on the Hub, or None.

    Raises:
        ConfigError: The weights cannot be read.
    """
    names = _names_of_head(meta_model)

    def read(first_row: int) -> Tensor | None:
        rows_by_name = read_first_rows(folder, hub, names, NUM_COMPARED_ROWS, first_row)
        found = [rows_by_name[name] for name in names if name in rows_by_name]
        return found[0].float() if found else None

    vocab_size = len(meta_model.get_output_embeddings().weight)
    first_near = max(0, token - NUM_COMPARED_ROWS // 2)
    first_last = max(first_near + NUM_COMPARED_ROWS, vocab_size - NUM_COMPARED_ROWS)
    near_RD = read(first_near)
    typical_RD = read(vocab_size // 8)  # special and unused tokens are at the two ends
    index = token - first_near
    if near_RD is None or typical_RD is None or index >= len(near_RD):
        return False

    row_D = near_RD[index]
    others = [near_RD[:index], near_RD[index + 1 :], torch.zeros_like(row_D)[None]]
    last_RD = read(first_last)
    if last_RD is not None:
        others.append(last_RD)
    distance = (torch.cat(others) - row_D).norm(dim=1).min()
    return bool(distance < MAX_UNTRAINED_DISTANCE * typical_RD.norm(dim=1).median())


def _names_of_head(meta_model: PreTrainedModel) -> list[str]:
    """Returns the names that the output layer's matrix may have in a checkpoint, the best first."""
    weight = meta_model.get_output_embeddings().weight
    names = []
    for name, parameter in meta_model.named_parameters(remove_duplicate=False):
        if parameter is weight:
            # Multimodal checkpoints often keep the text model under another prefix.
            in_text_model = name.replace("model.language_model.", "model.")
            names += [name, f"language_model.{in_text_model}"]
    return names[::-1]  # the head comes after the embeddings that it may be tied to
