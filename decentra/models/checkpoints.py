"""Reads and writes Hugging Face checkpoints using decentra's per-expert tensor names.

transformers stacks all experts of an MoE layer in fused tensors, whereas decentra stores each
expert separately. An expert tensor can therefore have three names:

- The name in the checkpoint file, such as `block_sparse_moe.experts.3.w2.weight`.
- The fused transformers tensor that contains it, such as `mlp.experts.down_proj`.
- The per-expert name that peers use, such as `mlp.experts.3.down_proj.weight`.

This module converts between checkpoint names and per-expert names with the transformers conversion
mapping. It holds at most one layer in memory.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, Self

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
lazy from transformers import PreTrainedConfig, PreTrainedModel

from decentra.errors import IntegrityError
from decentra.hub.files import TensorFiles, write_weights
from decentra.models.hf import transformers_internals
from decentra.models.hf.dequantized import DequantizedFiles
from decentra.models.hf.meta_model import build_meta_model, load_model_config
from decentra.models.hf.pretrained import check_fits_weights
from decentra.models.hf.quantization import is_dequantized, saved_quantization
from decentra.models.hf.weight_samples import find_saved_name
from decentra.models.moe.experts import FusedTensor, fused_tensors

ReadTensor = Callable[[str], Tensor]
ChangeTensor = Callable[[Tensor], Tensor]
ExtraTensors = Mapping[str, Callable[[], Tensor]]  # Keyed by the names to save them under.
StateDict = dict[str, Tensor]
Shapes = dict[str, tuple[int, ...]]

_LAYER = re.compile(r".*?\.\d+\.")


def tensor_shapes(meta_model: PreTrainedModel) -> Shapes:
    """Returns the name and shape of each tensor that a checkpoint must contain.

    Args:
        meta_model: A transformers model with fused experts, usually on the meta device.

    Returns:
        The shapes of all parameters and persistent buffers, keyed by name. Each expert is listed
        separately, and tied weights are listed once.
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
    """Reads tensors from a checkpoint folder on demand.

    Call the reader with a tensor name to load that tensor in its stored dtype. FP8 and MXFP4
    tensors are dequantized to bf16.

    Args:
        folder: A Hugging Face folder with safetensors files.

    Attributes:
        config: The model's configuration.
        shapes: The model's tensor shapes, keyed by name. See `tensor_shapes`.
        weights: The underlying file reader, which uses the tensor names stored in the files.
        extra_names: The names of the stored tensors that transformers does not load.

    Raises:
        ConfigError: If the folder has no weights or transformers does not support the model.
        IntegrityError: If a tensor is missing or corrupt.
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
        loaded = {name for source in self._sources.values() for name in source.saved_names}
        self.extra_names = frozenset(self.weights) - loaded
        self._converted: dict[str, Tensor] = {}  # caches the most recent conversion
        self._slices: dict[str, tuple[FusedTensor, int]] = {}  # keyed by per-expert tensor name
        for fused in fused_tensors(self._meta_model):
            for number, name in enumerate(fused.expert_names):
                self._slices[name] = (fused, number)
        self._resolve_tied_weights()
        self.shapes = tensor_shapes(self._meta_model)

        required_state = _untied_state(self._meta_model)
        missing = sorted(required_state.keys() - self._sources.keys())
        if missing:
            raise IntegrityError(
                f"{folder} is missing {len(missing)} tensors, such as {missing[0]}: "
                "the download is incomplete, or config.json belongs to another model"
            )
        check_fits_weights(self._meta_model, self.weights)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.weights.close()

    def __call__(self, name: str) -> Tensor:
        """Returns the tensor called `name`, a key of `shapes`. Treat the result as read-only.

        Raises:
            IntegrityError: If the tensor's shape does not match config.json.
        """
        try:
            tensor = self._read_expert(name) if name in self._slices else self._read(name)
        except (IndexError, RuntimeError) as error:
            raise IntegrityError(
                f"{self.folder}: the tensors for {name} do not match its config.json: {error}"
            ) from None
        if tuple(tensor.shape) != self.shapes[name]:
            raise IntegrityError(
                f"{self.folder}: {name} has shape {tuple(tensor.shape)}, "
                f"but its config.json implies {self.shapes[name]}"
            )
        return tensor

    def state(self) -> StateDict:
        """Returns all tensors in fp32, keyed by the names in `shapes`."""
        return {name: self(name).float() for name in self.shapes}

    def untie(self) -> None:
        """Unties shared tensors, such as the embedding and output head, into separate copies."""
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
        """Reads one expert's tensor, loading the whole fused tensor only if necessary."""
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
        """Resolves tied weights as transformers does.

        The checkpoint may contain either of two tied tensors. If it contains both and their values
        differ, the weights are untied.
        """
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
    reference_names: Iterable[str] | None = None,
    extras: ExtraTensors = frozendict(),
) -> None:
    """Writes model weights as transformers-compatible safetensors files, without config.json.

    Args:
        folder: The output folder, which must exist.
        config: The model's configuration.
        read: A function that returns each tensor in `tensor_shapes`, in the dtype to save.
        reference_names: The tensor names of a reference checkpoint. The output follows the same
            naming convention. Defaults to the names that `save_pretrained` uses for a new model.
        extras: Further tensors, which transformers does not load.
    """
    fused = {tensor.name: tensor for tensor in fused_tensors(build_meta_model(config))}

    def read_fused(name: str) -> Tensor:
        return _stack(fused[name], read) if name in fused else read(name)

    tensors = _to_saved_names(config, read_fused, set(reference_names or ()))
    write_weights(folder, chain(tensors, ((name, extras[name]()) for name in extras)))


