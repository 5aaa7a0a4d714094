"""Copies weights into and out of the user's model when the sidecar requests it.

`session` receives its requests and calls this module, which never waits for the sidecar or sends
messages to it.

Terms:
- Role: a tensor is shared (averaged across peers), frozen (not trained) or personal (local to one
  peer and never sent).
- Transfer: one operation on a fragment, such as "snapshot" (copy the weights out), "load"
  (overwrite them) or "shift" (add a vector to them).
- Exchange: a set of transfers between two optimizer steps.
"""

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from torch import nn
from torch.optim import LBFGS, Optimizer

from decentra.deltas.fragments.layout import LORA_SCALE, Layout, Transfer
from decentra.errors import ConfigError
from decentra.ids import FragmentId
from decentra.ipc.messages import ModelDescription
from decentra.models.hf.model_settings import extract_model_settings
from decentra.models.sharing.frozen_samples import frozen_samples
from decentra.models.sharing.layer_settings import describe_differences, get_layer_settings
from decentra.models.sharing.roles import Roles, has_plain_values
from decentra.models.sharing.shared import SharedModel
from decentra.models.sharing.tokenizer_settings import describe_tokenizer_difference
from decentra.runtime.ranks import Ranks
from decentra.swarm.allowances import Allowance, format_allow_argument
from decentra.swarm.tensors import RunTensors
from decentra.swarm.weight_copies import WeightCopyDetector
from decentra.swarm.writes import WriteDetector


