"""The interfaces through which each kind of run loads its model and exports its result."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

import safetensors.torch
from torch import Tensor

from decentra.config import ADAPTER, Manifest, RunKind
from decentra.doctor.plan import DevicePlan
from decentra.errors import IntegrityError
from decentra.hf.card import ModelCard, TrainingRecord, write_card
from decentra.hf.export import write_small_files
from decentra.hf.files import CONFIG_FILE
from decentra.hf.gate import CHECKPOINT_FORMAT_FILE
from decentra.hf.pretrained import (
    build_skeleton,
    check_adapter_limits,
    config_from_bytes,
    load_adapter_config,
    load_model_config,
)
from decentra.runs.size_check import check_size, max_adapter_parameters

# ---------------------------------------------------------------- loading


@dataclass(frozen=True)
class FinetuningLoader(ABC):
    """Builds the model that a peer of a fine-tuning run trains.

    Attributes:
        manifest: The run's manifest.
        folder: The run's fetched files.
        fetch_weights: Downloads the frozen weights.
    """

    manifest: Manifest
    folder: Path
    fetch_weights: Callable[[], None]

    @property
    def source(self) -> Path | str:
        """The folder, or the name on the Hub, with the configuration and the frozen weights."""
        if self.manifest.is_adapter and self.manifest.hub:
            return self.manifest.hub
        return self.folder

    @abstractmethod
    def load(self, plan: DevicePlan, arguments: dict[str, Any]) -> Any:
        """Returns the model to train. `Run.model` describes the arguments."""

    @abstractmethod
    def add_adapter(self, model: Any) -> Any:
        """Returns a base model with the run's adapter on it."""

    def adapter_config(self) -> Any:
        """Returns the run's `peft.LoraConfig`, after building it once under resource limits.

        Raises:
            IntegrityError: It is not LoRA, or is larger than the manifest announces.
        """
        config = load_adapter_config(self.folder / "adapter")
        if config.peft_type != "LORA":
            raise IntegrityError(
                f"run '{self.manifest.name}': expected a LoRA adapter, got {config.peft_type}"
            )
        check_adapter_limits(
            load_model_config(self.source), config, max_adapter_parameters(self.manifest)
        )
        return config


# ---------------------------------------------------------------- exporting


@dataclass(frozen=True)
class TrainedModel:
    """The trained tensors of a run, and the files that came with its model.

    Attributes:
        manifest: The run's manifest.
        files: Its small files, by name.
        state: The tensors in its log, fp32, by name.
        frozen: The file with the model's other tensors, if the run has one.
        lineage: How the model was made, for an exporter that `needs_lineage`.
        training: The rounds and the peers, for the model card.
    """

    manifest: Manifest
    files: Mapping[str, bytes]
    state: Mapping[str, Tensor]
    frozen: Path | None = None
    lineage: Mapping[str, Any] = field(default_factory=dict)
    training: TrainingRecord = field(default_factory=TrainingRecord)

    def card(self) -> ModelCard:
        """Returns what the model card says. It has the errors of `checked_config`."""
        model_class = None
        if self.manifest.kind is not RunKind.CUSTOM:
            model_class = type(build_skeleton(self.checked_config())).__name__
        checkpoint_format = json.loads(self.files.get(CHECKPOINT_FORMAT_FILE, b"{}"))
        return ModelCard(
            name=self.manifest.name,
            description=self.manifest.description,
            licence=self.manifest.licence,
            base_model=self.manifest.hub or checkpoint_format.get("hub"),
            model_class=model_class,
            training=self.training,
        )

    def count_parameters(self, *, is_merged: bool) -> int:
        """Returns the parameters of the exported model, or the trained ones of an adapter."""
        size = self.manifest.model.size
        is_whole_model = is_merged or not self.manifest.is_adapter
        if is_whole_model and self.manifest.kind is not RunKind.CUSTOM:
            return size.dense_parameters + size.expert_parameters
        return sum(tensor.numel() for tensor in self.state.values())

    def checked_config(self) -> Any:
        """Returns the model's configuration.

        Raises:
            IntegrityError: It is missing, or has another size than the manifest announces.
        """
        if CONFIG_FILE not in self.files:
            raise IntegrityError(
                f"run '{self.manifest.name}' has no {CONFIG_FILE}; tell its organiser"
            )
        config = config_from_bytes(self.files[CONFIG_FILE])
        check_size(self.manifest, config)
        return config

    def all_tensors(self) -> dict[str, Tensor]:
        """Returns the trained and the frozen tensors, by name.

        Raises:
            IntegrityError: The file with the frozen tensors is damaged.
        """
        if self.frozen is None:
            return dict(self.state)
        try:
            frozen = safetensors.torch.load_file(self.frozen)
        except safetensors.SafetensorError as error:
            raise IntegrityError(f"the run's untrained tensors cannot be read: {error}") from None
        return frozen | dict(self.state)


class Exporter(ABC):
    """Writes the result of one kind of run as an ordinary Hugging Face folder.

    Attributes:
        averages_weights: By default the result is the mean of the last weights, not the newest.
        needs_lineage: `write` uses `TrainedModel.lineage`.
    """

    averages_weights: ClassVar[bool] = False
    needs_lineage: ClassVar[bool] = False

    @abstractmethod
    def write(self, folder: Path, trained: TrainedModel, base: str | None) -> dict[str, Any]:
        """Writes the model in the form in which peers train it.

        Args:
            folder: An empty folder.
            trained: The run's result.
            base: An adapter's base model: a folder, or `name@commit` on the Hub.

        Returns:
            Entries for the summary that `pull` returns. "base" names the base model that the
            folder needs: it is None if it needs none, and empty if the run does not know it.
        """


class MergingExporter(Exporter):
    """An exporter for runs that know their base model, and so can merge an adapter into it.

    Attributes:
        merges_in_memory: Merging loads the complete base model, not one layer at a time.
    """

    merges_in_memory: ClassVar[bool]

    @abstractmethod
    def write_merged(self, folder: Path, trained: TrainedModel, base: str) -> None:
        """Writes the base model with the adapter merged into its weights.

        Args:
            folder: An empty folder. Its parent is scratch space.
            trained: The result of a run that trains an adapter.
            base: The base model: a folder, or `name@commit` on the Hub.

        Raises:
            ConfigError: The base model cannot be downloaded or loaded.
        """


def write_merged_files(folder: Path, trained: TrainedModel, config_file: bytes) -> None:
    """Writes the run's small files and the card beside merged weights, with this config.json."""
    files = {name: data for name, data in trained.files.items() if name != ADAPTER}
    write_small_files(folder, files | {CONFIG_FILE: config_file}, None)
    write_card(folder, trained.card())
