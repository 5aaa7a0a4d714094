"""Runs that fine-tune a pretrained model with TRL, in which all peers train the same weights.

Creating one reads the model's configuration, and only the weights that the run needs. The only
network access is to the Hugging Face Hub.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from decentra.config import ADAPTER, Manifest, RunKind
from decentra.doctor.forecast import SFT_MAX_LENGTH
from decentra.doctor.plan import DevicePlan
from decentra.errors import ConfigError
from decentra.fragments.flatten import slot_views
from decentra.fragments.layout import Fragment
from decentra.hf import gate, pretrained
from decentra.hf.architecture import adapter_targets, check_has_plain_head, limit_length
from decentra.hf.card import UNKNOWN_LICENCE, read_licence, write_card
from decentra.hf.export import FROZEN_WEIGHTS_FILE, write_small_files
from decentra.hf.files import CONFIG_FILE, INDEX_FILE, TensorFiles, read_json, write_weights
from decentra.hf.gate import (
    ADAPTER_CONFIG,
    CHECKPOINT_FORMAT_FILE,
    EXPORTED_TENSORS_FILE,
    GENERATION_CONFIG,
    TEMPLATE_FILE,
    TOKENIZER_CONFIG,
)
from decentra.hf.hub import download_card, download_weights, resolve_model
from decentra.hf.quantization import check_can_finetune
from decentra.hf.tokenizer import PLAIN_TEMPLATE, check_chat_template, load_tokenizer
from decentra.hf.untrained_tokens import is_untrained
from decentra.models.checkpoints import to_saved_names
from decentra.models.merging import merge_adapter
from decentra.models.shared import NUM_SAMPLED_ROWS, frozen_matrices, sample_matrix, shared_tensors
from decentra.models.size import measure_model_size
from decentra.runs import loading
from decentra.runs.create import draft_manifest, new_run, read_rules, write_run, zero_fragment
from decentra.runs.kinds.base import (
    FinetuningLoader,
    MergingExporter,
    TrainedModel,
    write_merged_files,
)
from decentra.runs.kinds.checkpoint_format import describe_format, read_format
from decentra.runs.kinds.custom import (
    ModuleExporter,
    SkeletonValues,
    settings_for_module,
    weights_of_module,
)
from decentra.runs.kinds.defaults import finetuning_settings
from decentra.runs.kinds.finetune_experts import (
    ALL_WEIGHTS_LR,
    LORA_RANK,
    PretrainedBase,
    Sharing,
    create_experts_run,
    untied_config_file,
    why_experts_are_not_shared,
)
from decentra.runs.run_dir import RunDir
from decentra.runs.sft_arguments import check_arguments
from decentra.runs.size_check import max_weights_bytes
from decentra.runtime import libraries

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
DEFAULT_SCHEDULE = {"warmup_steps": 10}
# An adapter's learning rate is this divided by the hidden size (tests/bench/LOG.md,
# 21 December 2026).
ADAPTER_LR_SCALE = 1.2
# A longer outer step learns a little faster and forgets three times as much (27 December 2026).
ADAPTER_OUTER_STEP = "outer.lr=1"

# ---------------------------------------------------------------- creating


def create_run(
    folder: Path,
    model: str,
    *,
    is_full: bool = False,
    settings: Sequence[str] = (),
    arguments: Mapping[str, Any] | None = None,
    chat_template: str | None = None,
    sharing: Sharing | None = None,
) -> Manifest:
    """Creates a run that fine-tunes a pretrained model.

    If the model is a mixture of experts, each peer trains a share of the experts.

    Args:
        folder: The run's folder.
        model: A folder, or a name on the Hugging Face Hub.
        is_full: Train the weights themselves instead of LoRA adapters.
        settings: `section.key=value`, over the defaults.
        arguments: Arguments of `trl.SFTConfig` for all peers.
        chat_template: A Jinja template that replaces the model's.
        sharing: The shares of a mixture; default: four peers with a quarter of the experts each.

    Returns:
        The run's manifest.

    Raises:
        ConfigError: The model cannot be fine-tuned with these arguments.
    """
    libraries.check_supported()
    check_arguments(arguments or {})
    new_run(folder)  # refuses a folder before anything is downloaded
    base = _open_base(model, is_full=is_full, chat_template=chat_template)
    sft = limit_length(base.config, DEFAULT_SCHEDULE | dict(arguments or {}), SFT_MAX_LENGTH)
    if not RunDir(folder).toml.exists():  # otherwise the user wrote the rules by hand
        settings = [f"licence={json.dumps(_licence_of(base))}", *settings]

    reason = why_experts_are_not_shared(base.config)
    needs_experts = sharing is not None and (sharing.num_experts or sharing.trains_dense)
    if reason is not None and needs_experts:
        raise ConfigError(
            f"--num-experts and --shared are for sharing out experts, and {model} "
            f"has none to share out: {reason or 'it is dense'}. Leave them out"
        )
    if is_full and base.hub is not None:
        pretrained.download_weights_for(base.hub, pretrained.build_skeleton(base.config))
    if reason is None:
        sharing = sharing or Sharing()
        return create_experts_run(
            folder, base, sharing, is_full=is_full, settings=settings, sft=sft
        )
    if reason:
        warnings.warn(
            f"the experts of {model} are not shared out, since {reason}. "
            "All peers train the same weights, and experts in fused tensors may stay as they are",
            stacklevel=2,
        )
    return _create_dense_run(folder, base, is_full=is_full, settings=settings, sft=sft)


def _open_base(model: str, *, is_full: bool, chat_template: str | None) -> PretrainedBase:
    """Checks a pretrained model, and collects the files that peers get from the host.

    It downloads no weights, so that a model is refused before that.
    """
    source, hub = resolve_model(model, with_weights=False)
    if (source / ADAPTER_CONFIG).is_file():
        raise ConfigError(
            f"{source} is an adapter; "
            "begin with a whole model, such as 'decentra pull --merge' writes"
        )
    if hub is None and not any(source.glob("*.safetensors")):
        raise ConfigError(
            f"{source} has no weights in safetensors; "
            "convert them, since other formats can hold code"
        )
    config = pretrained.load_model_config(source)
    tokenizer = load_tokenizer(source)
    pretrained.check_is_causal_lm(config)
    check_can_finetune(config, model, is_full=is_full)
    skeleton = pretrained.build_skeleton(config)
    check_has_plain_head(skeleton)

    files: dict[str, bytes | Path] = dict(gate.read_companions(source))
    if chat_template is not None or not tokenizer.chat_template:
        _set_chat_template(tokenizer, chat_template)
        files[TEMPLATE_FILE] = tokenizer.chat_template.encode()
    files[GENERATION_CONFIG] = _generation_config_file(source, config, tokenizer)
    if (source / TOKENIZER_CONFIG).is_file():
        # Older tokenizers take their class from config.json, and an adapter has no such file.
        with_class = {"tokenizer_class": type(tokenizer).__name__}
        with_class |= read_json(source / TOKENIZER_CONFIG)
        files[TOKENIZER_CONFIG] = json.dumps(with_class).encode()
    if hub is None and not is_full:
        files |= _weight_files(source)
    base = PretrainedBase(source, hub, config, files)
    _check_end_of_turn(base, skeleton, tokenizer, is_full=is_full)
    return base


def _check_end_of_turn(
    base: PretrainedBase, skeleton: Any, tokenizer: Any, *, is_full: bool
) -> None:
    """Checks that the model can learn to write the token that ends an answer."""
    from trl.chat_template_utils import get_chat_template_end_of_turn_token_id

    token = get_chat_template_end_of_turn_token_id(tokenizer)
    if token is None:
        token = tokenizer.eos_token_id
    if token is None:
        return
    name = repr(tokenizer.convert_ids_to_tokens(token))[:80]
    remedy = "give --chat-template FILE that ends answers with a token that the model knows"
    vocab_size = len(skeleton.get_output_embeddings().weight)
    if token >= vocab_size:
        raise ConfigError(
            f"answers end with {name}, which is token {token}, but the model has only "
            f"{vocab_size} tokens. Take the tokenizer that belongs to it, or {remedy}"
        )
    if not is_full and is_untrained(token, skeleton, base.folder, base.hub):
        warnings.warn(
            f"answers end with {name}, which is untrained in this model. An adapter cannot learn "
            "it, so after training on chats the answers would not end. Take the model's "
            f"instruction-tuned version, or --full, or {remedy}",
            stacklevel=4,
        )


def _licence_of(base: PretrainedBase) -> str:
    """Returns the licence in the base model's card, which also binds what is made from it."""
    if base.hub is not None:
        download_card(base.folder, base.hub)
    return read_licence(base.folder) or UNKNOWN_LICENCE


