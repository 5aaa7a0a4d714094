"""Runs that pretrain a model with decentra's own loop, from scratch or from a checkpoint."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import torch

from decentra.config import Manifest, PeerConfig, RunKind, TrainSpec
from decentra.data.domains import embedded_domain_names, held_out_digests
from decentra.data.tokens import BYTE_TOKENIZER, FileTokenizer, check_vocabulary, load_tokenizer
from decentra.doctor.plan import DevicePlan, PlanRequest
from decentra.errors import ConfigError
from decentra.hf.architecture import count_positions
from decentra.hf.card import write_card
from decentra.hf.files import CONFIG_FILE, read_json
from decentra.hf.pretrained import build_skeleton, load_model_config
from decentra.ids import ROUTER
from decentra.models.building import read_tensor
from decentra.models.checkpoints import ReadTensor, tensor_shapes
from decentra.models.experts import count_experts
from decentra.models.folder import open_checkpoint, save_checkpoint
from decentra.models.scratch import build_model, check_keys, has_router_losses, make_config
from decentra.models.size import assign_modules, measure_model_size
from decentra.outer.aggregation import is_router
from decentra.runs import loading
from decentra.runs.cache import model_folder
from decentra.runs.create import (
    InitialWeights,
    draft_manifest,
    new_run,
    read_fragment,
    read_rules,
    write_run,
)
from decentra.runs.kinds.base import Exporter, TrainedModel
from decentra.runs.peer_state import expected_share_size
from decentra.runs.run_dir import RunDir
from decentra.runs.size_check import check_size
from decentra.runtime import activity

UNLIMITED_POSITIONS = 1 << 30
# These keys of a config.json describe a checkpoint, and a run from scratch has none.
_CHECKPOINT_KEYS = ("architectures", "auto_map", "quantization_config", "dtype", "torch_dtype")

# ---------------------------------------------------------------- creating


def create_pretraining_run(
    root: Path,
    source: Path | None,
    settings: Sequence[str],
    model: Path | None = None,
    tokenizer: Path | None = None,
    config_file: Path | None = None,
) -> tuple[RunDir, Manifest]:
    """Creates a pretraining run: its manifest, its key and its initial weights.

    Args:
        root: The run's folder. An existing run is never overwritten.
        source: A run.toml with its rules; default: the one in `root`, or else the defaults.
        settings: `section.key=value`, over these rules.
        model: A checkpoint whose weights and tokenizer the run starts from.
        tokenizer: A tokenizer.json for a model from scratch; default: bytes are the tokens.
        config_file: A config.json of transformers, or its folder, for a model from scratch.

    Returns:
        The run's folder and its manifest.

    Raises:
        ConfigError: The arguments do not describe a model that can be trained.
    """
    run = new_run(root)
    rules = read_rules(run, source)
    if model is None:
        manifest = _from_scratch(
            run,
            rules,
            settings,
            tokenizer_file=tokenizer,
            config_file=config_file,
        )
        return run, manifest
    if tokenizer is not None or config_file is not None:
        raise ConfigError(
            f"init: {model} brings its own tokenizer and configuration: "
            "leave out --tokenizer and --config"
        )
    return run, _from_checkpoint(run, rules, settings, model)


def _from_scratch(
    run: RunDir,
    rules: Manifest,
    settings: Sequence[str],
    *,
    tokenizer_file: Path | None,
    config_file: Path | None,
) -> Manifest:
    derived = []
    config_values = dict(rules.model.config)
    if config_file is not None:
        config_values = _read_config(config_file)
        derived.append(f"model.config={json.dumps(config_values)}")
    tokenizer = None if tokenizer_file is None else load_tokenizer(tokenizer_file)
    if tokenizer is not None and "vocab_size" not in config_values:
        derived.append(f"model.config.vocab_size={tokenizer.num_tokens}")
    draft = draft_manifest(rules, derived, settings)

    config = make_config(draft.model.config)
    if "model_type" in config_values:
        check_keys(config_values, draft.model.config)
    # transformers builds some shapes that then fail, or do not learn.
    _check_heads(config.get_text_config())
    _check_routing(config.get_text_config())
    if count_experts(build_skeleton(config)) > 1 and not has_router_losses(config):
        warnings.warn(
            f"transformers has no balancing loss for {config.model_type}, so a few experts may get "
            "most tokens; 'decentra model inspect' shows their load",
            stacklevel=2,
        )
    _check_windows(draft, config, tokenizer)

    read = partial(read_tensor, build_model(config, draft.seed))
    return _write(run, draft, config, read, tokenizer=tokenizer, files={})


def _from_checkpoint(
    run: RunDir, rules: Manifest, settings: Sequence[str], folder: Path
) -> Manifest:
    with open_checkpoint(folder) as checkpoint:
        seq_len = min(rules.data.seq_len, _max_positions(checkpoint.config))
        derived = ["model.is_pretrained=true", "model.config={}", f"data.seq_len={seq_len}"]
        if rules.train.lr == TrainSpec().lr:  # the user did not choose a rate
            derived.append(f"train.lr={checkpoint.manifest.train.lr}")
        draft = draft_manifest(rules, derived, settings)
        if draft.model.config:
            raise ConfigError(
                f"init: model.config would change the model in {folder}; "
                "leave it out, or start from scratch"
            )

        any_tokenizer = checkpoint.tokenizer()
        tokenizer = any_tokenizer if isinstance(any_tokenizer, FileTokenizer) else None
        _check_windows(draft, checkpoint.config, tokenizer)
        config = deepcopy(checkpoint.config)
        config.dtype = torch.float32
        return _write(run, draft, config, checkpoint, tokenizer=tokenizer, files=checkpoint.files())


def _read_config(path: Path) -> dict[str, Any]:
    file = path / CONFIG_FILE if path.is_dir() else path
    if not file.is_file():
        raise ConfigError(f"--config {path}: no such file; give a config.json of transformers")
    values = read_json(file)
    if "model_type" not in values:
        raise ConfigError(f"--config {path} has no model_type; give a config.json of transformers")
    return {key: value for key, value in values.items() if key not in _CHECKPOINT_KEYS}


def _check_heads(config: Any) -> None:
    num_heads = getattr(config, "num_attention_heads", None)
    num_kv_heads = getattr(config, "num_key_value_heads", None)
    if num_heads and num_kv_heads and num_heads % num_kv_heads:
        raise ConfigError(
            f"model.config: num_attention_heads {num_heads} is no multiple of "
            f"num_key_value_heads {num_kv_heads}"
        )


def _check_routing(config: Any) -> None:
    top_k = getattr(config, "num_experts_per_tok", None)
    num_experts = getattr(config, "num_experts", getattr(config, "num_local_experts", None))
    if not (isinstance(top_k, int) and isinstance(num_experts, int)):
        return
    if top_k < 1:
        raise ConfigError(f"model.config: expected num_experts_per_tok of 1 or more, got {top_k}")
    if top_k > num_experts:
        raise ConfigError(
            f"model.config: num_experts_per_tok {top_k} is more than num_experts {num_experts}"
        )
    if top_k == 1 and num_experts > 1 and getattr(config, "norm_topk_prob", False):
        raise ConfigError(
            "model.config: num_experts_per_tok = 1 needs norm_topk_prob = false: "
            "a constant weight gives the router no gradient"
        )


def _check_windows(draft: Manifest, config: Any, tokenizer: FileTokenizer | None) -> None:
    """Raises ConfigError if the model cannot read the run's windows of text."""
    max_positions = _max_positions(config)
    if draft.data.seq_len > max_positions:
        raise ConfigError(
            f"init: data.seq_len {draft.data.seq_len} is more than the model's "
            f"max_position_embeddings, {max_positions}"
        )
    check_vocabulary(tokenizer or BYTE_TOKENIZER, config.get_text_config().vocab_size, "init")


