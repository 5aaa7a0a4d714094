"""Makes runs that pretrain a model, from scratch or from a checkpoint. No network."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import torch

from decentra.config import Manifest, RunKind, TrainSpec
from decentra.data.domains import embedded_domains, held_out_digests
from decentra.data.tokens import BYTES, FileTokenizer, check_vocabulary, load_tokenizer
from decentra.errors import ConfigError
from decentra.hf.files import CONFIG, read_json
from decentra.hf.pretrained import without_values
from decentra.ids import ROUTER
from decentra.models.building import read_tensor
from decentra.models.checkpoints import ReadTensor, tensor_shapes
from decentra.models.experts import count_experts
from decentra.models.folder import open_checkpoint
from decentra.models.scratch import build_model, check_keys, has_router_losses, make_config
from decentra.models.size import modules_of, size_of
from decentra.outer.aggregation import is_router
from decentra.runs.create import FirstWeights, draft_of, freeze, new_run, read_fragment, rules_of
from decentra.runs.run_dir import RunDir


def create(
    root: Path,
    source: Path | None,
    settings: Sequence[str],
    model: Path | None = None,
    tokenizer: Path | None = None,
    config_file: Path | None = None,
) -> tuple[RunDir, Manifest]:
    """Makes a run: its manifest, its key and its first weights. It never overwrites a run.

    Args:
        root: The run's folder.
        source: A run.toml with its rules; default: the one in `root`, else the defaults.
        settings: `section.key=value`, over these rules.
        model: A checkpoint whose weights and tokenizer the run starts from.
        tokenizer: A tokenizer.json for a model from scratch; default: bytes are the tokens.
        config_file: A config.json of transformers, or its folder, for a model from scratch.

    Raises:
        ConfigError: The arguments do not describe a model that can be trained.
    """
    run = new_run(root)
    rules = rules_of(run, source)
    if model is None:
        return run, _from_scratch(run, rules, settings, tokenizer, config_file)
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
    tokenizer_file: Path | None,
    config_file: Path | None,
) -> Manifest:
    own = []
    config_values = dict(rules.model.config)
    if config_file is not None:
        config_values = _read_config(config_file)
        own.append(f"model.config={json.dumps(config_values)}")
    tokenizer = None if tokenizer_file is None else load_tokenizer(tokenizer_file)
    if tokenizer is not None and "vocab_size" not in config_values:
        own.append(f"model.config.vocab_size={tokenizer.num_tokens}")
    draft = draft_of(rules, own, settings)
    config = make_config(draft.model.config)
    if "model_type" in config_values:
        check_keys(config_values, draft.model.config)
    _check_shape(config.get_text_config())
    if count_experts(without_values(config)) > 1 and not has_router_losses(config):
        warnings.warn(
            f"transformers has no balancing loss for {config.model_type}, so a few experts may get "
            "most tokens; 'decentra model inspect' shows their load",
            stacklevel=2,
        )
    _check_text(draft, config, tokenizer)
    read = partial(read_tensor, build_model(config, draft.seed))
    return _write(run, draft, config, read, tokenizer, {})


def _check_shape(config: Any) -> None:
    """Raises ConfigError for shapes that transformers builds, but that fail or do not learn."""
    num_heads = getattr(config, "num_attention_heads", None)
    num_kv_heads = getattr(config, "num_key_value_heads", None)
    if num_heads and num_kv_heads and num_heads % num_kv_heads:
        raise ConfigError(
            f"model.config: num_attention_heads {num_heads} is no multiple of "
            f"num_key_value_heads {num_kv_heads}"
        )
    num_chosen = getattr(config, "num_experts_per_tok", None)
    num_experts = getattr(config, "num_experts", getattr(config, "num_local_experts", None))
    if not (isinstance(num_chosen, int) and isinstance(num_experts, int)):
        return
    if num_chosen < 1:
        raise ConfigError(
            f"model.config: expected num_experts_per_tok of 1 or more, got {num_chosen}"
        )
    if num_chosen > num_experts:
        raise ConfigError(
            f"model.config: num_experts_per_tok {num_chosen} is more than num_experts {num_experts}"
        )
    if num_chosen == 1 and num_experts > 1 and getattr(config, "norm_topk_prob", False):
        raise ConfigError(
            "model.config: num_experts_per_tok = 1 needs norm_topk_prob = false: "
            "a constant weight gives the router no gradient"
        )


def _read_config(path: Path) -> dict[str, Any]:
    file = path / CONFIG if path.is_dir() else path
    if not file.is_file():
        raise ConfigError(f"--config {path}: no such file; give a config.json of transformers")
    values = read_json(file)
    if "model_type" not in values:
        raise ConfigError(f"--config {path} has no model_type; give a config.json of transformers")
    # These describe a checkpoint, and here there is none.
    for key in ("architectures", "auto_map", "quantization_config", "dtype", "torch_dtype"):
        values.pop(key, None)
    return values


def _from_checkpoint(
    run: RunDir, rules: Manifest, settings: Sequence[str], folder: Path
) -> Manifest:
    with open_checkpoint(folder) as start:
        own = [
            "model.is_pretrained=true",
            "model.config={}",
            f"data.seq_len={min(rules.data.seq_len, _max_positions(start.config))}",
        ]
        if rules.train.lr == TrainSpec().lr:  # nobody chose another
            own.append(f"train.lr={start.manifest.train.lr}")
        draft = draft_of(rules, own, settings)
        if draft.model.config:
            raise ConfigError(
                f"init: model.config would change the model in {folder}; "
                "leave it out, or start from scratch"
            )
        tokenizer = start.tokenizer()
        file_tokenizer = tokenizer if isinstance(tokenizer, FileTokenizer) else None
        _check_text(draft, start.config, file_tokenizer)
        config = deepcopy(start.config)
        config.dtype = torch.float32
        return _write(run, draft, config, start, file_tokenizer, start.files())


def _max_positions(config: Any) -> int:
    return getattr(config.get_text_config(), "max_position_embeddings", None) or 1 << 30


def _check_text(draft: Manifest, config: Any, tokenizer: FileTokenizer | None) -> None:
    """Raises ConfigError if the model cannot read the run's windows of text."""
    if draft.data.seq_len > _max_positions(config):
        raise ConfigError(
            f"init: data.seq_len {draft.data.seq_len} is more than the model's "
            f"max_position_embeddings, {_max_positions(config)}"
        )
    check_vocabulary(tokenizer or BYTES, config.get_text_config().vocab_size, "init")


