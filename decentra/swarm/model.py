"""A trainer's model as its sidecar's requests see it. No waiting, and no messages."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from torch import nn
from torch.optim import LBFGS, Optimizer

from decentra.deltas.fragments.layout import Layout, Transfer
from decentra.ids import FragmentId
from decentra.ipc.model_check import ModelDescription, describe_tensors
from decentra.models.sharing.layer_settings import settings_of_layers, warn_of_other_layers
from decentra.models.sharing.roles import Roles
from decentra.models.sharing.shared import SharedModel
from decentra.runtime.ranks import Ranks
from decentra.swarm.tensors import RunTensors
from decentra.swarm.writes import WriteWatch


class TrainerModel(SharedModel):
    """A `SharedModel` that follows the run's roles, and checks the model around each exchange.

    Args:
        model: The user's model.
        roles: The roles that it proposes.
        optimizers: The optimizers that were passed to `Swarm`.
        is_private: See `RunTensors`.

    Attributes:
        writes: Detects loads and writes between steps, from `join` on.
    """

    def __init__(
        self, model: nn.Module, roles: Roles, optimizers: Sequence[Optimizer], *, is_private: bool
    ) -> None:
        super().__init__(model, roles.shared, optimizers)
        self.writes = WriteWatch({})
        self._roles = roles
        self._is_private = is_private
        self._tensors: RunTensors | None = None
        self._description: ModelDescription | None = None

    @property
    def tensors(self) -> RunTensors:
        """The model's tensors in the run, from `join` on."""
        assert self._tensors is not None
        return self._tensors

    @property
    def needs_stored(self) -> bool:
        """Whether the model lacks some of the frozen tensors that the run stores."""
        return bool(self.tensors.wanted)

    def describe(self) -> ModelDescription:
        """Returns what the sidecar checks against the run.

        A restarted sidecar gets the first description, because the peer's experts may have changed.
        """
        if self._description is None:
            self._description = describe_tensors(self.model, self._roles)
        return self._description

    def join(self, layout: Layout, ranks: Ranks) -> None:
        """Takes the roles of a run. For a restarted sidecar, the model stays as it is."""
        if self._tensors is not None:
            return
        self._tensors = RunTensors(self.model, self._roles, layout, is_private=self._is_private)
        self.shared = self._tensors.shared
        self.writes = WriteWatch(self._tensors.roles.shared)
        if ranks.is_first:
            self._tensors.announce_buffers()
            self._tensors.warn_of_unsaved_buffers()
            personal = [entry.tensor for entry in self._tensors.roles.personal.values()]
            warn_of_other_layers(settings_of_layers(self.model, personal), layout.meaning)
        self._tensors.compare_stored(ranks)

    def load_stored(self, path: Path, ranks: Ranks) -> None:
        """Loads the frozen tensors that the model lacks from the run's file."""
        self.tensors.load_stored(path, ranks)

    def begin(self, ranks: Ranks) -> None:
        """Notes that the model has the run's values, and that its training begins."""
        self.tensors.begin(is_told=ranks.is_first)

    def exchange(self, transfers: Mapping[FragmentId, Transfer], ranks: Ranks) -> None:
        """Makes transfers, without what the loop must not share.

        Raises:
            ConfigError: See `RunTensors.check_shared` and `WriteWatch.check_loads`. No transfer
                is made then.
        """
        if not transfers:
            return
        self.tensors.check_shared()
        if "snapshot" in transfers.values():
            self.writes.check_loads()
            self.tensors.warn_of_unshared_changes()
        self._transfer_all(transfers, ranks)
        if not {"shift", "load"}.isdisjoint(transfers.values()):
            self._forget_curvature()

    def end_evaluation(self, fragments: Collection[FragmentId], ranks: Ranks) -> None:
        """Swaps the model's own weights back in, whatever the evaluation has written."""
        self._transfer_all(dict.fromkeys(fragments, "swap"), ranks)

    def _forget_curvature(self) -> None:
        """L-BFGS would put the next change of the gradient down to its own last step."""
        for optimizer in self.optimizers:
            if isinstance(optimizer, LBFGS):
                optimizer.state.clear()

    def _transfer_all(self, transfers: Mapping[FragmentId, Transfer], ranks: Ranks) -> None:
        for fragment, transfer in transfers.items():
            self.transfer(transfer, fragment, ranks)
        self.writes.sample.remember()
        self.tensors.remember_buffers()