def _set_chat_template(tokenizer: Any, chat_template: str | None) -> None:
    tokenizer.chat_template = chat_template or PLAIN_TEMPLATE
    check_chat_template(tokenizer)
    if chat_template is None:
        warnings.warn(
            "the model has no chat template: chats are written as 'User: ...' and "
            "'Assistant: ...' (another one: --chat-template FILE)",
            stacklevel=4,
        )


def _generation_config_file(source: Path, config: Any, tokenizer: Any) -> bytes:
    """Returns generation_config.json, with the chat template's end of turn among the EOS tokens.

    TRL teaches the model to end its answers with that token.
    """
    from transformers import GenerationConfig
    from trl.chat_template_utils import get_chat_template_end_of_turn_token_id

    generation = pretrained.load_generation_config(source)
    generation = generation or GenerationConfig.from_model_config(config)
    known = generation.eos_token_id
    candidates = list(known) if isinstance(known, list) else [known]
    candidates += [tokenizer.eos_token_id, get_chat_template_end_of_turn_token_id(tokenizer)]
    eos_tokens = [token for token in dict.fromkeys(candidates) if token is not None]
    generation.eos_token_id = eos_tokens or None
    return str(generation.to_json_string()).encode()


def _weight_files(source: Path) -> dict[str, Path]:
    """Returns the files that transformers would load. Some folders have the weights twice."""
    with TensorFiles(source) as checkpoint:
        names = set(checkpoint.files)
    if (source / INDEX_FILE).is_file():
        names.add(INDEX_FILE)
    return {name: source / name for name in names}


