"""Detects a model whose activations exceed the range of fp16, as those of Gemma 3 do.

Loss scaling repairs only the backward pass. Without this check, such a model would produce NaN
losses and meaningless text.
"""

from typing import Any

from torch.utils.hooks import RemovableHandle

OVERFLOW = "this model's activations overflow in fp16, and the device has no bf16"


def watch_overflow(model: Any, error: Exception) -> RemovableHandle:
    """Makes a forward pass raise `error` if the decoder's output is not finite.

    Each check waits for the device. Call `remove` on the result to end them.

    Args:
        model: A causal language model of transformers or PEFT.
        error: The exception to raise.
    """

    def check(_decoder: Any, _inputs: Any, output: Any) -> None:
        if not output[0].isfinite().all():
            raise error

    handle: RemovableHandle = model.get_decoder().register_forward_hook(check)
    return handle
