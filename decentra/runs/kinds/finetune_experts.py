"""Runs that fine-tune a pretrained mixture with TRL, each peer with its own share of the experts.

The model has the experts of `decentra.models.experts` in place of the fused ones of transformers.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from decentra.config import ADAPTER, Manifest, RunKind
from decentra.doctor.plan import DevicePlan
from decentra.errors import ConfigError
from decentra.hf import gate, pretrained
from decentra.hf.adapter_loading import check_tensors_fit
from decentra.hf.card import write_card
from decentra.hf.export import write_small_files
from decentra.hf.files import CONFIG_FILE, read_json
from decentra.hf.gate import CHECKPOINT_FORMAT_FILE
from decentra.hf.hub import download_weights
from decentra.hf.quantization import saved_quantization
from decentra.ids import DENSE
from decentra.models.adapters import (
    add_adapters,
    make_lora_config,
    make_lora_merging_reader,
    write_adapter,
)
from decentra.models.building import META, build_empty, replace_experts
from decentra.models.checkpoints import CheckpointReader, Shapes, write_model
from decentra.models.experts import count_experts
from decentra.models.frozen import FrozenStorage
from decentra.models.shared import NUM_SAMPLED_ROWS, frozen_matrices, sample_matrix
from decentra.models.size import assign_modules, measure_model_size
from decentra.runs import loading
from decentra.runs.create import (
    InitialWeights,
    draft_manifest,
    new_run,
    read_fragment,
    read_rules,
    write_run,
    zero_fragment,
)
from decentra.runs.kinds.base import (
    FinetuningLoader,
    MergingExporter,
    TrainedModel,
    write_merged_files,
)
from decentra.runs.kinds.checkpoint_format import describe_format, read_format
from decentra.runs.kinds.defaults import (
    ADAPTER_INNER_STEPS,
    ALL_WEIGHTS_DEFAULTS,
    OUTER_DEFAULTS,
    finetuning_settings,
)
from decentra.runs.size_check import max_adapter_parameters, max_weights_bytes

DEFAULT_NUM_PEERS = 4
LORA_RANK = 16  # the rank of new LoRA adapters
ALL_WEIGHTS_LR = 2e-5  # the learning rate without adapters
# For a peer that trains all experts, the adapters' learning rate is this divided by the hidden
# size. A smaller share sees fewer tokens and takes a higher rate (tests/bench/LOG.md,
# 26 December 2026).
ADAPTER_LR_SCALE = 0.5
MAX_LR_BOOST = 2.0
# The codec is dense. What a sparse one holds back stays with an expert's owner, so the other peers
# would train beside weights that the final model does not have (tests/bench/LOG.md, same entry).
ADAPTER_DEFAULTS = (*OUTER_DEFAULTS, "codec.name=int2", f"rounds.inner_steps={ADAPTER_INNER_STEPS}")

_EXPERT_COUNT_KEYS = ("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")
_ADAPTER_KEYS = ("r", "lora_alpha", "target_modules", "target_parameters", "task_type")

# ---------------------------------------------------------------- creating


@dataclass(frozen=True)
class Sharing:
    """How the experts of a pretrained mixture are divided among peers.

    Attributes:
        num_peers: The number of shares.
        num_experts: The number of experts of each peer, if shares are to overlap.
        trains_dense: All peers also train an adapter on attention. Without adapters, they train
            the routers and all other dense parameters.
    """

    num_peers: int = DEFAULT_NUM_PEERS
    num_experts: int | None = None
    trains_dense: bool = False


@dataclass(frozen=True)
class PretrainedBase:
    """The pretrained model with which a fine-tuning run begins.

    Attributes:
        folder: Its files. The weights of a model on the Hub may be missing there.
        hub: `name@commit` if it is on the Hub.
        config: Its configuration.
        files: The files that peers get from the host, by name.
    """

    folder: Path
    hub: str | None
    config: Any
    files: Mapping[str, bytes | Path]


def why_experts_are_not_shared(config: Any) -> str | None:
    """Decides whether peers can own shares of a model's experts.

    Returns:
        None if they can. Otherwise the reason, which is empty for a dense model.
    """
    skeleton = pretrained.build_skeleton(config)
    if count_experts(skeleton) > 1:
        is_quantized = saved_quantization(config) is not None
        return "its checkpoint is quantised" if is_quantized else None

    text_config = config.get_text_config()
    counts = [getattr(text_config, key, None) for key in _EXPERT_COUNT_KEYS]
    counts_experts = any(isinstance(count, int) and count > 1 for count in counts)
    has_fused_tensors = any(parameter.ndim == 3 for parameter in skeleton.parameters())
    names_experts = any("expert" in name or ".moe." in name for name, _ in skeleton.named_modules())
    if names_experts or (counts_experts and has_fused_tensors):
        return "transformers does not give this family its common interface for experts"
    return ""


def create_experts_run(
    folder: Path,
    base: PretrainedBase,
    sharing: Sharing,
    *,
    is_full: bool,
    settings: Sequence[str],
    sft: Mapping[str, Any],
) -> Manifest:
    """Creates a run in which each peer owns a share of the experts.

    Args:
        folder: The run's folder.
        base: A model for which `why_experts_are_not_shared` returns None.
        sharing: The size of the shares.
        is_full: Peers train the weights of their experts instead of adapters.
        settings: `section.key=value`, over the defaults.
        sft: Arguments of `trl.SFTConfig` for all peers.

    Raises:
        ConfigError: The settings do not fit the model.
        IntegrityError: The model's files are damaged.
    """
    run = new_run(folder)
    skeleton = pretrained.build_skeleton(base.config)
    size = measure_model_size(skeleton)
    num_experts = count_experts(skeleton)
    if sharing.num_peers > num_experts:
        warnings.warn(
            f"the model has {num_experts} experts for {sharing.num_peers} peers: some will share "
            "an expert, and 'pull --without' cannot take out one of those alone",
            stacklevel=2,
        )

    lr = ALL_WEIGHTS_LR if is_full else _adapter_lr(size.hidden_size, num_experts, sharing)
    sft_defaults = {"learning_rate": lr}
    if not (is_full and sharing.trains_dense):
        sft_defaults["router_aux_loss_coef"] = 0.0  # a frozen router has nothing to balance
    hub = None if is_full else base.hub
    derived = finetuning_settings(RunKind.FINETUNE_EXPERTS, {**sft_defaults, **sft}, hub)
    derived.append(f"placement.num_shares={sharing.num_peers}")
    if sharing.num_experts is not None:
        derived.append(f"placement.experts_per_peer={sharing.num_experts}")
    if not run.toml.exists():  # otherwise the user wrote the rules by hand
        derived += ALL_WEIGHTS_DEFAULTS if is_full else ADAPTER_DEFAULTS
    draft = draft_manifest(read_rules(run), derived, settings)

    files = dict(base.files)
    if is_full:
        with CheckpointReader(base.folder) as checkpoint:
            skeleton = pretrained.build_skeleton(checkpoint.config)
            weights = _checkpoint_weights(checkpoint, skeleton, trains_dense=sharing.trains_dense)
            files |= _format_files(checkpoint, base)
            return write_run(run, draft, weights, measure_model_size(skeleton), files)
    adapter = make_lora_config(skeleton, LORA_RANK, with_attention=sharing.trains_dense)
    files[ADAPTER] = pretrained.serialize_adapter_config(adapter)
    return write_run(run, draft, _adapter_weights(base, skeleton, adapter), size, files)


def _adapter_lr(hidden_size: int, num_experts: int, sharing: Sharing) -> float:
    share = 1 / sharing.num_peers
    if sharing.num_experts is not None:
        share = min(1.0, sharing.num_experts / num_experts)
    # An adapter on attention sees every token, so it tolerates no higher rate than all experts do.
    boost = 1.0 if sharing.trains_dense else min(MAX_LR_BOOST, share**-0.5)
    return round(boost * ADAPTER_LR_SCALE / hidden_size, 5)


def adapter_shapes(config: Any, adapter: Any) -> Shapes:
    """Returns the name and shape of each B matrix that a `LoraConfig` adds to a model."""
    model = build_empty(config, device=META)
    add_adapters(model, adapter)
    shapes = {}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad:
            shapes[name] = tuple(parameter.shape)
    return shapes


def _adapter_weights(base: PretrainedBase, skeleton: Any, adapter: Any) -> InitialWeights:
    """Returns new adapters. It reads only the few values that identify the base model."""
    shapes = adapter_shapes(base.config, adapter)
    frozen_names = list(frozen_matrices(skeleton, {}))
    first_rows = pretrained.read_first_rows(base.folder, base.hub, frozen_names, NUM_SAMPLED_ROWS)
    return InitialWeights(
        shapes=shapes,
        modules=assign_modules(skeleton, shapes),
        vector=zero_fragment,
        frozen_samples={name: sample_matrix(rows) for name, rows in first_rows.items()},
    )


def _checkpoint_weights(
    checkpoint: CheckpointReader,
    skeleton: Any,
    *,
    trains_dense: bool,
) -> InitialWeights:
    buffers = {name for name, _ in skeleton.named_buffers()}
    modules = assign_modules(skeleton, checkpoint.shapes)
    trained_shapes = {}
    others = {}
    for name, shape in checkpoint.shapes.items():
        if name not in buffers and (trains_dense or modules[name] != DENSE):
            trained_shapes[name] = shape
        else:
            others[name] = checkpoint(name)
    return InitialWeights(
        shapes=trained_shapes,
        modules={name: modules[name] for name in trained_shapes},
        vector=partial(read_fragment, checkpoint),
        others=others,
    )


def _format_files(checkpoint: CheckpointReader, base: PretrainedBase) -> dict[str, bytes]:
    """Returns the files with which the exporter reproduces the format of the base checkpoint."""
    files = {CHECKPOINT_FORMAT_FILE: describe_format(checkpoint.weights, base.hub)}
    is_declared_tied = getattr(base.config, "tie_word_embeddings", False)
    if is_declared_tied and not checkpoint.config.tie_word_embeddings:
        files[CONFIG_FILE] = untied_config_file(checkpoint.folder)
    return files


def untied_config_file(folder: Path) -> bytes:
    """Returns a folder's config.json with `tie_word_embeddings` turned off."""
    untied = read_json(folder / CONFIG_FILE) | {"tie_word_embeddings": False}
    return json.dumps(untied, indent=2).encode()