def _create_dense_run(
    folder: Path,
    base: PretrainedBase,
    *,
    is_full: bool,
    settings: Sequence[str],
    sft: Mapping[str, Any],
) -> Manifest:
    files = dict(base.files)
    values: SkeletonValues | None
    if is_full:
        checkpoint = TensorFiles(base.folder)
        if _has_untied_head(base.config, checkpoint):
            base.config.tie_word_embeddings = False
            files[CONFIG_FILE] = untied_config_file(base.folder)
        files[CHECKPOINT_FORMAT_FILE] = describe_format(checkpoint, base.hub)
        model, values = _model_for_all_weights(base, checkpoint)
    else:
        model, values = _model_with_new_adapter(base)
        files[ADAPTER] = pretrained.serialize_adapter_config(model.peft_config["default"])
    size = measure_model_size(pretrained.build_skeleton(base.config), with_experts=False)
    weights, names_file = weights_of_module(model, values=values)
    files[EXPORTED_TENSORS_FILE] = names_file

    run = new_run(folder)
    lr = ALL_WEIGHTS_LR if is_full else round(ADAPTER_LR_SCALE / size.hidden_size, 5)
    hub = None if is_full else base.hub
    derived = finetuning_settings(RunKind.FINETUNE, {"learning_rate": lr, **sft}, hub)
    derived += settings_for_module(run, model, weights)
    if not is_full:
        derived.append(ADAPTER_OUTER_STEP)
    draft = draft_manifest(read_rules(run), derived, settings)
    return write_run(run, draft, weights, size, files)


def _model_with_new_adapter(base: PretrainedBase) -> tuple[Any, SkeletonValues]:
    """Builds the model without values. It reads only the few that identify the base model."""
    from peft import LoraConfig

    skeleton = pretrained.build_skeleton(base.config)
    try:
        adapter = LoraConfig(
            r=LORA_RANK,
            lora_alpha=LORA_RANK,
            target_modules=adapter_targets(skeleton),
            task_type="CAUSAL_LM",
        )
        model = pretrained.add_ffa_lora(skeleton, adapter)
    except ValueError as error:
        raise ConfigError(
            "PEFT has no adapter for this model, --full trains all of its weights: "
            f"{str(error)[:300]}"
        ) from None

    peft_names = {}  # by the name in the checkpoint
    for name in frozen_matrices(model, shared_tensors(model, may_be_empty=True)):
        plain_name = name.removeprefix("base_model.model.").replace(".base_layer.", ".")
        peft_names[plain_name] = name
    first_rows = pretrained.read_first_rows(
        base.folder, base.hub, list(peft_names), NUM_SAMPLED_ROWS
    )
    frozen_samples = {peft_names[name]: sample_matrix(rows) for name, rows in first_rows.items()}

    def read_other(name: str) -> Tensor:
        raise AssertionError(f"a new adapter has no untrained tensor such as {name}")

    return model, SkeletonValues(zero_fragment, frozen_samples, read_other)


