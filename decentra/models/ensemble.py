"""An ensemble of the peers' personalised weights, which uses those that fit the context best.

Shapes: V sets of weights, the common one first; W windows of a text; T tokens of a window;
J windows that are scored; C a scored window and those before it.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor, nn

from decentra.models.building import read_tensor, write_tensor
from decentra.models.evaluate import evenly_spaced_indices, split_into_windows, window_losses

CONTEXT_TOKENS = 512  # the loss on this many preceding tokens selects the weights
COMMON = ""  # stands for the common weights; no peer has this name
PERSONALISED_FOLDER = "decentra-peers"  # the folder beside a model that holds a file for each peer
BATCH_SIZE = 16


def find_personalised_files(folder: Path) -> list[Path]:
    """Returns the files with personalised weights that `pull --ensemble` wrote into a folder."""
    return sorted((folder / PERSONALISED_FOLDER).glob("*.safetensors"))


def load_ensemble(folder: Path, model: nn.Module, seq_len: int) -> Ensemble | None:
    """Returns the ensemble in a folder, or None if the folder has no personalised weights.

    Args:
        folder: The model's folder.
        model: The model from that folder, already loaded.
        seq_len: The tokens that the model reads at a time.
    """
    differences = {
        path.stem: safetensors.torch.load_file(path) for path in find_personalised_files(folder)
    }
    return Ensemble(model, seq_len, differences) if differences else None


class Ensemble:
    """Switches one model between the common weights and each peer's.

    Args:
        model: Has the common weights. It comes from `build_empty` or `replace_experts`.
        seq_len: The tokens that the model reads at a time.
        differences: For each peer, what is added to some tensors of `tensor_shapes`.
    """

    def __init__(
        self,
        model: nn.Module,
        seq_len: int,
        differences: Mapping[str, Mapping[str, Tensor]],
    ) -> None:
        self.model = model
        self._seq_len = seq_len
        self._differences: dict[str, Mapping[str, Tensor]] = {COMMON: {}, **differences}
        names: set[str] = set()
        for tensors in differences.values():
            names.update(tensors)
        self._common = {name: read_tensor(model, name).clone() for name in names}

    def use(self, peer: str) -> nn.Module:
        """Gives the model this peer's weights, or with `COMMON` the common ones, and returns it."""
        differences = self._differences[peer]
        for name, common in self._common.items():
            values = common + differences[name] if name in differences else common
            write_tensor(self.model, name, values)
        return self.model

    def choose(self, tokens_N: Tensor) -> str:
        """Returns the peer whose weights predict a text best; `COMMON` for fewer than 2 tokens."""
        if len(tokens_N) < 2:
            return COMMON
        context_N = tokens_N[-CONTEXT_TOKENS - 1 :]
        num_predicted = len(context_N) - 1
        seq_len = min(self._seq_len, num_predicted)
        # The oldest tokens are dropped, so that the last window ends with the text.
        windows_WT1 = split_into_windows(context_N[num_predicted % seq_len :], seq_len)
        best = int(self._losses(windows_WT1).mean(dim=1).argmin())
        return list(self._differences)[best]

    def evaluate(self, tokens_N: Tensor, max_windows: int) -> tuple[float, float]:
        """Computes the loss on the same windows as `evaluate.evaluate`.

        Args:
            tokens_N: The text, int64 [N].
            max_windows: The most windows to score, evenly spaced over the text.

        Returns:
            The loss in nats per token when the `CONTEXT_TOKENS` before each window select the
            weights, and the loss of the common weights.

        Raises:
            DataError: The text is shorter than one window.
        """
        windows_WT1 = split_into_windows(tokens_N, self._seq_len)
        scored_J = evenly_spaced_indices(len(windows_WT1), max_windows)
        offsets_C = torch.arange(max(1, CONTEXT_TOKENS // self._seq_len) + 1)
        positions_JC = scored_J[:, None] - offsets_C
        # Each window is computed once, even if it is in the context of several.
        needed_W, index_JC = torch.unique(positions_JC.clamp_min(0), return_inverse=True)
        losses_VJC = self._losses(windows_WT1[needed_W])[:, index_JC]

        context_loss_VJ = (losses_VJC * (positions_JC >= 0))[..., 1:].sum(dim=-1)
        chosen_J = context_loss_VJ.argmin(dim=0)  # the common weights where nothing came before
        losses_VJ = losses_VJC[..., 0]
        ensemble_loss = float(losses_VJ.gather(0, chosen_J[None]).mean())
        common_loss = float(losses_VJ[0].mean())
        return ensemble_loss, common_loss

    def _losses(self, windows_WT1: Tensor) -> Tensor:
        """Returns the loss of each set of weights on each window, [V, W]."""
        batches = torch.split(windows_WT1, BATCH_SIZE)
        losses = []
        for peer in self._differences:
            model = self.use(peer).eval()
            with torch.inference_mode():
                losses.append(torch.cat([window_losses(model, batch) for batch in batches]))
        self.use(COMMON)
        return torch.stack(losses)
