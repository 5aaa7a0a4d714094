"""Reads and writes the weights of a Hugging Face folder under the names that peers use.

A tensor can have three names. A file may call it `block_sparse_moe.experts.3.w2.weight`.
transformers loads that into a slice of `mlp.experts.down_proj`. Peers call the slice
`mlp.experts.3.down_proj.weight`. This module goes between the first and the last, through the
conversion mapping of transformers, and never holds more than one layer.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import torch
from torch import Tensor
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import (
    MergeModulelist,
    WeightConverter,
    WeightRenaming,
    dot_natural_key,
    rename_source_key,
    revert_weight_conversion,
)

from decentra.errors import IntegrityError
from decentra.hub.files import TensorFiles, write_weights
from decentra.models.hf import transformers_internals
from decentra.models.hf.dequantized import DequantizedFiles
from decentra.models.hf.pretrained import (
    build_meta_model,
    check_fits_weights,
    find_saved_name,
    load_model_config,
)
from decentra.models.hf.quantization import is_dequantized, saved_quantization
from decentra.models.moe.experts import FusedTensor, fused_tensors

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

ReadTensor = Callable[[str], Tensor]
ChangeTensor = Callable[[Tensor], Tensor]
StateDict = dict[str, Tensor]
Shapes = dict[str, tuple[int, ...]]

_LAYER = re.compile(r".*?\.\d+\.")


def tensor_shapes(meta_model: PreTrainedModel) -> Shapes:
    """Returns the name and shape of each tensor that a checkpoint must have.

    Args:
        meta_model: A model of transformers with its fused experts, usually on the meta device.

    Returns:
        Parameters and persistent buffers, with each expert by itself, and tied weights once.
    """
    fused = {tensor.name: tensor for tensor in fused_tensors(meta_model)}
    shapes: Shapes = {}
    for name, tensor in _untied_state(meta_model).items():
        if name in fused:
            shapes |= dict.fromkeys(fused[name].expert_names, fused[name].shape)
        else:
            shapes[name] = tuple(tensor.shape)
    return shapes


class CheckpointReader:
    """The weights in a folder. Calling it with a name reads that tensor in the file's dtype.

    A tensor in FP8 or MXFP4 is read in bf16.

    Args:
        folder: A Hugging Face folder with safetensors files.

    Attributes:
        config: The model's configuration.
        shapes: The tensors of the model, see `tensor_shapes`.
        weights: The files, for tensors under the names that they have there.

    Raises:
        ConfigError: The folder has no weights, or transformers does not know the model.
        IntegrityError: A tensor is missing or damaged.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.weights = TensorFiles(folder)
        self.config = load_model_config(folder)
        if is_dequantized(self.config):
            self.weights.close()
            self.weights = DequantizedFiles(folder, saved_quantization(self.config) or {})
        self._meta_model = build_meta_model(self.config)
        self._sources = _find_sources(self._meta_model, self.weights)
        self._converted: dict[str, Tensor] = {}  # the result of the newest conversion
        self._slices: dict[str, tuple[FusedTensor, int]] = {}  # by the name of an expert's tensor
        for fused in fused_tensors(self._meta_model):
            for number, name in enumerate(fused.expert_names):
                self._slices[name] = (fused, number)
        self._resolve_tied_weights()
        self.shapes = tensor_shapes(self._meta_model)

        needed = _untied_state(self._meta_model)
        missing = sorted(needed.keys() - self._sources.keys())
        if missing:
            raise IntegrityError(
                f"{folder} lacks {len(missing)} tensors of its model, such as {missing[0]}: "
                "the download is incomplete, or config.json is that of another model"
            )
        check_fits_weights(self._meta_model, self.weights)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.weights.close()

    def __call__(self, name: str) -> Tensor:
        """Returns the tensor of this name in `shapes`. Do not write to it.

        Raises:
            IntegrityError: Its shape is not the one that config.json implies.
        """
        try:
            tensor = self._read_expert(name) if name in self._slices else self._read(name)
        except (IndexError, RuntimeError) as error:
            raise IntegrityError(
                f"{self.folder}: the tensors for {name} do not fit its config.json: {error}"
            ) from None
        if tuple(tensor.shape) != self.shapes[name]:
            raise IntegrityError(
                f"{self.folder}: {name} has shape {tuple(tensor.shape)}, "
                f"but its config.json implies {self.shapes[name]}"
            )
        return tensor

    def state(self) -> StateDict:
        """Returns all tensors in fp32, by the names of `shapes`."""
        return {name: self(name).float() for name in self.shapes}

    def untie(self) -> None:
        """Treats tied tensors, such as embeddings and head, as separate ones of equal values."""
        for copy, original in self._meta_model.all_tied_weights_keys.items():
            self._sources.setdefault(copy, self._sources[original])
        self.config.tie_word_embeddings = False
        self._meta_model = build_meta_model(self.config)
        self.shapes = tensor_shapes(self._meta_model)

    def _read(self, name: str) -> Tensor:
        source = self._sources[name]
        if source.converter is None:
            return self.weights(source.saved_names[0])
        if name not in self._converted:
            self._converted = source.convert(self._meta_model, self.weights)
        return self._converted[name]

    def _read_expert(self, name: str) -> Tensor:
        """Reads only this expert where the files allow it, and else the layer's fused tensor."""
        fused, number = self._slices[name]
        source = self._sources[fused.name]
        if source.converter is None:
            stack = self.weights(source.saved_names[0], slice(number, number + 1))
            return fused.orient(stack[0])
        if source.stacks_experts(len(fused.expert_names)):
            converted = source.convert(self._meta_model, self.weights, slice(number, number + 1))
            return fused.orient(converted[fused.name][0])
        return fused.orient(self._read(fused.name)[number])

    def _resolve_tied_weights(self) -> None:
        """Follows transformers: either of two tied tensors will do, and unequal ones are untied."""
        for copy, original in self._meta_model.all_tied_weights_keys.items():
            if copy not in self._sources:
                continue
            self._sources.setdefault(original, self._sources[copy])
            if not torch.equal(self._read(copy), self._read(original)):
                self.config.tie_word_embeddings = False
                self._meta_model = build_meta_model(self.config)


