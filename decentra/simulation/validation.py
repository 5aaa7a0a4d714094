"""Selects the best round of a simulation, using the same rule as a real synchronous run.

A synchronous run evaluates the global model in a few rounds, on each peer's held-out (validation)
data. These losses determine which round becomes the final model.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence

import torch

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.protocol import log, results
from decentra.simulation.swarm import SimulatedModel, Weights


class Validation:
    """Computes held-out losses for the validated rounds and stores their weights.

    Args:
        manifest: The configuration of a synchronous run.
        model: The model being trained.
        peers: The names of the peers that provide the training data.
        held_out_loss: A function that returns the model's loss on a peer's held-out rows, or None
            if the peer has no held-out rows.
    """

    def __init__(
        self,
        manifest: Manifest,
        model: SimulatedModel,
        peers: Sequence[str],
        held_out_loss: Callable[[str], float | None],
    ) -> None:
        self._rules = resolve(manifest).slices
        self._model = model
        self._peers = peers
        self._held_out_loss = held_out_loss
        self._losses = defaultdict[str, dict[int, float]](dict)
        self._weights: dict[int, Weights] = {}

    def is_due(self, number: int) -> bool:
        """Returns whether validation is scheduled for the given round."""
        return results.is_validated(self._rules, number)

    def record(self, number: int) -> None:
        """Records the held-out losses of a round. The model must hold that round's weights."""
        for peer in self._peers:
            loss = self._held_out_loss(peer)
            if loss is not None:
                self._losses[peer][number] = loss
        has_scores = any(number in self._losses[peer] for peer in self._peers)
        if has_scores and 0 < number < self._rules.num_rounds:
            fragments = self._model.layout.fragments
            self._weights[number] = {
                fragment.id: torch.empty(fragment.num_elements) for fragment in fragments
            }
            self._model.copy_to(self._weights[number])

    def load_result(self) -> log.Result:
        """Selects and returns the best round. Loads its weights unless it is the last round."""
        losses = {peer: self._losses[peer] for peer in self._peers}
        rounds = range(self._rules.num_rounds + 1)
        result = results.choose_result(self._rules, losses, rounds)
        if result.round in self._weights:
            self._model.load(self._weights[result.round])
        return result