def _max_positions(config: Any) -> int:
    return count_positions(config) or UNLIMITED_POSITIONS


def pretraining_weights(config: Any, read: ReadTensor) -> InitialWeights:
    """Returns the initial weights of a run that trains all parameters of a model.

    Args:
        config: The model's configuration.
        read: Returns one of its tensors by name.
    """
    skeleton = build_skeleton(config)
    buffers = {name for name, _ in skeleton.named_buffers()}
    all_shapes = tensor_shapes(skeleton)
    shapes = {name: shape for name, shape in all_shapes.items() if name not in buffers}
    routers = {name: ROUTER for name in shapes if is_router(name)}
    return InitialWeights(
        shapes=shapes,
        modules=assign_modules(skeleton, shapes) | routers,
        vector=partial(read_fragment, read),
        others={name: read(name) for name in all_shapes if name in buffers},
    )


def _write(
    run: RunDir,
    draft: Manifest,
    config: Any,
    read: ReadTensor,
    *,
    tokenizer: FileTokenizer | None,
    files: Mapping[str, bytes],
) -> Manifest:
    digests: dict[str, Any] = {}
    blobs = []
    if tokenizer is not None:
        digests["tokenizer"] = tokenizer.digest
        blobs.append(tokenizer.data)
    if set(draft.data.domains) <= set(embedded_domain_names()):
        digests["held_out"] = held_out_digests(draft.data)
    data = draft.data.model_copy(update=digests)
    return write_run(
        run,
        draft.model_copy(update={"kind": RunKind.PRETRAIN, "data": data}),
        weights=pretraining_weights(config, read),
        size=measure_model_size(build_skeleton(config)),
        files={**files, CONFIG_FILE: config.to_json_string().encode()},
        blobs=blobs,
    )


