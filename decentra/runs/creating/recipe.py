"""Creates a recipe run, which peers train with the built-in training script of `decentra join`.

`create_run` resolves all settings and stores them in the manifest. A recipe run is defined by three
choices:

| choice | values | manifest fields |
|---|---|---|
| initial weights | random, or a checkpoint | `model.is_pretrained` |
| trainable parameters | a LoRA adapter, or the full weights | `is_adapter` |
| expert placement | none, owned, or movable | `has_experts`, `placement.has_fixed_shares` |

In an MoE model, each peer trains a subset of the experts, called its share. Owned experts are
assigned to a peer permanently. Movable experts are reassigned when a peer leaves.

The pretraining defaults (`is_pretraining`) apply to training from scratch, and to training the full
weights on a public plain-text dataset. All other runs use the fine-tuning defaults.

Settings are merged in this order, from lowest to highest priority: `defaults`, a run.toml file, the
function arguments, and `settings`.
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

from decentra.config import ADAPTER, Manifest, ModelSize, Settings, merge_settings, parse_config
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
from decentra.models.hf.architecture import limit_length
from decentra.models.hf.card import UNKNOWN_LICENCE, read_licence
from decentra.models.hf.checkpoint_format import describe_format
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.hf.row_arguments import read_row_arguments
from decentra.models.hf.saved_tensors import list_saved_tensors
from decentra.models.hf.tokenizer import load_tokenizer
from decentra.models.sharing.tensors import shared_tensors
from decentra.models.sharing.tokenizer_settings import NO_TEMPLATE, get_tokenizer_settings
from decentra.models.size import find_unsplittable_reason, measure_model_size
from decentra.runs.chats import CHAT_HINTS, check_allows_chats
from decentra.runs.creating import defaults
from decentra.runs.creating.dataset_rows import read_held_out_file
from decentra.runs.creating.initial_adapter import InitialAdapter, open_adapter
from decentra.runs.creating.initial_checkpoint import (
    InitialWeights,
    add_layout,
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
from decentra.runs.creating.pretraining_plan import pretraining_defaults
from decentra.runs.creating.router_check import report_balancing
from decentra.runs.creating.run_toml import parse_early_manifest, read_settings, with_mode
from decentra.runs.creating.shares import choose_adapter_share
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
    is_adapter = model is not None and not is_full
    if lora is not None and not is_adapter:
        raise ConfigError(
            "--lora-rank and --lora-targets apply only to an adapter on a pretrained model; pass "
            "--model without --full, or remove these options"
        )
    sharing = sharing or Sharing()
    settings = settings or {}
    run = new_run(folder)
    given_settings = read_settings(
        run, rules, _sharing_settings(sharing), {"sft": arguments}, settings
    )
    user_settings = dict(given_settings)
    if model is not None or config_file is not None:  # Ignore the model config in run.toml.
        changes = settings.get("model", {}).get("config", {})
        user_settings["model"] = {**user_settings["model"], "config": changes}
    has_local_rows = model is not None and user_settings.get("dataset") is None
    epochs = defaults.MEMORISING_EPOCHS if user_settings.get("memorise") else defaults.EPOCHS
    user_settings = with_mode(user_settings, "sync" if has_local_rows else "async", epochs)
    dataset = parse_early_manifest(user_settings).dataset
    is_pretraining = model is None or (is_full and dataset is not None and dataset.is_plain_text)
    if not is_pretraining and not parse_early_manifest(user_settings).stop.has_budget:
        user_settings = merge_settings({"stop": {"rounds": defaults.ROUNDS}}, user_settings)
    early_manifest = parse_early_manifest(user_settings)

    trained = None if model is None else open_adapter(model)
    if trained is not None:
        _check_keeps_shape(trained, sharing, is_reshaped=is_full or lora is not None)
        model = trained.base
        chat_template = chat_template or trained.chat_template()

    if model is None:
        values = early_manifest.model.config
        if config_file is not None:
            values = read_model_config(config_file, values)
        initial = new_model(values, tokenizer, chat_template)
        computed: Settings = {"model": {"config": values}}
    elif config_file is not None or tokenizer is not None:
        raise ConfigError(
            f"{model} already has its own tokenizer and configuration; remove --tokenizer and "
            "--config"
        )
    else:
        initial = open_pretrained(model, is_full=is_full, chat_template=chat_template)
        computed = {
            "model": {"is_pretrained": True, "has_new_adapter": is_adapter and trained is None},
            "hub": initial.hub if is_adapter else None,
        }
    if initial.folder is not None:
        previous = initial.folder if trained is None else trained.folder
        user_settings = _with_recorded_arguments(user_settings, previous, is_pretraining)
        early_manifest = parse_early_manifest(user_settings)
    lora = lora or Lora()
    # Without a shared attention adapter, the peer with the most data dominates the model and the
    # other peers' topics are underfitted.
    prefers_dense = is_adapter and trained is None and not lora.targets and early_manifest.is_sync
    sharing = _complete_sharing(
        sharing, initial, trained, prefers_dense=prefers_dense, is_pretraining=is_pretraining
    )
    if sharing.placement == "owned" and sharing.num_peers is not None:
        owned = {"placement": {"num_shares": sharing.num_peers}}
        user_settings = merge_settings(user_settings, owned, settings)
    if sharing.placement is not None:  # Also apply placement settings from run.toml and `--set`.
        placement = parse_config(PlacementSpec, user_settings["placement"], "init: placement")
        num_peers = placement.num_shares or early_manifest.stop.peers
        sharing = replace(sharing, num_peers=num_peers, num_experts=placement.experts_per_peer)

    rank = lora.rank if trained is None else trained.lora_config().r
    if rank is None and is_adapter:
        rank = default_rank(initial.config, lora.targets, early_manifest)

    with ExitStack() as open_files:
        if trained is not None:
            initial, weights = _add_trained_adapter(initial, trained)
        elif rank is not None:
            initial, weights = _add_new_adapter(initial, rank, lora.targets, sharing)
        elif model is None:
            weights = random_weights(initial.config, early_manifest.seed)
        elif dry_run:
            weights = _unread_weights(initial.config, sharing)
        else:
            initial, weights = _open_weights(initial, sharing, open_files)
        meta_model = build_meta_model(initial.config)
        size = measure_model_size(meta_model, with_experts=sharing.placement is not None)
        if is_pretraining:
            shares = _placement_defaults(sharing, weights)
            if sharing.placement == "movable" and sharing.num_experts is None:
                shares = {"fills_memory": True}
            default_settings = pretraining_defaults(
                initial.config, weights, size, shares, merge_settings(user_settings, computed)
            )
        else:
            has_common_adapter = is_adapter and DENSE in weights.modules.values()
            is_share_open = sharing.placement is not None and sharing.num_experts is None
            if early_manifest.is_sync and has_common_adapter and is_share_open:
                sharing = _with_largest_share(
                    sharing, weights, size, merge_settings(user_settings, computed)
                )
            default_settings = _finetuning_defaults(weights, size, sharing, early_manifest, rank)
        # The base model's licence applies to derived models.
        parents = filter(None, [initial.folder, None if trained is None else trained.folder])
        licence = read_licence(*parents) or UNKNOWN_LICENCE
        default_settings = merge_settings(default_settings, {"licence": licence})
        if sharing.placement is not None and (is_adapter or not sharing.trains_dense):
            default_settings["sft"]["router_aux_loss_coef"] = (
                0.0  # A frozen router cannot be load-balanced.
            )
        elif not is_adapter:
            report_balancing(meta_model)
        if trained is not None:
            default_settings["sft"]["learning_rate"] /= max(1.0, trained.relative_scale)
        if early_manifest.is_sync and is_adapter:
            default_settings = merge_settings(default_settings, {"inner": {"replay": True}})
        if dataset is not None:
            default_settings = merge_settings(
                default_settings, {"dataset": {"seed": secrets.randbelow(NUM_SEEDS)}}
            )
        if "epochs" in given_settings.get(
            "stop", {}
        ):  # An explicit number of epochs is obeyed exactly.
            default_settings = merge_settings(default_settings, {"inner": {"min_epoch_steps": 1}})
        if is_pretraining and "max_length" not in given_settings.get("sft", {}):
            default_settings = merge_settings(default_settings, {"truncate_rows": False})
        has_frozen_head = is_adapter or not sharing.trains_dense
        if has_frozen_head and "allow_chats" not in given_settings:
            default_settings = merge_settings(default_settings, _chat_settings(initial))
        merged = merge_settings(
            {"sft": {"max_length": None}}, default_settings, user_settings, computed
        )
        if merged["sft"]["max_length"] is not None:
            merged["sft"] = limit_length(initial.config, merged["sft"])
        draft = parse_config(Manifest, merged, "init")
        _check_bits(draft.model.bits, size, is_adapter=is_adapter)
        _warn_few_experts(draft, weights.num_experts, sharing)
        files = dict(initial.files)
        if initial.folder is not None:
            adapters = [] if trained is None else [trained.folder]
            files[PARENTS_FILE] = read_parents(adapters, initial.folder).to_bytes()
        if draft.dataset is not None:
            files[HELD_OUT_FILE] = held_out_file = read_held_out_file(draft.dataset)
            if any(row.is_chat for row in decode_held_out(held_out_file)):
                check_allows_chats(draft)
        weights = replace(
            weights, model_settings={**weights.model_settings, **_describe_tokenizer(files)}
        )
        return write_run(run, draft, weights, size, files, given_settings, dry_run=dry_run)


def _with_recorded_arguments(
    settings: Settings, previous: Path, is_pretraining: bool
) -> dict[str, Any]:
    """Adds the arguments with which the previous version read its rows, unless others are given.

    Otherwise the next version would train on other tokens, and its losses would not be comparable.
    Fine-tuning does not take them from pretraining, whose window length would truncate chats.
    """
    recorded = read_row_arguments(previous)
    recorded.pop("truncation_mode", None)  # a run cannot set it
    given = settings.get("sft") or {}
    inherited = {
        key: value for key, value in recorded.items() if value is not None and key not in given
    }
    if not inherited or _was_pretrained_last(previous) != is_pretraining:
        return dict(settings)
    options = " ".join(f"--sft {key}={json.dumps(value)}" for key, value in inherited.items())
    activity.print_line(f"as in the previous version, the run uses {options}")
    return merge_settings({"sft": inherited}, settings)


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


def _with_largest_share(
    sharing: Sharing, weights: InitialWeights, size: ModelSize, user_settings: Settings
) -> Sharing:
    """Returns `sharing` with the expert count from `choose_adapter_share`, and prints why."""
    even_settings = merge_settings(
        {"placement": _placement_defaults(sharing, weights)}, user_settings
    )
    manifest, _, _ = add_layout(parse_config(Manifest, even_settings, "init"), weights, size)
    num_experts, reason = choose_adapter_share(manifest)
    if reason:
        activity.print_line(reason)
    return replace(sharing, num_experts=num_experts)


def _warn_few_experts(draft: Manifest, num_experts: int, sharing: Sharing) -> None:
    num_shares = draft.placement.num_shares or 1
    if num_shares > num_experts:
        warnings.warn(
            f"the model has {num_experts} experts for {num_shares} peers: some peers will share "
            "an expert, and 'pull --without' cannot remove those peers individually",
            stacklevel=3,
        )
    if (sharing.num_experts or 1) > num_experts:
        warnings.warn(
            f"--num-experts {sharing.num_experts}: the model has only {num_experts} experts, so "
            "each peer trains all of them",
            stacklevel=3,
        )


# ---------------------------------------------------------------- trainable parameters


def default_rank(config: PreTrainedConfig, targets: tuple[str, ...], manifest: Manifest) -> int:
    """Returns the default LoRA rank for a new adapter.

    For a dense model in a sync run, the rank is reduced if the upload bandwidth is low.

    Args:
        config: The model's configuration.
        targets: The layers to adapt. See `Lora`.
        manifest: A draft manifest with the organiser's settings.
    """
    if not manifest.is_sync:
        return defaults.LORA_RANK
    meta_model = build_meta_model(config)
    if find_unsplittable_reason(meta_model) is None:
        return defaults.SYNC_RANK
    adapter = make_lora_config(meta_model, defaults.SYNC_RANK, targets, with_dense=True)
    weights = adapter_weights(build_adapted_meta_model(config, adapter))
    is_slow = (
        defaults.sync_transfer_s(weights.num_parameters, manifest) > defaults.TRANSFER_BUDGET_S
    )
    return defaults.SLOW_LINK_RANK if is_slow else defaults.SYNC_RANK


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


# ---------------------------------------------------------------- default settings


def _placement_defaults(sharing: Sharing, weights: InitialWeights) -> Settings:
    """Returns placement settings with the requested experts per peer, or with an even split."""
    num_peers = sharing.num_peers or DEFAULT_NUM_PEERS
    placement = {}
    if sharing.placement == "owned":
        placement["num_shares"] = num_peers
    elif sharing.placement == "movable":
        placement["experts_per_peer"] = math.ceil(weights.num_experts / num_peers)
    if sharing.num_experts is not None:
        placement["experts_per_peer"] = sharing.num_experts
    return placement


def _finetuning_defaults(
    weights: InitialWeights,
    size: ModelSize,
    sharing: Sharing,
    manifest: Manifest,
    rank: int | None,
) -> Settings:
    num_shares = sharing.num_peers or DEFAULT_NUM_PEERS
    placement = _placement_defaults(sharing, weights)
    is_adapter = rank is not None
    trains_dense = DENSE in weights.modules.values()
    if rank is None:
        outer_loop = defaults.ALL_WEIGHTS
        lr = defaults.ALL_WEIGHTS_LR
    elif sharing.placement is None:
        outer_loop = defaults.adapter(weights.num_parameters, manifest)
        lr = defaults.adapter_lr(size.hidden_size, is_sync=manifest.is_sync)
    else:
        outer_loop = defaults.EXPERT_ADAPTERS
        share = sharing.num_experts / weights.num_experts if sharing.num_experts else 1 / num_shares
        # An expert sees only the tokens routed to it, but an attention adapter sees every token.
        seen_fraction = 1.0 if trains_dense else min(1.0, share)
        uses_dense_defaults = trains_dense and manifest.is_sync
        scale = defaults.SYNC_LR_SCALE if uses_dense_defaults else defaults.ADAPTER_LR_SCALE
        lr = defaults.expert_adapter_lr(size.hidden_size, seen_fraction, rank, scale)
    if is_adapter and manifest.is_sync:
        outer_loop = defaults.SYNC_ADAPTER
    return merge_settings({"placement": placement, "sft": defaults.finetuning(lr)}, outer_loop)
