"""Makes runs that fine-tune a pretrained mixture, each peer with a share of the experts."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from decentra.config import ADAPTER, Manifest
from decentra.hf import pretrained
from decentra.hf.files import CONFIG, read_json
from decentra.hf.gate import CHECKPOINT_FORMAT
from decentra.ids import DENSE
from decentra.models.adapters import adapter_config, add_adapters
from decentra.models.building import META, build_empty
from decentra.models.checkpoints import ModelFiles, Shapes
from decentra.models.experts import count_experts
from decentra.models.shared import NUM_ROWS, as_text, frozen_matrices
from decentra.models.size import modules_of, size_of
from decentra.runs.create import FirstWeights, draft_of, freeze, new_run, read_fragment, rules_of
from decentra.runs.create_custom import (
    ADAPTER_INNER_STEPS,
    SUM_OF_TWO,
    WHOLE_WEIGHTS_DEFAULTS,
    finetuning_settings,
)

DEFAULT_NUM_PEERS = 4
RANK = 16
FULL_RATE = 2e-5
# Over the width of the model, for a peer that trains all experts. A smaller share reaches fewer
# tokens and takes a higher rate: tests/bench/LOG.md, 26 December 2026.
ADAPTER_RATE = 0.5
# A dense codec: what a sparse one holds back stays with an expert's owner, so the other peers
# train beside weights that the final model does not have (tests/bench/LOG.md, same entry).
ADAPTER_DEFAULTS = (*SUM_OF_TWO, "codec.name=int2", f"rounds.inner_steps={ADAPTER_INNER_STEPS}")


@dataclass(frozen=True)
class Sharing:
    """How the experts of a pretrained mixture are shared out.

    Attributes:
        num_peers: The number of shares.
        num_experts: The experts of each peer, if shares are to overlap. Default: one share.
        trains_shared: All peers also train an adapter on attention, or with whole weights the
            routers and all other shared weights.
    """

    num_peers: int = DEFAULT_NUM_PEERS
    num_experts: int | None = None
    trains_shared: bool = False


@dataclass(frozen=True)
class Base:
    """The pretrained model of a run.

    Attributes:
        folder: Its files. Of a model on the Hub, the weights may be missing there.
        hub: `name@commit` if it is on the Hub.
        config: Its configuration.
        files: What peers get from the host, by name.
    """

    folder: Path
    hub: str | None
    config: Any
    files: Mapping[str, bytes | Path]


def why_not_shared_out(config: Any) -> str | None:
    """Returns why a model gets the recipe for dense models; None if its experts are shared out.

    The reason is empty for a model that is dense.
    """
    skeleton = pretrained.without_values(config)
    if count_experts(skeleton) > 1:
        is_quantized = getattr(config, "quantization_config", None) is not None
        return "its checkpoint is quantised" if is_quantized else None
    text_config = config.get_text_config()
    counts = [
        getattr(text_config, key, None)
        for key in ("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")
    ]
    is_mixture = any(isinstance(count, int) and count > 1 for count in counts)
    has_experts = any("expert" in name or ".moe." in name for name, _ in skeleton.named_modules())
    if has_experts or (is_mixture and any(value.ndim == 3 for value in skeleton.parameters())):
        return "transformers does not give this family its common interface for experts"
    return ""


def create_mixture_run(
    folder: Path,
    base: Base,
    sharing: Sharing,
    *,
    is_full: bool,
    settings: Sequence[str],
    arguments: Mapping[str, Any],
) -> Manifest:
    """Makes the run.

    Args:
        folder: The run's folder.
        base: A model for which `why_not_shared_out` is None.
        sharing: The size of the shares.
        is_full: Peers train the whole weights of their experts instead of adapters.
        settings: `section.key=value`, over the defaults.
        arguments: Of `trl.SFTConfig`, for all peers.

    Raises:
        ConfigError: The settings do not fit the model.
        IntegrityError: Its files are damaged.
    """
    run = new_run(folder)
    skeleton = pretrained.without_values(base.config)
    size = size_of(skeleton)
    num_experts = count_experts(skeleton)
    if sharing.num_peers > num_experts:
        warnings.warn(
            f"the model has {num_experts} experts for {sharing.num_peers} peers: some will share "
            "an expert, and 'pull --without' cannot take out one of those alone",
            stacklevel=2,
        )

    rate = FULL_RATE if is_full else _adapter_rate(size.hidden_size, num_experts, sharing)
    sft = {"learning_rate": rate}
    if not (is_full and sharing.trains_shared):
        sft["router_aux_loss_coef"] = 0.0  # a frozen router has nothing to balance
    own = finetuning_settings(sft | dict(arguments), None if is_full else base.hub)
    own.append("kind=finetune-experts")
    own.append(f"placement.num_shares={sharing.num_peers}")
    if sharing.num_experts is not None:
        own.append(f"placement.experts_per_peer={sharing.num_experts}")
    if not run.toml.exists():  # else its rules were written by hand
        own += WHOLE_WEIGHTS_DEFAULTS if is_full else ADAPTER_DEFAULTS
    draft = draft_of(rules_of(run), own, settings)

    files = dict(base.files)
    if is_full:
        with ModelFiles(base.folder) as checkpoint:
            skeleton = pretrained.without_values(checkpoint.config)
            weights = _whole_weights(checkpoint, skeleton, sharing.trains_shared)
            files |= _format_files(checkpoint, base.config, weights)
            return freeze(run, draft, weights, size_of(skeleton), files)
    adapter = adapter_config(skeleton, RANK, with_attention=sharing.trains_shared)
    files[ADAPTER] = pretrained.adapter_json(adapter)
    return freeze(run, draft, _adapters(base, skeleton, adapter), size, files)


def _adapter_rate(hidden_size: int, num_experts: int, sharing: Sharing) -> float:
    """An adapter on attention sees every token, and bears no higher rate than all experts."""
    share = 1 / sharing.num_peers
    if sharing.num_experts is not None:
        share = min(1.0, sharing.num_experts / num_experts)
    factor = 1.0 if sharing.trains_shared else min(2.0, share**-0.5)
    return round(factor * ADAPTER_RATE / hidden_size, 5)


def adapter_shapes(config: Any, adapter: Any) -> Shapes:
    """Returns the name and shape of each B matrix that this adapter has on this model."""
    model = build_empty(config, device=META)
    add_adapters(model, adapter)
    trained = (pair for pair in model.named_parameters() if pair[1].requires_grad)
    return {name: tuple(parameter.shape) for name, parameter in trained}


def _adapters(base: Base, skeleton: Any, adapter: Any) -> FirstWeights:
    """Each B is zero. Of the base model only a few values are read, by which peers know it."""
    shapes = adapter_shapes(base.config, adapter)
    frozen_names = list(frozen_matrices(skeleton, {}))
    rows = pretrained.first_rows(base.folder, base.hub, frozen_names, NUM_ROWS)
    return FirstWeights(
        shapes,
        modules_of(skeleton, shapes),
        lambda fragment: torch.zeros(fragment.num_elements),
        {name: as_text(values) for name, values in rows.items()},
    )


def _whole_weights(checkpoint: ModelFiles, skeleton: Any, trains_shared: bool) -> FirstWeights:
    buffers = {name for name, _ in skeleton.named_buffers()}
    modules = modules_of(skeleton, checkpoint.shapes)
    trained = {
        name: shape
        for name, shape in checkpoint.shapes.items()
        if name not in buffers and (trains_shared or modules[name] != DENSE)
    }
    return FirstWeights(
        trained,
        {name: modules[name] for name in trained},
        partial(read_fragment, checkpoint),
        others={name: checkpoint(name) for name in checkpoint.shapes if name not in trained},
    )


def _format_files(checkpoint: ModelFiles, config: Any, weights: FirstWeights) -> dict[str, bytes]:
    """Returns the files with which `pull` writes a checkpoint in the form of the base model's."""
    dtype = checkpoint(next(iter(weights.shapes))).dtype
    form = {"names": sorted(checkpoint.weights), "dtype": str(dtype).removeprefix("torch.")}
    files = {CHECKPOINT_FORMAT: json.dumps(form).encode()}
    if getattr(config, "tie_word_embeddings", False) and not checkpoint.config.tie_word_embeddings:
        untied = read_json(checkpoint.folder / CONFIG) | {"tie_word_embeddings": False}
        files[CONFIG] = json.dumps(untied, indent=2).encode()
    return files