def _to_saved_names(
    config: PreTrainedConfig, read: ReadTensor, saved_names: Collection[str]
) -> Iterator[tuple[str, Tensor]]:
    """Yields a model's tensors, converted to the names and shapes of a reference checkpoint.

    The conversion runs one layer at a time, because a saved tensor may combine several tensors
    from the same layer.

    Args:
        config: The model's configuration.
        read: A function that returns each tensor in the transformers `state_dict`, excluding tied
            copies.
        saved_names: The tensor names in the reference checkpoint. A tied copy is yielded only if it
            is listed here. If empty, the default `save_pretrained` names are used.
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
    """Yields all checkpoint tensors under their saved names, with `changes` applied.

    Only one tensor is held in memory at a time, except when transformers concatenates several
    saved tensors into one matrix.

    Args:
        config: The model's configuration.
        weights: The checkpoint files.
        changes: Maps names in `tensor_shapes` to functions that return the modified tensor in fp32.

    Raises:
        IntegrityError: If a tensor to modify is missing or does not match the configuration.
    """
    meta_model = build_meta_model(config)
    sources = _find_sources(meta_model, weights)
    fused = {tensor.name: tensor for tensor in fused_tensors(meta_model)}
    stack_by_name = {name: tensor.name for tensor in fused.values() for name in tensor.expert_names}

    def change(name: str, tensor: Tensor, first_expert: int) -> Tensor:
        if name not in fused:
            return changes[name](tensor) if name in changes else tensor
        stack = tensor.to(torch.float32, copy=True)
        for number, values in enumerate(stack, start=first_expert):
            matrix = fused[name].orient(values)
            matrix.copy_(change(fused[name].expert_names[number], matrix, 0))
        return stack

    remaining = dict.fromkeys(weights)
    for name in dict.fromkeys(stack_by_name.get(name, name) for name in changes):
        source = sources.get(name)
        if source is None:
            raise IntegrityError(f"{weights.folder} is missing {name}; download the model again")
        if source.saved_names[0] not in remaining:  # several model tensors can share one source
            continue
        num_experts = len(fused[name].expert_names) if name in fused else 0
        try:
            yield from source.rewrite(meta_model, weights, change, num_experts)
        except (IndexError, RuntimeError) as error:
            raise IntegrityError(
                f"{weights.folder}: the tensors for {name} do not match its config.json: {error}"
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
    """A group of checkpoint tensors that transformers converts into one or more model tensors.

    Attributes:
        target: The name of the first resulting model tensor.
        converter: The transformers weight converter, or None if the tensor is only renamed.
        names_by_pattern: The checkpoint tensor names, grouped by the converter pattern they match.
    """

    target: str
    converter: Any
    names_by_pattern: dict[str | None, list[str]] = field(default_factory=dict)

    @property
    def saved_names(self) -> list[str]:
        return list(chain.from_iterable(self.names_by_pattern.values()))

    def stacks_experts(self, num_experts: int) -> bool:
        """Returns whether the checkpoint stores separate tensors per expert."""
        counts = {len(names) for names in self.names_by_pattern.values()}
        return isinstance(self.converter.operations[0], MergeModulelist) and counts == {num_experts}

    def convert(
        self,
        meta_model: PreTrainedModel,
        weights: TensorFiles,
        experts: slice = slice(None),
    ) -> dict[str, Tensor]:
        """Reads the checkpoint tensors of the selected experts and returns the model tensors."""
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
        """Applies `change` to the model tensors and yields the results in checkpoint format.

        `change` is called with the tensor name, the tensor, and the index of its first expert.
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
            # transformers names a single converted expert as expert 0, so restore its real index.
            renamed = {names[0]: names[part.start] for names in self.names_by_pattern.values()}
            for name, tensor in revert_weight_conversion(meta_model, changed).items():
                saved_name = find_saved_name(name, self.saved_names) or name
                yield renamed.get(saved_name, saved_name), tensor


def _find_sources(
    meta_model: PreTrainedModel, saved_names: Iterable[str]
) -> dict[str, _TensorSource]:
    """Maps each model tensor name to its checkpoint tensors, as `from_pretrained` would.

    Like `from_pretrained`, this function records the applied conversions on the model so that
    `revert_weight_conversion` can undo them.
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
