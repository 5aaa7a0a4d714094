"""Writes a run's trained weights as a standard transformers or PEFT folder.

The model's configuration and tokenizer files come from the organiser, so the configuration and the
tensor shapes are checked against the manifest. A recipe run is a run that uses the built-in
training script rather than a custom loop.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor
lazy from peft import LoraConfig
lazy from transformers import PreTrainedConfig

from decentra.config import ADAPTER, Manifest, RunKind
from decentra.errors import IntegrityError
from decentra.hub.download import download_weights
from decentra.hub.files import CONFIG_FILE, TensorFiles
from decentra.hub.sanitiser import ADAPTER_WEIGHTS, CHECKPOINT_FORMAT_FILE, EXPORTED_TENSORS_FILE
from decentra.models.adapters import b_matrix_changes, build_adapted_meta_model, write_adapter
from decentra.models.checkpoints import ChangeTensor, tensor_shapes, write_model
from decentra.models.hf.adapter_config import check_adapter_limits, load_adapter_config
from decentra.models.hf.adapter_loading import check_tensors_fit
from decentra.models.hf.card import UNKNOWN_LICENCE, ModelCard, TrainingRecord, write_card
from decentra.models.hf.checkpoint_format import read_format
from decentra.models.hf.dtypes import DEFAULT_DTYPE, to_saved_dtype, with_dtype
from decentra.models.hf.export import write_listed_tensors, write_small_files
from decentra.models.hf.meta_model import build_meta_model, config_from_bytes, load_model_config
from decentra.models.hf.quantization import check_can_finetune
from decentra.models.lora_factors import read_factors
from decentra.models.merging import merge_adapter, merged_config
from decentra.runs.creating.initial_weights import adapter_weights
from decentra.runs.size_check import check_size, max_adapter_parameters, max_weights_bytes

_ADAPTER_KEYS = ("r", "lora_alpha", "target_modules", "target_parameters", "task_type")


@dataclass(frozen=True)
class TrainedModel:
    """The trained tensors of a run, and the files that came with its model.

    Attributes:
        manifest: The run's manifest.
        files: The model's non-weight files, such as its configuration and tokenizer, by name.
        state: The trained tensors, fp32, by name.
        frozen: The file with the model's frozen tensors, if the run has one.
        training: The round count and per-peer metrics, for the model card.
        dtype: The dtype in which a recipe run's full or merged model is saved.
    """

    manifest: Manifest
    files: Mapping[str, bytes]
    state: Mapping[str, Tensor]
    frozen: Path | None = None
    training: TrainingRecord = field(default_factory=TrainingRecord)
    dtype: torch.dtype = DEFAULT_DTYPE

    def card(self) -> ModelCard:
        """Returns the contents of the model card. Raises the same errors as `checked_config`."""
        model_class = None
        if self.manifest.kind is not RunKind.CUSTOM:
            model_class = type(build_meta_model(self.checked_config())).__name__
        checkpoint_format = json.loads(self.files.get(CHECKPOINT_FORMAT_FILE, b"{}"))
        return ModelCard(
            name=self.manifest.name,
            description=self.manifest.description,
            licence=self.manifest.chosen_licence or UNKNOWN_LICENCE,
            base_model=self.manifest.hub or checkpoint_format.get("hub"),
            model_class=model_class,
            training=self.training,
        )

    def count_parameters(self, *, is_merged: bool) -> int:
        """Returns the model's parameter count. For an adapter, counts only trained parameters."""
        size = self.manifest.model.size
        is_whole_model = is_merged or not self.manifest.is_adapter
        if is_whole_model and self.manifest.kind is not RunKind.CUSTOM:
            return size.dense_parameters + size.expert_parameters
        return sum(tensor.numel() for tensor in self.state.values())

    def checked_config(self) -> PreTrainedConfig:
        """Returns the model's configuration.

        Raises:
            IntegrityError: The configuration is missing, or the model size differs from the size
                declared in the manifest.
        """
        if CONFIG_FILE not in self.files:
            raise IntegrityError(
                f"run '{self.manifest.name}' has no {CONFIG_FILE}; contact the run's organiser"
            )
        config = config_from_bytes(self.files[CONFIG_FILE])
        check_size(self.manifest, config)
        return config

    def all_tensors(self) -> dict[str, Tensor]:
        """Returns the trained and the frozen tensors, by name.

        Raises:
            IntegrityError: The file with the frozen tensors is corrupt.
        """
        if self.frozen is None:
            return dict(self.state)
        try:
            frozen = safetensors.torch.load_file(self.frozen)
        except safetensors.SafetensorError as error:
            raise IntegrityError(f"the run's frozen tensors cannot be read: {error}") from None
        return frozen | dict(self.state)


