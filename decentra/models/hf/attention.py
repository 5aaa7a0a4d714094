"""Keeps transformers' attention layers on fast kernels.

Shapes: B batch, T tokens.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch import Tensor, nn
lazy from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

from decentra.models.hf import transformers_internals
from decentra.models.hf.meta_model import load_model_config


def read_eager_attention(folder: Path) -> bool:
    """Returns whether a folder's model lacks SDPA, and so stores its attention scores."""
    model_class = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(load_model_config(folder)), None)
    return model_class is not None and not transformers_internals.supports_sdpa(model_class)


@contextmanager
def skip_padding_mask(model: Any, batch: Mapping[str, Tensor]) -> Iterator[None]:
    """Withholds a batch's attention mask from the model's layers if it only marks right padding.

    In a causal model, no token attends to later padding anyway. Without a mask, SDPA can use flash
    attention, and batches with and without padding share a compiled graph.

    Args:
        model: A causal language model of transformers or PEFT.
        batch: The model's inputs, on the CPU so that checking them needs no device sync.
    """
    if not is_right_padded(batch):
        yield
        return

    def remove_mask(_decoder: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        has_mask = "attention_mask" in kwargs
        return args, (kwargs | {"attention_mask": None} if has_mask else kwargs)

    with (
        model.get_decoder().register_forward_pre_hook(remove_mask, with_kwargs=True),
        transformers_internals.assume_unpacked_rows(),
    ):
        yield


def is_right_padded(batch: Mapping[str, Tensor]) -> bool:
    """Returns whether each sequence of a batch is a single row, followed by any padding."""
    mask_BT = batch.get("attention_mask")
    if mask_BT is None or mask_BT.ndim != 2 or "position_ids" in batch:
        return False
    return not (mask_BT[:, 1:] > mask_BT[:, :-1]).any()
