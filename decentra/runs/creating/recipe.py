"""Creates a recipe run, which peers train with the built-in training script of `decentra join`.

`create_run` opens the model, and has `planning` resolve all settings. A recipe run is defined by
three choices:

| choice | values | manifest fields |
|---|---|---|
| initial weights | random, or a checkpoint | `model.is_pretrained` |
| trainable parameters | a LoRA adapter, or the full weights | `is_adapter` |
| expert placement | none, owned, or movable | `has_experts`, `placement.has_fixed_shares` |

In an MoE model, each peer trains a subset of the experts, called its share. Owned experts are
assigned to a peer permanently. Movable experts are reassigned when a peer leaves.

The pretraining defaults (`is_pretraining`) apply to training from scratch, and to training the full
weights on a public plain-text dataset. All other runs use the fine-tuning defaults.

Settings are merged in this order, from lowest to highest priority: the preset, the plan, a run.toml
file, the function arguments, and `settings`.
"""

import json
import math
import secrets
import warnings
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import torch
lazy from peft import LoraConfig
lazy from transformers import PreTrainedConfig

from decentra.config import ADAPTER, DatasetSpec, Manifest, ModelSize, Settings, parse_config
from decentra.config.dataset import NUM_SEEDS
from decentra.config.sections import PlacementSpec
from decentra.data.held_out import decode_held_out
from decentra.devices.forecast import DEFAULT_NUM_PEERS
from decentra.devices.plan import possible_bits
from decentra.errors import ConfigError
from decentra.hub.files import CONFIG_FILE, read_json
from decentra.hub.sanitiser import (
    CHECKPOINT_FORMAT_FILE,
    EXPORTED_TENSORS_FILE,
    HELD_OUT_FILE,
    PARENTS_FILE,
    is_tokenizer_file,
)
from decentra.ids import DENSE
from decentra.models.adapters import build_adapted_meta_model, make_lora_config
from decentra.models.ancestry.folders import read_parents
from decentra.models.checkpoints import CheckpointReader, tensor_shapes
from decentra.models.hf import adapter_config, pretrained
from decentra.models.hf.architecture import count_positions, limit_length
from decentra.models.hf.card import UNKNOWN_LICENCE, read_licence
from decentra.models.hf.checkpoint_format import describe_format
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.hf.row_arguments import read_row_arguments
from decentra.models.hf.saved_tensors import list_saved_tensors
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.models.optimizer import count_muon_flops
from decentra.models.sharing.tensors import shared_tensors
from decentra.models.sharing.tokenizer_settings import NO_TEMPLATE, get_tokenizer_settings
from decentra.models.size import find_unsplittable_reason, measure_model_size
from decentra.runs.chats import CHAT_HINTS, check_allows_chats
from decentra.runs.creating.adapter_settings import (
    default_rank,
    dense_adapter_lr,
    expert_adapter_lr,
)
from decentra.runs.creating.dataset_rows import read_held_out_file
from decentra.runs.creating.defaults import Task
from decentra.runs.creating.initial_adapter import InitialAdapter, open_adapter
from decentra.runs.creating.initial_checkpoint import (
    InitialWeights,
    PlannedRun,
    read_fragment,
    write_run,
)
from decentra.runs.creating.initial_model import (
    InitialModel,
    new_model,
    open_pretrained,
    read_model_config,
)
from decentra.runs.creating.initial_weights import (
    adapter_weights,
    full_weights,
    random_weights,
    sample_base_model,
)
from decentra.runs.creating.planning import Request, make_request, plan_run
from decentra.runs.creating.router_check import report_balancing
from decentra.runs.creating.run_toml import read_settings
from decentra.runs.creating.scaling import ModelScale
from decentra.runs.run_dir import new_run
from decentra.runs.sft_arguments import check_arguments
from decentra.runtime import activity, libraries


@dataclass(frozen=True)
class Lora:
    """The configuration of a new LoRA adapter.

    Attributes:
        rank: The LoRA rank. Defaults to the result of `default_rank`.
        targets: The name suffixes of the layers to adapt, such as "q_proj". Defaults to all linear
            layers in the transformer blocks of a dense model, or to the experts of an MoE model.
    """

    rank: int | None = None
    targets: tuple[str, ...] = ()


