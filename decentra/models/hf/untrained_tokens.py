"""Detects untrained tokens, such as an end-of-turn token that a base model cannot generate.

Base models often ship with the chat template of their instruction-tuned variant. The template's
special tokens never appeared in the pretraining data, so they have nearly identical rows in the
output layer. An adapter does not modify that layer and cannot learn to distinguish these tokens.

Shapes: R rows of the output layer, D hidden size.
"""

from pathlib import Path

import torch
from torch import Tensor
lazy from transformers import PreTrainedModel

from decentra.models.hf.weight_samples import read_first_rows

NUM_COMPARED_ROWS = 32  # number of rows read around the token and at the end of the vocabulary
# A token is untrained if its row is this close to zero or to another row, as a fraction of the
# median row norm. In SmolLM2-135M, the untrained `<|im_end|>` has 0.017, and in its instruct
# variant 0.16. The threshold is calibrated only on these models and GPT-2.
MAX_UNTRAINED_DISTANCE = 0.05


def is_untrained(token: int, meta_model: PreTrainedModel, folder: Path, hub: str | None) -> bool:
    """Returns whether a token's output embedding is nearly zero or nearly equal to another token's.

    Only a few rows are read, and no full file is downloaded. Returns False if the rows are not
    found in the checkpoint.

    Args:
        token: The token id, which must be within the model's vocabulary.
        meta_model: The model on the meta device.
        folder: The model's folder. The weights may be absent if `hub` is given.
        hub: The model's `owner/name@commit` on the Hub, or None.

    Raises:
        ConfigError: If the weights cannot be read.
    """
    names = _head_names(meta_model)

    def read(first_row: int) -> Tensor | None:
        rows_by_name = read_first_rows(folder, hub, names, NUM_COMPARED_ROWS, first_row)
        rows = [rows_by_name[name] for name in names if name in rows_by_name]
        return rows[0].float() if rows else None

    vocab_size = len(meta_model.get_output_embeddings().weight)
    near_start = max(0, token - NUM_COMPARED_ROWS // 2)
    tail_start = max(near_start + NUM_COMPARED_ROWS, vocab_size - NUM_COMPARED_ROWS)
    near_RD = read(near_start)
    typical_RD = read(vocab_size // 8)  # avoid the special and unused tokens at either end
    index = token - near_start
    if near_RD is None or typical_RD is None or index >= len(near_RD):
        return False

    row_D = near_RD[index]
    others = [near_RD[:index], near_RD[index + 1 :], torch.zeros_like(row_D)[None]]
    last_RD = read(tail_start)
    if last_RD is not None:
        others.append(last_RD)
    distance = (torch.cat(others) - row_D).norm(dim=1).min()
    return bool(distance < MAX_UNTRAINED_DISTANCE * typical_RD.norm(dim=1).median())


def _head_names(meta_model: PreTrainedModel) -> list[str]:
    """Returns candidate checkpoint names for the output layer's weight, in order of preference."""
    weight = meta_model.get_output_embeddings().weight
    names = []
    for name, parameter in meta_model.named_parameters(remove_duplicate=False):
        if parameter is weight:
            # Multimodal checkpoints often store the text model under a different prefix.
            text_model_name = name.replace("model.language_model.", "model.")
            names += [name, f"language_model.{text_model_name}"]
    return names[::-1]  # prefer the head, which is listed after any tied input embedding