def write_model(
    folder: Path,
    config: PreTrainedConfig,
    read: ReadTensor,
    *,
    named_like: Iterable[str] | None = None,
) -> None:
    """Writes safetensors files that transformers loads. It does not write config.json.

    Args:
        folder: An existing folder.
        config: The model's configuration.
        read: Returns each tensor of `tensor_shapes`, in the dtype in which it is to be written.
        named_like: The tensor names in another checkpoint of this model, whose convention is kept.
            Default: the names that `save_pretrained` gives to a new model.
    """
    fused = {tensor.name: tensor for tensor in fused_tensors(build_meta_model(config))}

    def read_fused(name: str) -> Tensor:
        return _stack(fused[name], read) if name in fused else read(name)

    tensors = _to_saved_names(config, read_fused, set(named_like or ()))
    write_weights(folder, tensors)


def _to_saved_names(
    config: PreTrainedConfig, read: ReadTensor, saved_names: Collection[str]
) -> Iterator[tuple[str, Tensor]]:
    """Yields a model's tensors with the names and shapes that they have in another checkpoint.

    It converts one layer at a time, since a file may join several of its tensors.

    Args:
        config: The model's configuration.
        read: Returns each tensor of the `state_dict` of transformers, except for tied copies.
        saved_names: The names in the checkpoint. A tied copy is yielded only if it is among them.
            Without any, tensors get the names that `save_pretrained` gives to a new model.
    """
    meta_model = build_meta_model(config)
    sources = _find_sources(meta_model, saved_names) if saved_names else {}
    origins = {name: name for name in _untied_state(meta_model)}
    for copy, original in meta_model.all_tied_weights_keys.items():
        if copy in sources:
            origins[copy] = original

    for names in _group_by_layer(origins):
        layer_state = {name: read(origins[name]) for name in names}
        for name, tensor in revert_weight_conversion(meta_model, layer_state).items():
            yield find_saved_name(name, saved_names) or name, tensor


def rewrite_tensors(
    config: PreTrainedConfig, weights: TensorFiles, changes: Mapping[str, ChangeTensor]
) -> Iterator[tuple[str, Tensor]]:
    """Yields all tensors of a checkpoint under their names there, with some of them changed.

    It holds one at a time, or the few that transformers joins into one matrix.

    Args:
        config: The model's configuration.
        weights: The checkpoint.
        changes: For some names of `tensor_shapes`, a function that returns the new values.

    Raises:
        IntegrityError: A tensor to change is missing, or does not fit the configuration.
    """
    meta_model = build_meta_model(config)
    sources = _find_sources(meta_model, weights)
    fused = {tensor.name: tensor for tensor in fused_tensors(meta_model)}
    stack_of = {name: tensor.name for tensor in fused.values() for name in tensor.expert_names}

    def change(name: str, tensor: Tensor, first_expert: int) -> Tensor:
        if name not in fused:
            return changes[name](tensor) if name in changes else tensor
        stack = tensor.clone()
        for number, values in enumerate(stack, start=first_expert):
            matrix = fused[name].orient(values)
            matrix.copy_(change(fused[name].expert_names[number], matrix, 0))
        return stack

    remaining = dict.fromkeys(weights)
    for name in dict.fromkeys(stack_of.get(name, name) for name in changes):
        source = sources.get(name)
        if source is None:
            raise IntegrityError(f"{weights.folder} lacks {name}; download the model again")
        if source.saved_names[0] not in remaining:  # a saved tensor may hold several of the model
            continue
        num_experts = len(fused[name].expert_names) if name in fused else 0
        try:
            yield from source.rewrite(meta_model, weights, change, num_experts)
        except (IndexError, RuntimeError) as error:
            raise IntegrityError(
                f"{weights.folder}: the tensors for {name} do not fit its config.json: {error}"
            ) from None
        for saved_name in source.saved_names:
            del remaining[saved_name]
    for saved_name in remaining:
        yield saved_name, weights(saved_name)