@dataclass(frozen=True)
class Sharing:
    """Specifies how training is divided among peers.

    All fields except `num_peers` apply only to MoE models.

    Attributes:
        num_peers: The expected number of peers. Owned experts are split into this many subsets.
        num_experts: The number of experts that each peer trains. In pretraining, the default is as
            many as fit in the peer's memory. The `shares` module chooses it for a sync run that
            also adapts the attention layers. Other runs split the experts evenly.
        trains_dense: Whether all peers also train the non-expert parameters: an attention adapter,
            or in full training the routers and all other dense parameters. This is required when
            training from scratch or with movable experts. It is enabled by default for
            pretraining, and for a sync run that trains a new adapter with the default targets.
        placement: "owned" assigns experts to a peer permanently, and "movable" reassigns them when
            the peer leaves. Defaults to "owned" for fine-tuning and "movable" otherwise.
    """

    num_peers: int | None = None
    num_experts: int | None = None
    trains_dense: bool | None = None
    placement: Literal["owned", "movable"] | None = None


@dataclass(frozen=True)
class _ModelOptions:
    """The arguments of `create_run` that describe the model."""

    name: str | None
    is_full: bool
    lora: Lora | None
    config_file: Path | None
    tokenizer: str | Path | None
    chat_template: str | None


@dataclass(frozen=True)
class _Model:
    """The model of a new run.

    Attributes:
        initial: The base model, and the files that peers download.
        trained: The adapter that the run continues to train, if any.
        rank: The adapter's rank, or None if the run trains the full weights.
        targets: The layers that a new adapter adapts. See `Lora`.
        sharing: How peers divide the experts, with all defaults.
    """

    initial: InitialModel
    trained: InitialAdapter | None
    rank: int | None
    targets: tuple[str, ...]
    sharing: Sharing


def create_run(
    folder: Path,
    model: str | None = None,
    *,
    is_full: bool = False,
    lora: Lora | None = None,
    sharing: Sharing | None = None,
    config_file: Path | None = None,
    tokenizer: str | Path | None = None,
    chat_template: str | None = None,
    rules: Path | None = None,
    arguments: Mapping[str, Any] = {},
    settings: Settings | None = None,
    dry_run: bool = False,
) -> Manifest:
    """Creates a run folder with the manifest, run key, initial weights and model files.

    Args:
        folder: The run's folder. An existing run is never overwritten.
        model: A pretrained model's folder, or its name on the Hugging Face Hub. If None, the run
            trains from scratch. If it is a LoRA adapter, the run continues training the adapter.
        is_full: Whether to train the full weights of a pretrained model instead of an adapter.
        lora: The adapter's rank and target layers.
        sharing: The expected number of peers, and how MoE experts are divided among them.
        config_file: A transformers config.json for training from scratch. Defaults to a tiny
            Qwen3-MoE configuration.
        tokenizer: For training from scratch, a tokenizer.json file or a model whose tokenizer is
            reused. Defaults to a byte-level tokenizer.
        chat_template: A Jinja template that overrides the tokenizer's chat template.
        rules: A run.toml file. Defaults to the run.toml in `folder`, if it exists.
        arguments: The `trl.SFTConfig` arguments for all peers.
        settings: Overrides for manifest fields, such as `{"codec": {"name": "int4"}}`.
        dry_run: Whether to plan the run without creating its weights or writing any file. The
            returned manifest then has no digests.

    Returns:
        The run's manifest.

    Raises:
        ConfigError: If the model cannot be trained with these arguments. No files are written.
        IntegrityError: If the model's files are corrupt.
    """
    libraries.check_supported()
    if arguments:
        check_arguments(arguments)
    sharing = sharing or Sharing()
    settings = settings or {}
    run = new_run(folder)
    given = read_settings(run, rules, _sharing_settings(sharing), {"sft": arguments}, settings)
    options = _ModelOptions(model, is_full, lora, config_file, tokenizer, chat_template)
    request = _make_request(options, given, settings)

    opened, request = _open_model(options, request, sharing)
    with ExitStack() as open_files:
        opened, weights = _add_weights(opened, request, open_files, dry_run=dry_run)
        plan = _plan(opened, weights, request, settings)
        files = _list_files(opened, plan.manifest)
        return write_run(run, plan, weights, files, given, dry_run=dry_run)


