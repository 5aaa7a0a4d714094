"""Makes a run that begins with a given model: what its members share, the first weights, and the
files that came with the model.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor, nn

from decentra.config import Manifest
from decentra.delta.flat import gather
from decentra.errors import ConfigError
from decentra.files import Blobs
from decentra.hf.companions import PART_BYTES, pack
from decentra.hf.result import FROZEN, NAMES, saved_as
from decentra.ids import EXPERTS, STATISTICS, TRUNK, Digest, ModuleId, digest_of, experts_of
from decentra.modular.layout import Fragment, module_among, pack_layout, unpack_layout
from decentra.runs.create import draft_of, freeze, new_run, rules_of
from decentra.runs.rundir import RunDir
from decentra.swarm.tensors import frozen_values, shared_tensors

# members with different data get the sum of the progress of two, not the mean
# (docs/measurements.md)
SUM_OF_TWO = ("outer.rule=average", "outer.lr=2")
SMALL = 4_000_000  # parameters: a round of an adapter takes 0.4 MB at most up to about this size
ADAPTER_INNER_STEPS, INNER_STEPS = 5, 50


@dataclass(frozen=True)
class Values:
    """The values of a model that was built without them."""

    vector: Callable[[Fragment], Tensor]  # fp32 [N] of what members share
    frozen: Mapping[str, str]  # see ``frozen_values``
    other: Callable[[str], Tensor]  # another tensor of the model, by its name in ``state_dict``


def create_run(
    folder: Path,
    model: nn.Module,
    *,
    parameters: Iterable[Tensor] | None = None,
    experts: str | None = None,
    inner_steps: int | None = None,
    settings: Sequence[str] = (),
    files: Mapping[str, bytes | Path],
    hub: str | None = None,
    sft: Mapping[str, Any] | None = None,
    values: Values | None = None,
) -> Manifest:
    """``files``: that members get with the model. The other parameters are those of
    ``Swarm.create`` and fields of ``Manifest``.

    Raises ConfigError.
    """
    shared = shared_tensors(model, parameters, may_be_empty=values is not None)
    tensors, modules = (
        {name: one.tensor for name, one in shared.items()},
        {name: one.module for name, one in shared.items()},
    )
    if experts is not None:
        modules |= {
            name: module_among(name, experts) for name, module in modules.items() if module == TRUNK
        }
        if set(modules.values()) <= {TRUNK, STATISTICS}:
            raise ConfigError(
                f"experts={experts!r}: no trained parameter is in a module of that name"
            )
    run, (names, others) = new_run(folder), saved_as(model, tensors)
    frozen = frozen_values(model, shared) if values is None else values.frozen
    shapes = pack_layout(((n, tuple(one.shape), modules[n]) for n, one in tensors.items()), frozen)
    own = [
        f'model.code="layout:{digest_of(shapes)}"',
        "model.num_experts_per_token=1",
        "model.norm_topk_prob=false",
    ]
    own += _settings_of_experts(tensors, modules)
    own += [f"sft={json.dumps(dict(sft))}"] if sft is not None else []
    if not run.toml.exists():  # else its rules were written by hand
        own += _defaults(
            sum(one.numel() for one in tensors.values()),
            sum(parameter.numel() for parameter in model.parameters()),
        )
    own += [] if inner_steps is None else [f"rounds.inner_steps={inner_steps}"]
    draft = draft_of(rules_of(run), own, settings)
    named, blobs = pack(
        {name: data for name, data in files.items() if isinstance(data, bytes)}
        | {NAMES: json.dumps(names).encode()}
    )
    named |= {
        name: _keep_weights(run, path) for name, path in files.items() if isinstance(path, Path)
    }
    if others:
        with tempfile.TemporaryDirectory() as scratch:
            kept = {
                name: (one if values is None else values.other(name)).cpu().contiguous().clone()
                for name, one in others.items()
            }
            safetensors.torch.save_file(kept, path := Path(scratch) / FROZEN)
            named[FROZEN] = _keep_weights(run, path)
    vector = partial(gather, tensors) if values is None else values.vector
    return freeze(
        run,
        draft,
        unpack_layout(shapes, draft),
        vector,
        blobs | {digest_of(shapes): shapes},
        files=named,
        hub=hub,
    )


def _settings_of_experts(
    tensors: Mapping[str, Tensor], modules: Mapping[str, ModuleId]
) -> list[str]:
    experts = {expert for module in modules.values() for expert in experts_of(module)}
    experts |= {
        expert
        for name, module in modules.items()
        if module == EXPERTS
        for expert in range(len(tensors[name]))
    }
    num_experts = max(experts, default=0) + 1
    if experts and len(experts) < num_experts:
        raise ConfigError(
            f"the model has {len(experts)} experts with numbers up to {num_experts - 1}: some are missing, or not trained"
        )
    return [
        f"model.num_experts={num_experts}",
        f"placement.experts_per_peer={-(-num_experts // 2)}",
    ]


def _defaults(num_shared: int, num_parameters: int) -> list[str]:
    if 2 * num_shared >= num_parameters:
        return [*SUM_OF_TWO, "codec.name=int4", f"rounds.inner_steps={INNER_STEPS}"]
    kept = 256 if num_shared < SMALL else 128
    return [
        *SUM_OF_TWO,
        f"codec.name=topk{kept}",
        f"codec.merged=topk{2 * kept}",
        f"rounds.inner_steps={ADAPTER_INNER_STEPS}",
    ]


def _keep_weights(run: RunDir, path: Path) -> tuple[Digest, ...]:
    """Put a file where the host serves it from, a part at a time: it may be larger than memory."""
    blobs, digests = Blobs(run.genesis), list[Digest]()
    with path.open("rb") as file:
        while part := file.read(PART_BYTES):
            digests.append(digest_of(part))
            blobs.put(digests[-1], part)
    blobs.sync(*digests)
    return tuple(digests)