def write_result(folder: Path, trained: TrainedModel, base: str | None) -> str | None:
    """Writes an adapter in PEFT format, or a model in the layout of the run's initial checkpoint.

    Args:
        folder: A folder that has no model yet.
        trained: The run's result.
        base: An adapter's base model: a folder, or `name@commit` on the Hub.

    Returns:
        The base model that the folder requires. This is None if no base model is required, and an
        empty string if the run does not record which one.

    Raises:
        IntegrityError: The trained tensors do not match the model's configuration.
    """
    files = dict(trained.files)
    if EXPORTED_TENSORS_FILE in files:  # the tensor names come from a user's module or PEFT
        write_listed_tensors(folder, trained.files, trained.state, trained.frozen)
    elif trained.manifest.is_adapter:
        config = trained.checked_config()
        write_adapter(folder, config, _checked_adapter(trained, config), trained.state)
    else:
        _write_checkpoint(folder, trained)
        files[CONFIG_FILE] = with_dtype(files[CONFIG_FILE], trained.dtype)
    base_name = write_small_files(folder, files, base)
    write_card(folder, trained.card())
    return base_name


def write_merged(folder: Path, trained: TrainedModel, base: str) -> None:
    """Writes the base model with the adapter merged into its weights, tensor by tensor.

    Args:
        folder: An empty folder. Its parent is scratch space.
        trained: The result of a recipe run that trains an adapter.
        base: The base model: a folder, or `name@commit` on the Hub.

    Raises:
        ConfigError: The base model cannot be downloaded or loaded.
    """
    config = load_model_config(base)
    check_can_finetune(config, base, is_full=False)
    changes = _adapter_changes(trained, config, folder.with_name("adapter"))
    source = download_weights(base, max_weights_bytes(trained.manifest))
    files = {name: data for name, data in trained.files.items() if name != ADAPTER}
    merge_adapter(changes, source, folder, trained.dtype)
    files[CONFIG_FILE] = with_dtype(merged_config(source), trained.dtype)
    write_small_files(folder, files, None)
    write_card(folder, trained.card())


def _adapter_changes(
    trained: TrainedModel, config: PreTrainedConfig, scratch: Path
) -> dict[str, ChangeTensor]:
    if trained.manifest.has_experts:
        _checked_adapter(trained, config)
        return b_matrix_changes(trained.state)
    scratch.mkdir()
    write_result(scratch, trained, None)
    adapter = load_adapter_config(scratch)
    check_adapter_limits(config, adapter, max_adapter_parameters(trained.manifest))
    with TensorFiles(scratch, ADAPTER_WEIGHTS) as file:
        tensors = {name: file(name).float() for name in file}
    factors = read_factors(tensors, config, adapter, "the run's adapter")
    return {name: change.added_to for name, change in factors.items()}


def _checked_adapter(trained: TrainedModel, config: PreTrainedConfig) -> LoraConfig:
    """Returns the run's `LoraConfig`, after checking that the trained tensors fit the model."""
    settings = json.loads(trained.files[ADAPTER])
    adapter = LoraConfig(**{key: settings[key] for key in _ADAPTER_KEYS if key in settings})
    check_adapter_limits(config, adapter, max_adapter_parameters(trained.manifest))
    actual = {name: tuple(tensor.shape) for name, tensor in trained.state.items()}
    if not adapter.target_parameters:
        raise IntegrityError("the run's adapter targets no experts; contact the run's organiser")
    expected = adapter_weights(build_adapted_meta_model(config, adapter)).shapes
    check_tensors_fit(actual, expected, "the run's adapter")
    return adapter


def _write_checkpoint(folder: Path, trained: TrainedModel) -> None:
    config = trained.checked_config()
    meta_model = build_meta_model(config)
    shapes = tensor_shapes(meta_model)
    tensors = trained.all_tensors()
    run_names = {meta_model.all_tied_weights_keys.get(name, name): name for name in tensors}
    base_format = read_format(trained.files)

    def read(name: str) -> Tensor:
        run_name = run_names.get(name, name)
        if run_name not in tensors or tensors[run_name].shape != shapes[name]:
            raise IntegrityError(
                f"the run is missing tensor {name} of shape {shapes[name]}; contact the run's "
                "organiser"
            )
        return to_saved_dtype(tensors[run_name], trained.dtype)

    write_model(folder, config, read, reference_names=base_format.names)
    base_format.warn_missing(folder)