def _make_request(options: _ModelOptions, given: Settings, overrides: Settings) -> Request:
    """Returns the request for the kind of run that the model and the data imply."""
    is_pretrained = options.name is not None
    if options.lora is not None and (options.is_full or not is_pretrained):
        raise ConfigError(
            "--lora-rank and --lora-targets apply only to an adapter on a pretrained model; pass "
            "--model without --full, or remove these options"
        )
    model = {**given["model"], "is_pretrained": is_pretrained}
    if is_pretrained or options.config_file is not None:  # Ignore the model config in run.toml.
        model["config"] = overrides.get("model", {}).get("config", {})
    given = {**given, "model": model}
    if not is_pretrained:
        return make_request(Task.PRETRAINING, "async", given)

    task = Task.ALL_WEIGHTS if options.is_full else Task.ADAPTER
    if given.get("dataset") is None:
        return make_request(task, "sync", given)
    dataset = parse_config(DatasetSpec, given["dataset"], "init: dataset")
    is_continued = options.is_full and dataset.is_plain_text
    return make_request(Task.PRETRAINING if is_continued else task, "async", given)


def _open_model(
    options: _ModelOptions, request: Request, sharing: Sharing
) -> tuple[_Model, Request]:
    """Returns the model without its weights, and the request with the settings that identify it."""
    trained = None
    if options.name is None:
        values = request.checked.model.config
        if options.config_file is not None:
            values = read_model_config(options.config_file, values)
        initial = new_model(values, options.tokenizer, options.chat_template)
        identity: Settings = {"model": {"config": values}}
    else:
        initial, trained = _open_checkpoint(options.name, options, sharing)
        is_adapter = request.task is Task.ADAPTER
        identity = {
            "model": {"has_new_adapter": is_adapter and trained is None},
            "hub": initial.hub if is_adapter else None,
        }

    lora = options.lora or Lora()
    rank = lora.rank if trained is None else trained.lora_config().r
    is_new_adapter = request.task is Task.ADAPTER and trained is None
    if is_new_adapter and rank is None:
        rank = default_rank(initial.config, lora.targets, request.checked)
    # Without a shared attention adapter, the peer with the most data dominates the model and the
    # other peers' topics are underfitted.
    prefers_dense = is_new_adapter and not lora.targets and request.checked.is_sync
    sharing = _complete_sharing(
        sharing,
        initial,
        trained,
        prefers_dense=prefers_dense,
        is_pretraining=request.task is Task.PRETRAINING,
    )
    return _Model(initial, trained, rank, lora.targets, sharing), request.with_overrides(identity)


def _open_checkpoint(
    name: str, options: _ModelOptions, sharing: Sharing
) -> tuple[InitialModel, InitialAdapter | None]:
    """Returns a pretrained model, or an adapter with its base model."""
    chat_template = options.chat_template
    trained = open_adapter(name)
    if trained is not None:
        _check_keeps_shape(trained, sharing, is_reshaped=options.is_full or bool(options.lora))
        name = trained.base
        chat_template = chat_template or trained.chat_template()
    if options.config_file is not None or options.tokenizer is not None:
        raise ConfigError(
            f"{name} already has its own tokenizer and configuration; remove --tokenizer and "
            "--config"
        )
    return open_pretrained(name, is_full=options.is_full, chat_template=chat_template), trained


def _add_weights(
    model: _Model, request: Request, open_files: ExitStack, *, dry_run: bool
) -> tuple[_Model, InitialWeights]:
    """Returns the initial weights, and the model with the files that describe them."""
    initial = model.initial
    if model.trained is not None:
        initial, weights = _add_trained_adapter(initial, model.trained)
    elif model.rank is not None:
        initial, weights = _add_new_adapter(initial, model.rank, model.targets, model.sharing)
    elif initial.folder is None:
        weights = random_weights(initial.config, request.checked.seed)
    elif dry_run:
        weights = _unread_weights(initial.config, model.sharing)
    else:
        initial, weights = _open_weights(initial, model.sharing, open_files)
    model_settings = {**weights.model_settings, **_describe_tokenizer(initial.files)}
    return replace(model, initial=initial), replace(weights, model_settings=model_settings)


def _plan(
    model: _Model, weights: InitialWeights, request: Request, overrides: Settings
) -> PlannedRun:
    """Adds the defaults that come with the model, and plans the run."""
    config = model.initial.config
    meta_model = build_meta_model(config)
    size = measure_model_size(meta_model, with_experts=model.sharing.placement is not None)
    _check_bits(request.checked.model.bits, size, is_adapter=model.rank is not None)
    if model.rank is None and model.sharing.trains_dense:
        report_balancing(meta_model)

    request = _with_placement(request, model.sharing, weights.num_experts, overrides)
    request = request.with_defaults(_model_defaults(model, request))
    if model.rank is not None:
        learning_rate = _adapter_lr(model, model.rank, weights, size, request)
        request = request.with_defaults({"sft": {"learning_rate": learning_rate}})
    if length := request.merge()["sft"]["max_length"]:
        request = request.with_overrides({"sft": limit_length(config, {"max_length": length})})

    scale = None
    if request.task is Task.PRETRAINING:
        scale = ModelScale(
            num_parameters=size.dense_parameters + size.expert_parameters,
            num_active_parameters=size.active_parameters,
            num_positions=count_positions(config),
            muon_flops=count_muon_flops(weights.shapes),
        )
    return plan_run(request, weights, size, scale)


