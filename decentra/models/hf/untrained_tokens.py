"""Detects untrained tokens, such as an end-of-turn token that a base model cannot generate.

Base models often ship with the chat template of their instruction-tuned variant. The template's
special tokens never appeared in the pretraining data, so they have nearly identical rows in the
output layer. `resize_token_embeddings` likewise sets the rows of new tokens to the mean of the
others. An adapter does not modify that layer and cannot learn to distinguish these tokens.

Shapes: R rows of the output layer, C candidates among them, D hidden size.
"""

from collections.abc import Collection
from itertools import compress, groupby
from pathlib import Path

import torch
from torch import Tensor
lazy from transformers import PreTrainedModel

from decentra.models.hf.weight_samples import read_first_rows

NUM_COMPARED_ROWS = 32  # number of rows read around the tokens and at the end of the vocabulary
WINDOW_ROWS = 1024  # tokens in one such range of IDs are read together
NUM_SAMPLES = 8  # number of ranges of ordinary tokens from which the mean row is estimated
SAMPLE_ROWS = 64
# A token is untrained if its row is this close to zero or to another row, as a fraction of the
# median row norm. In SmolLM2-135M, the untrained `<|im_end|>` has 0.017, and in its instruct
# variant 0.16. The thresholds are calibrated only on these models and GPT-2.
MAX_UNTRAINED_DISTANCE = 0.05
# It is also untrained if it is this close to the estimated mean row, as a fraction of the median
# distance from that row. In these models, a newly added token has 0.04, and their own over 0.7.
MAX_DISTANCE_FROM_MEAN = 0.2


def find_untrained(
    tokens: Collection[int], meta_model: PreTrainedModel, folder: Path, hub: str | None
) -> list[int]:
    """Returns the tokens whose output embeddings are nearly zero, the mean, or another token's.

    Only some rows are read, and no full file is downloaded. Tokens whose rows are not found in the
    checkpoint count as trained.

    Args:
        tokens: The IDs of the tokens to check.
        meta_model: The model on the meta device.
        folder: The model's folder. The weights may be absent if `hub` is given.
        hub: The model's `owner/name@commit` on the Hub, or None.

    Raises:
        ConfigError: If the weights cannot be read.
    """
    names = _head_names(meta_model)
    vocab_size, hidden_size = meta_model.get_output_embeddings().weight.shape

    def read(first_row: int, num_rows: int) -> Tensor:
        rows_by_name = read_first_rows(folder, hub, names, num_rows, first_row)
        rows = [rows_by_name[name] for name in names if name in rows_by_name]
        is_found = rows and rows[0].shape[1] == hidden_size
        return rows[0].float() if is_found else torch.empty(0, hidden_size)

    stride = vocab_size // NUM_SAMPLES
    num_rows = min(SAMPLE_ROWS, stride)
    starts = [number * stride + (stride - num_rows) // 2 for number in range(NUM_SAMPLES)]
    typical_RD = torch.cat([read(start, num_rows) for start in starts])
    if not len(typical_RD):
        return []
    mean_D = typical_RD.mean(dim=0)
    max_distance = MAX_UNTRAINED_DISTANCE * typical_RD.norm(dim=1).median()
    max_from_mean = MAX_DISTANCE_FROM_MEAN * (typical_RD - mean_D).norm(dim=1).median()

    untrained: list[int] = []
    for _, group in groupby(sorted(tokens), lambda token: token // WINDOW_ROWS):
        window = list(group)
        start = max(0, window[0] - NUM_COMPARED_ROWS // 2)
        end = window[-1] + NUM_COMPARED_ROWS // 2
        near_RD = read(start, end - start)
        last_RD = read(max(end, vocab_size - NUM_COMPARED_ROWS), NUM_COMPARED_ROWS)
        others_RD = torch.cat([near_RD, last_RD, torch.zeros(1, hidden_size)])
        window = [token for token in window if token - start < len(near_RD)]
        rows_CD = near_RD[[token - start for token in window]]
        # The nearest row is the token's own.
        distances_C = torch.cdist(rows_CD, others_RD).kthvalue(2).values
        is_mean_C = (rows_CD - mean_D).norm(dim=1) < max_from_mean
        untrained += compress(window, ((distances_C < max_distance) | is_mean_C).tolist())
    return untrained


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