# ---------------------------------------------------------------- loading


def plan_request(manifest: Manifest, peer: PeerConfig) -> PlanRequest:
    """Returns what a peer of a pretraining run asks of the device plan.

    Raises:
        IntegrityError: The run's model is not the one that the manifest announces.
    """
    config = load_model_config(model_folder(manifest.run_id()))
    check_size(manifest, config)
    can_checkpoint = build_skeleton(config).supports_gradient_checkpointing
    if manifest.train.elastic:  # its hooks are gone when a layer is computed again
        can_checkpoint = False
    return PlanRequest(
        device=peer.device,
        bits=peer.bits,
        num_experts=expected_share_size(manifest, peer),
        is_checkpointed=None if can_checkpoint else False,
        strategy=peer.strategy,
    )


@activity.step("building the model")
def load_pretraining_model(manifest: Manifest, peer: PeerConfig, plan: DevicePlan) -> Any:
    """Builds the model that a peer trains, and prints the plan.

    Args:
        manifest: A run whose files have been fetched.
        peer: The peer's settings.
        plan: The answer to `plan_request`.

    Returns:
        The model. From scratch it has the run's initial weights, otherwise zeros. `Swarm` then
        loads the newest weights into it.
    """
    loading.print_plan(manifest, plan)
    if peer.experts is None and peer.num_experts is None:
        loading.print_adoption_notice(manifest, plan.workload)

    folder = model_folder(manifest.run_id())
    storage = loading.storage_of(plan.workload, folder)
    device = loading.building_device(plan)
    if manifest.model.is_pretrained:
        model = loading.build_untrained(folder, storage, device=device)
    else:
        model = build_model(load_model_config(folder), manifest.seed, storage, device)
    if plan.workload.is_checkpointed:
        model.activation_checkpointing_enable()
    loading.shard_if_planned(model, manifest, plan)
    return model


# ---------------------------------------------------------------- exporting


class PretrainingExporter(Exporter):
    """Writes a checkpoint whose card holds the manifest and the lineage."""

    averages_weights = True
    needs_lineage = True

    def write(self, folder: Path, trained: TrainedModel, base: str | None) -> dict[str, Any]:
        config = trained.checked_config()
        read = trained.all_tensors().__getitem__
        save_checkpoint(folder, trained.manifest, config, read, trained.lineage, trained.files)
        write_card(folder, trained.card())
        return {}