def _list_files(model: _Model, manifest: Manifest) -> dict[str, bytes | Path]:
    """Returns the files that peers download: the model's, its ancestry and the held-out rows."""
    files = dict(model.initial.files)
    if model.initial.folder is not None:
        adapters = [] if model.trained is None else [model.trained.folder]
        files[PARENTS_FILE] = read_parents(adapters, model.initial.folder).to_bytes()
    if manifest.dataset is not None:
        files[HELD_OUT_FILE] = held_out_file = read_held_out_file(manifest.dataset)
        if any(row.is_chat for row in decode_held_out(held_out_file)):
            check_allows_chats(manifest)
    return files


# ---------------------------------------------------------------- defaults from the model


def _model_defaults(model: _Model, request: Request) -> Settings:
    """Returns the defaults that follow from the model and its history, whatever the links."""
    is_pretraining = request.task is Task.PRETRAINING
    adapter_folder = None if model.trained is None else model.trained.folder
    folders = list(filter(None, [model.initial.folder, adapter_folder]))
    # The base model's licence applies to derived models.
    settings: dict[str, Any] = {"licence": read_licence(*folders) or UNKNOWN_LICENCE, "sft": {}}
    if folders:
        settings["sft"] = _inherit_arguments(request.given["sft"], folders[-1], is_pretraining)
    has_frozen_layers = model.rank is not None or not model.sharing.trains_dense
    if has_frozen_layers and model.sharing.placement is not None:
        settings["sft"]["router_aux_loss_coef"] = 0.0  # A frozen router cannot be load-balanced.
    if has_frozen_layers and "allow_chats" not in request.given:
        settings |= _chat_settings(model.initial)
    if is_pretraining and "max_length" not in request.given["sft"]:
        settings["truncate_rows"] = False
    if request.checked.dataset is not None:
        settings["dataset"] = {"seed": secrets.randbelow(NUM_SEEDS)}
    return settings


def _adapter_lr(
    model: _Model, rank: int, weights: InitialWeights, size: ModelSize, request: Request
) -> float:
    is_sync = request.checked.is_sync
    if model.sharing.placement is None:
        learning_rate = dense_adapter_lr(size.hidden_size, is_sync=is_sync)
    else:
        placement = request.merge()["placement"]
        num_owned = placement.get("experts_per_peer")
        num_shares = placement.get("num_shares") or 1
        share = num_owned / weights.num_experts if num_owned else 1 / num_shares
        trains_dense = DENSE in weights.modules.values()
        learning_rate = expert_adapter_lr(
            size.hidden_size, rank, share, trains_dense=trains_dense, is_sync=is_sync
        )
    return learning_rate / max(1.0, model.trained.relative_scale if model.trained else 1.0)


def _inherit_arguments(given: Settings, previous: Path, is_pretraining: bool) -> dict[str, Any]:
    """Returns the arguments with which the previous version read its rows, apart from `given`.

    Otherwise the next version would train on other tokens, and its losses would not be comparable.
    Fine-tuning does not take them from pretraining, whose window length would truncate chats.
    """
    recorded = read_row_arguments(previous)
    recorded.pop("truncation_mode", None)  # a run cannot set it
    inherited = {
        key: value for key, value in recorded.items() if value is not None and key not in given
    }
    if not inherited or _was_pretrained_last(previous) != is_pretraining:
        return {}
    options = " ".join(f"--sft {key}={json.dumps(value)}" for key, value in inherited.items())
    activity.print_line(f"as in the previous version, the run uses {options}")
    return inherited


def _was_pretrained_last(model: Path) -> bool:
    """Returns whether a model's latest training was pretraining. Model tools train nothing."""
    trained = [each for each in read_parents([], model).versions if each.origin in ("run", "train")]
    return bool(trained) and trained[-1].is_from_pretraining


