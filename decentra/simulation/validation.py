"""Chooses the result of a simulated training as a sync run chooses its own."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence

import torch

from decentra.config import Manifest
from decentra.protocol import log, results
from decentra.simulation.swarm import CommonModel, Weights


class Validation:
    """Scores and keeps the weights of the validated rounds.

    Args:
        manifest: A sync run.
        model: The model that is trained.
        peers: The peers whose rows it is trained on.
        held_out_loss: Returns the model's loss on a peer's held-out rows; None if it has none.
    """

    def __init__(
        self,
        manifest: Manifest,
        model: CommonModel,
        peers: Sequence[str],
        held_out_loss: Callable[[str], float | None],
    ) -> None:
        self._manifest = manifest
        self._model = model
        self._peers = peers
        self._held_out_loss = held_out_loss
        self._losses = defaultdict[str, dict[int, float]](dict)
        self._weights: dict[int, Weights] = {}

    def is_due(self, number: int) -> bool:
        """Returns whether this round is validated."""
        return results.is_validated(self._manifest, number)

    def record(self, number: int) -> None:
        """Scores the model, which has the weights of this round."""
        for peer in self._peers:
            loss = self._held_out_loss(peer)
            if loss is not None:
                self._losses[peer][number] = loss
        has_all_scores = all(number in self._losses[peer] for peer in self._peers)
        if has_all_scores and 0 < number < self._manifest.stop.num_slices:
            fragments = self._model.layout.fragments
            self._weights[number] = {each.id: torch.empty(each.num_elements) for each in fragments}
            self._model.copy_to(self._weights[number])

    def load_result(self) -> log.Result:
        """Gives the model the chosen weights, unless these are the last ones."""
        losses = {peer: self._losses[peer] for peer in self._peers}
        rounds = range(self._manifest.stop.num_slices + 1)
        result = results.choose_result(self._manifest, losses, rounds)
        if result.round in self._weights:
            self._model.load(self._weights[result.round])
        return result