# ---------------------------------------------------------------- loading


class ExpertsLoader(FinetuningLoader):
    """Builds the model with separate tensors for each expert, and packs the frozen ones."""

    def load(self, plan: DevicePlan, arguments: dict[str, Any]) -> Any:
        loading.print_plan(self.manifest, plan)
        if "quantization_config" in arguments:
            raise ConfigError("quantization_config would leave out the experts: give bits instead")
        self.fetch_weights()

        storage = loading.storage_of(plan.workload, self.folder)
        trains_dense = self.manifest.model.size.logged_dense > 0 and not self.manifest.is_adapter
        dtype = torch.float32 if trains_dense else loading.DTYPES[plan.precision]
        arguments = {"device": loading.building_device(plan), "dtype": dtype} | arguments
        if self.manifest.is_adapter:
            model = loading.load_base(download_weights(self.source), storage, **arguments)
            add_adapters(model, self.adapter_config(), max_adapter_parameters(self.manifest))
        else:
            model = loading.build_untrained(self.folder, storage, **arguments)
        generation_config = pretrained.load_generation_config(self.folder)
        model.generation_config = generation_config or model.generation_config
        return model

    def add_adapter(self, model: Any) -> Any:
        replace_experts(model, FrozenStorage(bits=8 * model.dtype.itemsize))
        add_adapters(model, self.adapter_config(), max_adapter_parameters(self.manifest))
        return model

    def adapter_config(self) -> Any:
        config = super().adapter_config()
        # PEFT fills these in for the adapters that it builds itself.
        name, _, revision = (self.manifest.hub or "").partition("@")
        config.base_model_name_or_path = name or str(self.folder)
        config.revision = revision or None
        return config