def _describe_tokenizer(files: Mapping[str, bytes | Path]) -> dict[str, str]:
    """Returns the settings with which the tokenizer of a peer's own `Trainer` is compared."""
    with TemporaryDirectory(prefix="decentra-") as folder:
        for name, content in files.items():
            if isinstance(content, bytes) and (is_tokenizer_file(name) or name == CONFIG_FILE):
                Path(folder, name).parent.mkdir(exist_ok=True)
                Path(folder, name).write_bytes(content)
        settings = get_tokenizer_settings(load_tokenizer(Path(folder)))
    # Without a template, peers fall back to a plain one.
    return {key: value for key, value in settings.items() if value != NO_TEMPLATE}


def _chat_settings(initial: InitialModel) -> Settings:
    """Returns the default of `allow_chats` for a run that does not train the output layer."""
    if not initial.has_untrained_end_of_turn:
        return {}
    activity.print_line(
        "this run accepts plain text and completions, but no chats, because the model's "
        f"end-of-turn token is untrained and its answers would not end. {CHAT_HINTS}"
    )
    return {"allow_chats": False}


def _check_bits(bits: int | None, size: ModelSize, *, is_adapter: bool) -> None:
    if bits is None:
        return
    if size.possible_bits or not (is_adapter or size.expert_parameters):
        raise ConfigError(
            "--bits applies only to the frozen weights in an adapter run, or to frozen experts, in "
            "a model that is not already quantized; remove this option"
        )
    possible_bits(size, bits, has_accelerator=True)  # Raises for a dense model in 8 bits.


# ---------------------------------------------------------------- experts


def _sharing_settings(sharing: Sharing) -> Settings:
    settings: dict[str, Any] = {"placement": {}}
    if sharing.num_peers is not None:
        settings["stop"] = {"peers": sharing.num_peers}
    if sharing.num_experts is not None:
        settings["placement"]["experts_per_peer"] = sharing.num_experts
    if sharing.placement == "movable":
        settings["placement"]["num_shares"] = None
    return settings


def _complete_sharing(
    sharing: Sharing,
    initial: InitialModel,
    trained: InitialAdapter | None,
    *,
    prefers_dense: bool,
    is_pretraining: bool,
) -> Sharing:
    """Returns `sharing` with defaults filled in. `placement` is None if no experts are split."""
    reason = find_unsplittable_reason(build_meta_model(initial.config))
    if reason is None and trained is not None and not trained.adapts_experts:
        reason = f"the adapter {trained.name} does not target the experts"
        if sharing.num_experts or sharing.placement:
            raise trained.unsupported_error(
                "it does not adapt the experts, so peers cannot split them"
            )
    if reason is None:
        is_pretrained = initial.folder is not None
        prefers_movable = is_pretraining and sharing.trains_dense is not False
        placement = sharing.placement or ("movable" if prefers_movable else "owned")
        needs_dense = placement == "movable" or not is_pretrained
        if needs_dense and sharing.trains_dense is False:
            raise ConfigError(
                "--no-shared requires owned experts and a pretrained model; remove it"
            )
        is_default = prefers_dense or is_pretraining
        is_wanted = is_default if sharing.trains_dense is None else sharing.trains_dense
        trains_dense = needs_dense or is_wanted
        return replace(sharing, placement=placement, trains_dense=trains_dense)

    if sharing.num_experts or sharing.trains_dense or sharing.placement:
        raise ConfigError(
            "--num-experts, --shared and --placement split experts among peers, but this model has "
            f"no experts that can be split: {reason or 'it is dense'}. Remove these options"
        )
    if reason:
        warnings.warn(
            f"the experts of this model are not split among peers, since {reason}. "
            "All peers train the same weights, and experts in fused tensors may remain frozen",
            stacklevel=3,
        )
    return replace(sharing, trains_dense=True)


def _with_placement(
    request: Request, sharing: Sharing, num_experts: int, overrides: Settings
) -> Request:
    """Returns the request with an even split of the experts, or with as many as fit in memory."""
    if sharing.placement is None:
        return request
    if sharing.placement == "owned" and sharing.num_peers is not None:
        owned = {"num_shares": sharing.num_peers, **overrides.get("placement", {})}
        request = request.with_overrides({"placement": owned})
    given = parse_config(PlacementSpec, request.given["placement"], "init: placement")
    num_peers = given.num_shares or request.checked.stop.peers or DEFAULT_NUM_PEERS
    placement: dict[str, Any] = {"experts_per_peer": math.ceil(num_experts / num_peers)}
    if sharing.placement == "owned":
        placement = {"num_shares": num_peers}
    elif request.task is Task.PRETRAINING and given.experts_per_peer is None:
        placement = {"fills_memory": True}
    num_shares = given.num_shares or placement.get("num_shares", 1)
    _warn_few_experts(num_experts, num_shares, given.experts_per_peer or 1)
    return request.with_defaults({"placement": placement})