def first_weights(config: Any, read: ReadTensor) -> FirstWeights:
    """Returns the tensors of a model of which everything is trained. `read` gives their values."""
    skeleton = without_values(config)
    buffers = {name for name, _ in skeleton.named_buffers()}
    all_shapes = tensor_shapes(skeleton)
    shapes = {name: shape for name, shape in all_shapes.items() if name not in buffers}
    modules = modules_of(skeleton, shapes) | dict.fromkeys(filter(is_router, shapes), ROUTER)
    others = {name: read(name) for name in all_shapes if name in buffers}
    return FirstWeights(shapes, modules, partial(read_fragment, read), others=others)


def _write(
    run: RunDir,
    draft: Manifest,
    config: Any,
    read: ReadTensor,
    tokenizer: FileTokenizer | None,
    files: Mapping[str, bytes],
) -> Manifest:
    computed: dict[str, Any] = {}
    if tokenizer is not None:
        computed["tokenizer"] = tokenizer.digest
    if set(draft.data.domains) <= set(embedded_domains()):
        computed["held_out"] = held_out_digests(draft.data)
    data = draft.data.model_copy(update=computed)
    return freeze(
        run,
        draft.model_copy(update={"kind": RunKind.PRETRAIN, "data": data}),
        first_weights(config, read),
        size_of(without_values(config)),
        {**files, CONFIG: config.to_json_string().encode()},
        [] if tokenizer is None else [tokenizer.data],
    )