# ---------------------------------------------------------------- exporting


class ExpertsExporter(MergingExporter):
    """Writes an adapter in PEFT's format, or a checkpoint in the format of the base model."""

    merges_in_memory = False

    def write(self, folder: Path, trained: TrainedModel, base: str | None) -> dict[str, Any]:
        if trained.manifest.is_adapter:
            config = trained.checked_config()
            write_adapter(folder, config, _checked_adapter(trained, config), trained.state)
        else:
            _write_checkpoint(folder, trained)
        base_name = write_small_files(folder, trained.files, base)
        write_card(folder, trained.card())
        return {"base": base_name}

    def write_merged(self, folder: Path, trained: TrainedModel, base: str) -> None:
        source = download_weights(base, max_weights_bytes(trained.manifest))
        with CheckpointReader(source) as checkpoint:
            _checked_adapter(trained, checkpoint.config)
            read = make_lora_merging_reader(checkpoint, trained.state)
            unused = ((name, checkpoint.weights(name)) for name in checkpoint.unused)
            write_model(
                folder, checkpoint.config, read, named_like=checkpoint.weights, extra=unused
            )
        write_merged_files(folder, trained, gate.read(source, CONFIG_FILE))


def _checked_adapter(trained: TrainedModel, config: Any) -> Any:
    """Returns the run's `LoraConfig`, if each trained tensor has its place in this model."""
    from peft import LoraConfig

    settings = json.loads(trained.files[ADAPTER])
    adapter = LoraConfig(**{key: settings[key] for key in _ADAPTER_KEYS if key in settings})
    pretrained.check_adapter_limits(config, adapter, max_adapter_parameters(trained.manifest))
    found = {name: tuple(tensor.shape) for name, tensor in trained.state.items()}
    check_tensors_fit(found, adapter_shapes(config, adapter), "the run's adapter")
    return adapter


def _write_checkpoint(folder: Path, trained: TrainedModel) -> None:
    config = trained.checked_config()
    tensors = trained.all_tensors()
    base_format = read_format(trained.files)

    def read(name: str) -> Tensor:
        return tensors[name].to(base_format.dtype) if name in trained.state else tensors[name]

    write_model(folder, config, read, named_like=base_format.names)
    base_format.warn_of_missing(folder)