def _has_untied_head(config: Any, checkpoint: TensorFiles) -> bool:
    """Returns whether the checkpoint contradicts `tie_word_embeddings`.

    transformers then ignores that setting, and so does the run.
    """
    if not getattr(config, "tie_word_embeddings", False):
        return False
    if not {EMBEDDING, HEAD} <= set(checkpoint):
        return False
    return not checkpoint(EMBEDDING).equal(checkpoint(HEAD))


def _model_for_all_weights(
    base: PretrainedBase,
    checkpoint: TensorFiles,
) -> tuple[Any, SkeletonValues | None]:
    """Builds the model without values, which are then read one fragment at a time.

    A model whose tensors transformers rearranges while loading is loaded completely instead.
    """
    skeleton = pretrained.build_skeleton(base.config)
    tied = getattr(skeleton, "all_tied_weights_keys", None) or {}
    saved_names = {}
    for name, tensor in skeleton.state_dict().items():
        saved_name = pretrained.find_saved_name(name, checkpoint)  # type: ignore[arg-type]
        is_stored_as_is = saved_name is not None and checkpoint.shape(saved_name) == tensor.shape
        if not is_stored_as_is and name not in tied:
            return pretrained.load_model(base.folder, dtype=torch.float32), None
        saved_names[name] = saved_name or ""

    def vector(fragment: Fragment) -> Tensor:
        flat_N = torch.empty(fragment.num_elements)
        for slot, values in slot_views(flat_N, fragment):
            rows = slice(None)
            if slot.rows is not None:
                first_row, _ = slot.rows
                rows = slice(first_row, first_row + slot.shape[0])
            values.copy_(checkpoint(saved_names[slot.name], rows))
        return flat_N

    def read_other(name: str) -> Tensor:
        return checkpoint(saved_names[name])

    return skeleton, SkeletonValues(vector, {}, read_other)


# ---------------------------------------------------------------- loading


class DenseLoader(FinetuningLoader):
    """Loads the model with transformers, and adds its adapter with PEFT."""

    def load(self, plan: DevicePlan, arguments: dict[str, Any]) -> Any:
        user_chose_precision = "quantization_config" in arguments or "dtype" in arguments
        if not user_chose_precision:
            loading.print_plan(self.manifest, plan)
            arguments = loading.loading_arguments(plan) | arguments
        self.fetch_weights()
        if self.manifest.is_adapter:
            return self.add_adapter(pretrained.load_model(self.source, **arguments))

        model = pretrained.build_random_model(pretrained.load_model_config(self.folder))
        if (self.folder / FROZEN_WEIGHTS_FILE).is_file():
            model.load_state_dict(
                safetensors.torch.load_file(self.folder / FROZEN_WEIGHTS_FILE), strict=False
            )
        return model

    def add_adapter(self, model: Any) -> Any:
        return pretrained.add_ffa_lora(model, self.adapter_config())


# ---------------------------------------------------------------- exporting


class DenseExporter(ModuleExporter, MergingExporter):
    """Writes an adapter in PEFT's format, or a checkpoint in the format of the base model."""

    merges_in_memory = True

    def write(self, folder: Path, trained: TrainedModel, base: str | None) -> dict[str, Any]:
        if trained.manifest.is_adapter:
            return super().write(folder, trained, base)
        base_format = read_format(trained.files)
        state = trained.all_tensors()
        for name, tensor in trained.state.items():
            state[name] = tensor.to(base_format.dtype)
        write_weights(folder, to_saved_names(trained.checked_config(), state, base_format.names))
        base_format.warn_of_missing(folder)
        write_small_files(folder, trained.files, None)
        write_card(folder, trained.card())
        return {"base": None}

    def write_merged(self, folder: Path, trained: TrainedModel, base: str) -> None:
        check_can_finetune(pretrained.load_model_config(base), base, is_full=False)
        source = download_weights(base, max_weights_bytes(trained.manifest))
        adapter_folder = folder.with_name("adapter")
        adapter_folder.mkdir()
        self.write(adapter_folder, trained, base)
        config_file = merge_adapter(adapter_folder, source, folder)
        write_merged_files(folder, trained, config_file)
