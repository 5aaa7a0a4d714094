"""Carries the tensors that transformers does not load over to a merged or sliced model.

Servers use some of them, such as a head for multi-token prediction or a vision encoder. They have
their saved names here, and each is read only when it is written.
"""

import re
from collections.abc import Sequence
from functools import partial

from torch import Tensor

from decentra.models.checkpoints import CheckpointReader, ExtraTensors
from decentra.modular.derived import Derivation
from decentra.modular.merge_methods import MergeConfig, make_merged_reader

_IN_LAYER = re.compile(r"(.*?\.)(\d+)(\..*)")


def merge_extra_tensors(
    origin: Derivation,
    checkpoints: Sequence[CheckpointReader],
    reference: CheckpointReader,
    config: MergeConfig | None,
) -> ExtraTensors:
    """Returns the extra tensors of all parents, merged if each has them and copied otherwise.

    Args:
        origin: The merge.
        checkpoints: The checkpoint of each of its `parents`.
        reference: The one to copy from, if it has the tensor.
        config: The merge method, or None if the weights are those of `reference` plus an adapter.
    """

    def read(name: str) -> Tensor:
        holders = [each for each in (reference, *checkpoints) if name in each.extra_names]
        first = holders[0].weights(name)
        is_in_all = len(holders) > len(checkpoints)
        if config is None or not is_in_all or not first.is_floating_point():
            return first
        tensors = [{name: checkpoint.weights(name)} for checkpoint in checkpoints]
        if any(each[name].shape != first.shape or each[name].isinf().any() for each in tensors):
            return first
        readers = [each.__getitem__ for each in tensors]
        base = None if origin.base is None else readers.pop()
        return make_merged_reader(readers, base, config)(name).to(first.dtype)

    names = sorted({name for checkpoint in checkpoints for name in checkpoint.extra_names})
    return {name: partial(read, name) for name in names}


def slice_extra_tensors(checkpoint: CheckpointReader, num_layers: int) -> ExtraTensors:
    """Returns the extra tensors for the first `num_layers` layers of a model.

    DeepSeek and GLM store their head for multi-token prediction as a layer after the last one, so
    it moves up.
    """
    num_source_layers = checkpoint.config.get_text_config().num_hidden_layers
    loaded = map(_IN_LAYER.fullmatch, set(checkpoint.weights) - checkpoint.extra_names)
    stacks = {match[1] for match in loaded if match and int(match[2]) == num_source_layers - 1}
    extras = {}
    for name in sorted(checkpoint.extra_names):
        new_name = name
        match = _IN_LAYER.fullmatch(name)
        if match and match[1] in stacks and (layer := int(match[2])) >= num_layers:
            if layer < num_source_layers:
                continue
            new_name = f"{match[1]}{layer - num_source_layers + num_layers}{match[3]}"
        extras[new_name] = partial(checkpoint.weights, name)
    return extras