def _group_by_layer(names: Iterable[str]) -> list[list[str]]:
    layers = defaultdict[str, list[str]](list)
    for name in names:
        layer = _LAYER.match(name)
        layers[layer[0] if layer else name].append(name)
    return list(layers.values())


def _stack(fused: FusedTensor, read: ReadTensor) -> Tensor:
    return torch.stack([fused.orient(read(name)) for name in fused.expert_names])


def _untied_state(meta_model: PreTrainedModel) -> dict[str, Tensor]:
    tied = meta_model.all_tied_weights_keys
    return {name: tensor for name, tensor in meta_model.state_dict().items() if name not in tied}


@dataclass
class _TensorSource:
    """The tensors in files from which transformers makes one or more tensors of the model.

    Attributes:
        target: The name of the first of these in the model.
        converter: None where the tensor is only renamed.
        names_by_pattern: The names in the files, by the converter's pattern that they match.
    """

    target: str
    converter: Any
    names_by_pattern: dict[str | None, list[str]] = field(default_factory=dict)

    @property
    def saved_names(self) -> list[str]:
        return list(chain.from_iterable(self.names_by_pattern.values()))

    def stacks_experts(self, num_experts: int) -> bool:
        """Returns whether the files have separate tensors for each expert."""
        counts = {len(names) for names in self.names_by_pattern.values()}
        return isinstance(self.converter.operations[0], MergeModulelist) and counts == {num_experts}

    def convert(
        self,
        meta_model: PreTrainedModel,
        weights: TensorFiles,
        experts: slice = slice(None),
    ) -> dict[str, Tensor]:
        """Reads the source and returns the model's tensors, or only some experts of them."""
        converter = deepcopy(self.converter)
        for pattern, names in self.names_by_pattern.items():
            for name in names[experts]:
                converter.add_tensor(self.target, name, pattern, weights(name))
        converted = converter.convert(self.target, model=meta_model, config=meta_model.config)
        tensors = {}
        for name, value in converted.items():
            tensors[name] = value[0] if isinstance(value, list) else value
        return tensors

    def rewrite(
        self,
        meta_model: PreTrainedModel,
        weights: TensorFiles,
        change: Callable[[str, Tensor, int], Tensor],
        num_experts: int,
    ) -> Iterator[tuple[str, Tensor]]:
        """Yields the saved tensors after a change to those of the model.

        `change` gets a tensor's name, its values, and the number of the first expert in them.
        """
        if self.converter is None:
            for saved_name in self.saved_names:
                yield saved_name, change(self.target, weights(saved_name), 0)
            return
        parts = [slice(0, None)]
        if self.stacks_experts(num_experts):
            parts = [slice(number, number + 1) for number in range(num_experts)]
        for part in parts:
            tensors = self.convert(meta_model, weights, part)
            changed = {name: change(name, tensor, part.start) for name, tensor in tensors.items()}
            # transformers numbers the experts of each part from 0.
            renamed = {names[0]: names[part.start] for names in self.names_by_pattern.values()}
            for name, tensor in revert_weight_conversion(meta_model, changed).items():
                saved_name = find_saved_name(name, self.saved_names) or name
                yield renamed.get(saved_name, saved_name), tensor


def _find_sources(
    meta_model: PreTrainedModel, saved_names: Iterable[str]
) -> dict[str, _TensorSource]:
    """Returns the source of each tensor of the model, as `from_pretrained` would find it.

    Like `from_pretrained`, it notes in the model which conversions applied, so that
    `revert_weight_conversion` undoes exactly those.
    """
    state = meta_model.state_dict()
    transforms = get_model_conversion_mapping(meta_model)
    renamings = [transform for transform in transforms if isinstance(transform, WeightRenaming)]
    converters = [transform for transform in transforms if isinstance(transform, WeightConverter)]
    by_pattern: dict[str | None, WeightConverter] = {}
    for transform in converters:
        by_pattern.update(dict.fromkeys(transform.source_patterns, transform))
    prefix = meta_model.base_model_prefix

    sources: dict[str, _TensorSource] = {}
    for saved_name in sorted(saved_names, key=dot_natural_key):
        target, pattern = rename_source_key(saved_name, renamings, converters, prefix, state)
        if target not in state and saved_name in state:
            target = saved_name
            pattern = None
        if target not in state:
            continue
        converter = by_pattern.get(pattern)
        source = sources.setdefault(target, _TensorSource(target, converter))
        source.names_by_pattern.setdefault(pattern, []).append(saved_name)
        if converter is not None:
            first, *others = converter.target_patterns
            sources |= {target.replace(first, other): source for other in others}
    used = [transform for transform in transforms if transform.was_used()]
    transformers_internals.record_conversions(meta_model, used)
    return sources
