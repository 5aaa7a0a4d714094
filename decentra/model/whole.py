"""One model out of the versions that members have of it: the text so far decides whose experts go
on.

Shapes: V versions, the common one first; W windows of a text, one after the other.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor, nn

from decentra.model.evaluate import evenly, windows_of
from decentra.model.output import window_losses

CONTEXT = 512  # tokens that decide
COMMON = ""  # no member has this name
MEMBERS = "decentra-members"  # folder beside a model, with the versions of its members


def whole_in(folder: Path, model: nn.Module, seq_len: int) -> Whole | None:
    """A model in a folder that ``pull --whole`` wrote; None where there are no versions of members."""
    files = sorted((folder / MEMBERS).glob("*.safetensors"))
    return (
        Whole(model, seq_len, {path.stem: safetensors.torch.load_file(path) for path in files})
        if files
        else None
    )


class Whole:
    """``model``: with the common weights; it reads ``seq_len`` tokens at a time. ``versions``: by
    member, what is added to some tensors.
    """

    def __init__(
        self, model: nn.Module, seq_len: int, versions: Mapping[str, Mapping[str, Tensor]]
    ) -> None:
        self.model, self._seq_len = model, seq_len
        self._versions: dict[str, Mapping[str, Tensor]] = {COMMON: {}, **versions}
        names = {name for tensors in versions.values() for name in tensors}
        self._common = {
            name: value.detach().clone()
            for name, value in model.state_dict().items()
            if name in names
        }

    def use(self, name: str) -> nn.Module:
        """The model with this member's weights; ``COMMON``: with those of all."""
        added = self._versions[name]
        self.model.load_state_dict(
            {
                key: value + added[key] if key in added else value
                for key, value in self._common.items()
            },
            strict=False,
        )
        return self.model

    def choose(self, tokens_T: Tensor) -> str:
        """The version that predicts this text best, int64 [T]; the common one for less than two
        tokens.
        """
        if len(tokens_T) < 2:
            return COMMON
        text_T = tokens_T[-CONTEXT - 1 :]
        size = min(self._seq_len, len(text_T) - 1)
        windows_WT1 = text_T[(len(text_T) - 1) % size :].unfold(0, size + 1, size)
        return list(self._versions)[int(self._losses(windows_WT1).mean(1).argmin())]

    def evaluate(self, tokens_N: Tensor, max_windows: int) -> tuple[float, float]:
        """Nats per token with the versions that the ``CONTEXT`` tokens before each window choose,
        and with the common one alone. As ``evaluate.evaluate``.
        """
        all_WT1 = windows_of(tokens_N, self._seq_len, None)
        judged_J = evenly(len(all_WT1), max_windows)
        back_C = torch.arange(max(1, CONTEXT // self._seq_len) + 1)
        places_JC = judged_J[:, None] - back_C  # each window, and those before it
        needed_W, index_JC = torch.unique(places_JC.clamp_min(0), return_inverse=True)
        losses_VJC = self._losses(all_WT1[needed_W])[:, index_JC]
        before_VJ = (losses_VJC * (places_JC >= 0))[..., 1:].sum(-1)
        chosen_J = before_VJ.argmin(0)  # the common one where nothing came before
        return float(losses_VJC[..., 0].gather(0, chosen_J[None]).mean()), float(
            losses_VJC[0, :, 0].mean()
        )

    def _losses(self, windows_WT1: Tensor) -> Tensor:
        """[V, W]"""
        found = []
        with torch.inference_mode():
            for name in self._versions:
                model = self.use(name).eval()
                found.append(
                    torch.cat([window_losses(model, part) for part in torch.split(windows_WT1, 16)])
                )
        self.use(COMMON)
        return torch.stack(found)