def _warn_few_experts(num_experts: int, num_shares: int, experts_per_peer: int) -> None:
    if num_shares > num_experts:
        warnings.warn(
            f"the model has {num_experts} experts for {num_shares} peers: some peers will share "
            "an expert, and 'pull --without' cannot remove those peers individually",
            stacklevel=3,
        )
    if experts_per_peer > num_experts:
        warnings.warn(
            f"--num-experts {experts_per_peer}: the model has only {num_experts} experts, so "
            "each peer trains all of them",
            stacklevel=3,
        )


# ---------------------------------------------------------------- trainable parameters


def _check_keeps_shape(trained: InitialAdapter, sharing: Sharing, *, is_reshaped: bool) -> None:
    if is_reshaped:
        raise trained.unsupported_error(
            "--full, --lora-rank and --lora-targets require different weights"
        )
    needs_dense = sharing.trains_dense or sharing.placement == "movable"
    if needs_dense and not trained.lora_config().target_modules:
        raise trained.unsupported_error(
            "--shared and movable experts require it to adapt attention too"
        )


def _add_trained_adapter(
    initial: InitialModel, trained: InitialAdapter
) -> tuple[InitialModel, InitialWeights]:
    tensors = trained.read_weights(initial.config)
    initial = replace(initial, files={**initial.files, **trained.inherited_files(initial.files)})
    initial, weights = _add_adapter(initial, trained.lora_config())
    return initial, replace(weights, vector=partial(read_fragment, tensors.__getitem__))


def _add_new_adapter(
    initial: InitialModel, rank: int, targets: tuple[str, ...], sharing: Sharing
) -> tuple[InitialModel, InitialWeights]:
    meta_model = build_meta_model(initial.config)
    adapter = make_lora_config(meta_model, rank, targets, with_dense=bool(sharing.trains_dense))
    return _add_adapter(initial, adapter)


def _add_adapter(initial: InitialModel, adapter: LoraConfig) -> tuple[InitialModel, InitialWeights]:
    """Returns the model with the adapter's configuration files added, and new adapter weights."""
    assert initial.folder is not None
    peft_model = build_adapted_meta_model(initial.config, adapter)
    files = {**initial.files, ADAPTER: adapter_config.serialize_adapter_config(adapter)}
    if not adapter.target_parameters:
        shared = shared_tensors(peft_model, may_be_empty=True)
        names, _ = list_saved_tensors(
            peft_model, {name: entry.tensor for name, entry in shared.items()}
        )
        files[EXPORTED_TENSORS_FILE] = json.dumps(names).encode()
    samples = sample_base_model(peft_model, initial.folder, initial.hub)
    return replace(initial, files=files), replace(
        adapter_weights(peft_model), frozen_samples=samples
    )


def _unread_weights(config: PreTrainedConfig, sharing: Sharing) -> InitialWeights:
    """Returns a pretrained model's weights on the meta device, so that none are downloaded."""
    shapes = tensor_shapes(build_meta_model(config))
    return full_weights(
        config,
        lambda name: torch.empty(shapes[name], device="meta"),
        trains_dense=bool(sharing.trains_dense),
    )


def _open_weights(
    initial: InitialModel, sharing: Sharing, open_files: ExitStack
) -> tuple[InitialModel, InitialWeights]:
    """Returns the model with its checkpoint format metadata added, and the pretrained weights."""
    assert initial.folder is not None
    if initial.hub is not None:
        pretrained.download_model_weights(initial.hub, build_meta_model(initial.config))
    checkpoint = open_files.enter_context(CheckpointReader(initial.folder))
    files = dict(initial.files)
    files[CHECKPOINT_FORMAT_FILE] = describe_format(checkpoint.weights, initial.hub)
    is_declared_tied = getattr(initial.config, "tie_word_embeddings", False)
    if is_declared_tied and not checkpoint.config.tie_word_embeddings:
        untied = read_json(initial.folder / CONFIG_FILE) | {"tie_word_embeddings": False}
        files[CONFIG_FILE] = json.dumps(untied).encode()
    weights = full_weights(checkpoint.config, checkpoint, trains_dense=bool(sharing.trains_dense))
    return replace(initial, config=checkpoint.config, files=files), weights
