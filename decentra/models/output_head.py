"""What the losses that compute a model's logits in chunks need to know about its output head.

Shapes: B batch, T tokens per row, V vocabulary.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
lazy from transformers import PreTrainedModel

from decentra.models.hf.architecture import get_embedding

IGNORE_INDEX = -100  # the label that `cross_entropy` ignores
CPU_CHUNK_LOGITS = 1 << 24
DEVICE_CHUNK_LOGITS = 1 << 26  # enough tokens to keep a GPU busy with any vocabulary
# Outputs of the head from which `LogitTransform.measure` reads the scale and the cap, and on which
# it checks them. They are powers of two, and exact in fp16.
_PROBES = (2.0**-10, 2.0**15, -32.0, -1.0, 4.0, 16.0)


@dataclass(frozen=True)
class LogitTransform:
    """What a model does to the output x of its head: `cap * tanh(scale * x / cap)`."""

    scale: float = 1.0
    cap: float | None = None

    def __call__(self, logits: Tensor) -> Tensor:
        if self.scale != 1:
            logits = logits * self.scale
        return logits if self.cap is None else (logits / self.cap).tanh() * self.cap

    @classmethod
    @torch.no_grad()
    def measure(cls, model: PreTrainedModel) -> LogitTransform | None:
        """Returns a model's transform, or None if it has another form.

        Model families give these settings many names, so they are read from the logits that the
        model returns for known outputs of its head.
        """
        device = get_embedding(model).device
        if device.type == "meta":  # there are no values to read
            return cls()
        probes = []

        def replace_output(_head: nn.Module, _inputs: Any, output_BTV: Tensor) -> Tensor:
            probes_V = torch.tensor(_PROBES, device=device).repeat(output_BTV.shape[-1])
            probes.append(probes_V[: output_BTV.shape[-1]].expand(output_BTV.shape))
            return probes[0].clone()

        with model.get_output_embeddings().register_forward_hook(replace_output):
            tokens_BT = torch.zeros(1, 1, dtype=torch.int64, device=device)
            logits_BTV = model(input_ids=tokens_BT, use_cache=False).logits.float()
        if len(probes) != 1 or probes[0].shape != logits_BTV.shape:
            return None
        small, large = logits_BTV.flatten()[:2].tolist()
        scale = small / _PROBES[0]
        transform = cls(scale, large if large < scale * _PROBES[1] / 2 else None)
        return transform if torch.allclose(transform(probes[0]), logits_BTV, 1e-4) else None


def chunk_rows(head: Any, device: torch.device) -> int:
    """Returns the number of tokens whose fp32 logits may exist at once."""
    max_logits = CPU_CHUNK_LOGITS if device.type == "cpu" else DEVICE_CHUNK_LOGITS
    return max(1, max_logits // int(head.weight.shape[0]))


@contextmanager
def divert_head(head: nn.Module, consume: Callable[[Tensor], None]) -> Iterator[None]:
    """Passes the head's next input [B, T, D] to `consume`, and only one position to the head.

    `consume` thus runs inside the model's forward pass, where DDP, FSDP2 and autocast expect it.
    """

    def divert(_head: nn.Module, arguments: tuple[Tensor]) -> Tensor:
        hook.remove()  # `consume` may call the head
        consume(arguments[0])
        return arguments[0][:1, :1].detach()

    with head.register_forward_pre_hook(divert, prepend=True) as hook:
        yield