class TrainerModel(SharedModel):
    """A `SharedModel` that applies the run's tensor roles and checks the model at each exchange.

    Args:
        model: The user's model.
        roles: The tensor roles (shared, frozen or personal) derived from the local model.
        optimizers: The optimizers that were passed to `Swarm`.
        wrappers: Other optimizers that wrap these, and may also keep a copy of the weights.
        allowed: The checks that the user has switched off.
        is_private: Whether the training loop uses differential privacy.

    Attributes:
        writes: Detects `load_state_dict` calls and writes between steps. Active after `join`.
        copies: Detects an optimizer that computes the weights from its own copy.
    """

    def __init__(
        self,
        model: nn.Module,
        roles: Roles,
        optimizers: Sequence[Optimizer],
        *,
        wrappers: Sequence[Optimizer],
        allowed: Collection[Allowance],
        is_private: bool,
    ) -> None:
        super().__init__(model, roles.shared, optimizers)
        self.writes = WriteDetector({})
        watched_tensors = {} if "weight_copies" in allowed else roles.shared
        self.copies = WeightCopyDetector(watched_tensors, [*optimizers, *wrappers])
        self.tokenizer_settings: Mapping[str, str] = {}  # a `Trainer` sets them
        self._allowed = allowed
        self._roles = roles
        self._is_private = is_private
        self._tensors: RunTensors | None = None
        self._description: ModelDescription | None = None

    @property
    def tensors(self) -> RunTensors:
        """The model's tensors with their roles in the run. Available after `join`."""
        assert self._tensors is not None
        return self._tensors

    @property
    def needs_stored(self) -> bool:
        """Whether any frozen tensors must be loaded from the run."""
        return bool(self.tensors.wanted)

    def describe(self) -> ModelDescription:
        """Returns the model description that the sidecar checks against the run.

        The result is cached. A restarted sidecar must receive the original description, even if the
        set of trainable MoE experts has changed since.
        """
        if self._description is None:
            self._description = describe_tensors(self.model, self._roles)
        return self._description

    def join(self, layout: Layout, ranks: Ranks) -> None:
        """Applies the run's tensor roles. Does nothing if called again after a sidecar restart.

        Raises:
            ConfigError: The model would compute other outputs than the run's from equal weights.
        """
        if self._tensors is not None:
            return
        self._tensors = RunTensors(self.model, self._roles, layout, is_private=self._is_private)
        self._tensors.allows_unshared_changes = "unshared_changes" in self._allowed
        self.shared = self._tensors.shared
        self.writes = WriteDetector(self._tensors.roles.shared)
        if "different_layers" not in self._allowed:
            self._check_layers(layout)
            self._tensors.check_unsaved_buffers()
        if "different_tokenizer" not in self._allowed:
            self._check_tokenizer(layout)
        if ranks.is_first:
            self._tensors.report_buffers()
        self._tensors.compare_stored(ranks)

    def load_stored(self, path: Path, ranks: Ranks) -> None:
        """Loads the frozen tensors that differ from the run's, from the file at `path`."""
        self.tensors.load_stored(path, ranks)

    def begin(self, ranks: Ranks) -> None:
        """Marks the start of training, after the run's values have been loaded into the model."""
        self.tensors.begin(is_told=ranks.is_first)

    def exchange(self, transfers: Mapping[FragmentId, Transfer], ranks: Ranks) -> None:
        """Checks that the shared tensors can be exchanged, and then performs the transfers.

        Raises:
            ConfigError: A shared tensor cannot be averaged safely, training has changed an unshared
                tensor, or `load_state_dict` has overwritten shared parameters. Nothing is
                transferred in that case.
        """
        if not transfers:
            return
        self.tensors.check_shared()
        if "snapshot" in transfers.values():
            self.writes.check_loads()
            self.tensors.check_unshared()
        is_update = not {"shift", "load"}.isdisjoint(transfers.values())
        if is_update:
            self.copies.updates.before_update()
        self._transfer_all(transfers, ranks)
        if is_update:
            self.copies.updates.after_update()
            self._forget_curvature()

    def end_evaluation(self, fragments: Collection[FragmentId], ranks: Ranks) -> None:
        """Swaps the local weights back in, without checking for writes during the evaluation."""
        self._transfer_all(dict.fromkeys(fragments, "swap"), ranks)

    def _check_tokenizer(self, layout: Layout) -> None:
        if difference := describe_tokenizer_difference(
            self.tokenizer_settings, layout.model_settings
        ):
            raise ConfigError(
                f"{difference}. The peers would train the same weights on different tokens. "
                "'decentra pull' saves the run's tokenizer with its model. If the difference is "
                'intended, use SwarmCallback(..., allow=["different_tokenizer"])'
            )

    def _check_layers(self, layout: Layout) -> None:
        personal = [entry.tensor for entry in self.tensors.roles.personal.values()]
        if differences := describe_differences(
            get_layer_settings(self.model, personal), layout.model_settings
        ):
            raise ConfigError(
                f"your model's layers differ from the run's: {differences}. "
                "Your model would compute different outputs from the same weights. "
                "Build it with the organiser's settings. "
                f"If the difference is intended, use {format_allow_argument('different_layers')}"
            )

    def _forget_curvature(self) -> None:
        """Clears the history of any L-BFGS optimizer.

        An exchange changes the weights, which would corrupt the curvature estimate of L-BFGS.
        """
        for optimizer in self.optimizers:
            if isinstance(optimizer, LBFGS):
                optimizer.state.clear()

    def _transfer_all(self, transfers: Mapping[FragmentId, Transfer], ranks: Ranks) -> None:
        for fragment, transfer in transfers.items():
            self.transfer(transfer, fragment, ranks)
        self.writes.sample.remember()
        self.tensors.remember_buffers()


def describe_tensors(model: nn.Module, roles: Roles) -> ModelDescription:
    """Returns the description of a model. With FSDP2, all ranks must call it."""
    frozen = {}
    for name, entry in roles.frozen.items():
        frozen[name] = entry.shape if has_plain_values(entry.tensor) else None
    samples = frozen_samples(model, {**roles.shared, **roles.personal})
    # A tied matrix has several names, but only the first has a role and can be loaded from the run.
    # Drop the samples for its other names.
    sampled_names = {*frozen, LORA_SCALE}
    return ModelDescription(
        parameters={name: entry.shape for name, entry in roles.parameters.items()},
        buffers={name: entry.shape for name, entry in roles.buffers.items()},
        frozen=frozen,
        personal=tuple(roles.personal),
        samples={name: sample for name, sample in samples.items() if name in sampled_names},
        meaning=extract_model_settings(model, [entry.tensor for entry in roles.personal.values()]),
    )
