"""Makes runs that fine-tune a pretrained model. Of the model it reads a configuration, and of the
weights what the run has to know. No network but the Hub.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from decentra.config import ADAPTER, Manifest
from decentra.errors import ConfigError
from decentra.fragments.flatten import scatter
from decentra.fragments.layout import Fragment
from decentra.hf import gate, pretrained
from decentra.hf.files import CONFIG, INDEX, TensorFiles, read_json
from decentra.hf.gate import GENERATION_CONFIG, TEMPLATE_FILE, TOKENIZER_CONFIG
from decentra.hf.hub import folder_of
from decentra.hf.tokenizer import PLAIN_TEMPLATE, load_tokenizer, try_template
from decentra.models.shared import NUM_ROWS, as_text, frozen_matrices, shared_tensors
from decentra.models.size import size_of
from decentra.runs.create_custom import Values
from decentra.runs.create_custom import create_run as create
from decentra.runs.create_mixture import (
    FULL_RATE,
    RANK,
    Base,
    Sharing,
    create_mixture_run,
    why_not_shared_out,
)
from decentra.runs.sft_arguments import check_arguments

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
SCHEDULE = {"lr_scheduler_type": "constant_with_warmup", "warmup_steps": 10}
ADAPTER_RATE = 1.2  # over the width of the model (tests/bench/LOG.md, 21 December 2026)


def create_run(
    folder: Path,
    model: str,
    *,
    is_full: bool = False,
    settings: Sequence[str] = (),
    arguments: Mapping[str, Any] = {},
    chat_template: str | None = None,
    sharing: Sharing | None = None,
) -> Manifest:
    """Makes a run that fine-tunes a pretrained model. The experts of a mixture are shared out.

    Args:
        folder: The run's folder.
        model: A folder, or a name on the Hugging Face Hub.
        is_full: Train whole weights instead of LoRA adapters.
        settings: `section.key=value`, over the defaults.
        arguments: Of `trl.SFTConfig`, for all peers.
        chat_template: In Jinja, instead of the model's.
        sharing: For a mixture; default: four peers with a quarter of the experts each.

    Raises:
        ConfigError: The model cannot be fine-tuned like this.
    """
    check_arguments(arguments)
    source, hub = folder_of(model, with_weights=is_full)
    if (source / "adapter_config.json").is_file():
        raise ConfigError(
            f"{source} is an adapter; begin with a whole model, such as 'decentra pull --merge' writes"
        )
    if hub is None and not any(source.glob("*.safetensors")):
        raise ConfigError(
            f"{source} has no weights in safetensors; convert them, since other formats can hold code"
        )
    config, tokenizer = pretrained.config_of(source), load_tokenizer(source)
    pretrained.check_generates(config)
    files = dict[str, bytes | Path](gate.read_companions(source))
    if chat_template is not None or not tokenizer.chat_template:
        tokenizer.chat_template = chat_template or PLAIN_TEMPLATE
        try_template(tokenizer)
        files[TEMPLATE_FILE] = tokenizer.chat_template.encode()
        if chat_template is None:
            warnings.warn(
                "the model has no chat template: chats are written as 'User: ...' and "
                "'Assistant: ...' (another one: --chat-template FILE)",
                stacklevel=2,
            )
    files[GENERATION_CONFIG] = _ending_answers(source, config, tokenizer)
    # older ones have their class from config.json, which is not beside an adapter
    if (path := source / TOKENIZER_CONFIG).is_file():
        files[TOKENIZER_CONFIG] = json.dumps(
            {"tokenizer_class": type(tokenizer).__name__, **read_json(path)}
        ).encode()
    if hub is None and not is_full:
        with TensorFiles(source) as weights:  # some folders have them twice
            names = weights.files | ({INDEX} if (source / INDEX).is_file() else set())
        files |= {name: source / name for name in names}
    arguments = SCHEDULE | dict(arguments)

    reason = why_not_shared_out(config)
    if reason is None:
        return create_mixture_run(
            folder,
            Base(source, hub, config, files),
            sharing or Sharing(),
            is_full=is_full,
            settings=settings,
            arguments=arguments,
        )
    if sharing is not None:
        raise ConfigError(
            f"--peers, --num-experts and --shared are for sharing out experts, and {model} "
            f"has none to share out: {reason or 'it is dense'}. Leave them out"
        )
    if reason:
        warnings.warn(
            f"the experts of {model} are not shared out, since {reason}. "
            "All peers train the same weights, and experts in fused tensors may stay as they are",
            stacklevel=2,
        )

    if is_full:
        built, values = _whole(source, config, files)
    else:
        built, values = _adapted(source, hub, config)
        files[ADAPTER] = pretrained.adapter_json(built.peft_config["default"])
    size = size_of(pretrained.without_values(config), with_experts=False)
    rate = FULL_RATE if is_full else round(ADAPTER_RATE / size.hidden_size, 5)
    return create(
        folder,
        built,
        settings=settings,
        files=files,
        hub=None if is_full else hub,
        sft={"learning_rate": rate} | arguments,
        values=values,
        size=size,
    )


def _adapted(source: Path, hub: str | None, config: Any) -> tuple[Any, Values]:
    """The model with a new adapter, whose B is zero. Nothing is loaded of the base model but a few
    values, by which peers compare theirs.
    """
    from peft import LoraConfig

    try:
        adapter = LoraConfig(
            r=RANK, lora_alpha=RANK, target_modules="all-linear", task_type="CAUSAL_LM"
        )
        built = pretrained.with_adapter(pretrained.without_values(config), adapter)
    except ValueError as error:
        raise ConfigError(
            f"PEFT has no adapter for this model, --full trains all of its weights: {str(error)[:300]}"
        ) from None
    names = {
        name.removeprefix("base_model.model.").replace(".base_layer.", "."): name
        for name in frozen_matrices(built, shared_tensors(built, may_be_empty=True))
    }
    frozen = {
        names[name]: as_text(rows)
        for name, rows in pretrained.first_rows(source, hub, list(names), NUM_ROWS).items()
    }
    return built, Values(lambda fragment: torch.zeros(fragment.num_elements), frozen, _nothing)


def _nothing(name: str) -> Tensor:
    raise AssertionError(f"an adapter is whole without {name}")


def _whole(source: Path, config: Any, files: dict[str, bytes | Path]) -> tuple[Any, Values | None]:
    """The model, whose weights are read one after the other. Those that transformers arranges anew
    while it loads them are loaded here as well.
    """
    weights = TensorFiles(source)
    if (
        getattr(config, "tie_word_embeddings", False)
        and {EMBEDDING, HEAD} <= set(weights)
        and not weights(EMBEDDING).equal(weights(HEAD))
    ):
        # transformers ignores it as well where there is another head
        config.tie_word_embeddings = False
        files[CONFIG] = json.dumps(
            read_json(source / CONFIG) | {"tie_word_embeddings": False}, indent=2
        ).encode()
    built = pretrained.without_values(config)
    places = {name: pretrained.found_as(name, weights) for name in built.state_dict()}  # type: ignore[arg-type]
    tied = getattr(built, "all_tied_weights_keys", None) or {}
    if any(
        theirs is None or weights.shape(theirs) != built.state_dict()[name].shape
        for name, theirs in places.items()
        if name not in tied
    ):
        return pretrained.load_model(source, dtype=torch.float32), None

    def vector(fragment: Fragment) -> Tensor:
        flat_N = torch.empty(fragment.num_elements)
        for slot, values in scatter(flat_N, fragment):
            first, _ = slot.rows or (0, 0)
            values.copy_(
                weights(
                    places[slot.name] or "",
                    slice(None) if slot.rows is None else slice(first, first + slot.shape[0]),
                )
            )
        return flat_N

    return built, Values(vector, {}, lambda name: weights(places[name] or ""))


def _ending_answers(source: Path, config: Any, tokenizer: Any) -> bytes:
    """The model's generation_config.json, in which the end mark of its chat template ends an
    answer, as TRL teaches it.
    """
    from transformers import GenerationConfig
    from trl.chat_template_utils import get_chat_template_end_of_turn_token_id

    found = pretrained.generation_config_of(source) or GenerationConfig.from_model_config(config)
    known = found.eos_token_id if isinstance(found.eos_token_id, list) else [found.eos_token_id]
    marks = (*known, tokenizer.eos_token_id, get_chat_template_end_of_turn_token_id(tokenizer))
    found.eos_token_id = list(dict.fromkeys(token for token in marks if token is not None)) or None
    return str(found.to_json_string()).encode()
