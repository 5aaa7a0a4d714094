"""Draws the initial weights of a model from a seed, without holding the model in memory.

Shapes: O outputs, I inputs.
"""

from functools import cached_property
from math import sqrt

import torch
from torch import Tensor, nn
lazy from transformers import PreTrainedConfig, PreTrainedModel

from decentra.deltas.fragments.layout import MAX_ELEMENTS
from decentra.deltas.fragments.tensor_kinds import is_hidden_matrix, is_router
from decentra.models.building import CPU, allocate_dense_tensors
from decentra.models.checkpoints import Shapes, tensor_shapes
from decentra.models.hf import transformers_internals
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.moe.experts import fused_tensors
from decentra.models.seeding import make_generator

# Standard deviation of hidden weight matrices, in units of 1 / sqrt(fan_in). These scales are tuned
# on small byte-level models, which learn more slowly with the usual 0.02 for all weights.
HIDDEN_SCALE = 0.5
EMBEDDING_STD_DIVISOR = 128  # untied embeddings use std = sqrt(D) / EMBEDDING_STD_DIVISOR


class RandomWeights:
    """The initial tensors of a model, which are computed when they are read.

    Embeddings, routers and hidden matrices are drawn in blocks of rows, each with its own
    generator. transformers initialises the remaining tensors, such as norms and biases.

    Args:
        config: The configuration returned by `scratch.make_config`.
        seed: The run's random seed.

    Attributes:
        shapes: The shape of each tensor, as in `checkpoints.tensor_shapes`.
    """

    def __init__(self, config: PreTrainedConfig, seed: int) -> None:
        self._config = config
        self._seed = seed
        meta_model = build_meta_model(config)
        self.shapes = tensor_shapes(meta_model)
        self._fused = {fused.name: fused for fused in fused_tensors(meta_model)}
        self._tied: dict[str, str] = meta_model.all_tied_weights_keys
        self._stds = _init_stds(meta_model, self.shapes)
        self._expert_names = {name for fused in self._fused.values() for name in fused.expert_names}

    def read(self, name: str, rows: slice | None = None) -> Tensor:
        """Returns the tensor with the given name, or a range of its rows."""
        name = self._tied.get(name, name)
        shape = self.shapes[name]
        if name in self._stds:
            return self._draw(name, *(rows or slice(None)).indices(shape[0])[:2])
        is_expert_bias = name in self._expert_names
        values = torch.zeros(shape) if is_expert_bias else self._stand_in_state[name]
        return values if rows is None else values[rows]

    def _draw(self, name: str, start: int, stop: int) -> Tensor:
        num_rows, num_columns = self.shapes[name]
        block_rows = max(1, MAX_ELEMENTS // num_columns)
        blocks = []
        for first in range(start - start % block_rows, stop, block_rows):
            generator = make_generator(self._seed, f"{name}[{first}:]" if first else name)
            block = torch.empty(min(block_rows, num_rows - first), num_columns)
            block.normal_(0.0, self._stds[name], generator=generator)
            blocks.append(block[max(0, start - first) : stop - first])
        return torch.cat(blocks)

    @cached_property
    def stand_in(self) -> PreTrainedModel:
        """A working model of the same architecture that takes almost no memory.

        Its routers and small tensors have their initial values. Each other matrix [O, I] is a
        Hankel matrix with the initial standard deviation, which is a view of O + I - 1 values.
        """
        model = build_meta_model(self._config, experts_implementation="eager")
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(self._seed)
            drawn = self._add_drawn_matrices(model)
            allocate_dense_tensors(model, CPU)
            others = [values for values in model.parameters() if values not in drawn]
            transformers_internals.mark_initialised(
                [*model.modules(), *others], is_initialised=False
            )
            model.initialize_weights()
        return model

    def _add_drawn_matrices(self, model: PreTrainedModel) -> set[Tensor]:
        """Replaces the stand-in's parameters that this class draws, and returns the new ones."""
        drawn: set[Tensor] = set()
        for name, placeholder in list(model.named_parameters(remove_duplicate=False)):
            fused = self._fused.get(name)
            source = self._tied.get(name, name) if fused is None else fused.expert_names[0]
            if source not in self._stds:
                continue
            *leading, num_rows, num_columns = placeholder.shape
            diagonals = self._stds[source] * torch.randn(*leading, num_rows + num_columns - 1)
            values = self.read(name) if is_router(name) else diagonals.unfold(-1, num_columns, 1)
            parameter = nn.Parameter(values, requires_grad=is_router(name))
            path, _, key = name.rpartition(".")
            setattr(model.get_submodule(path), key, parameter)
            drawn.add(parameter)
        return drawn

    @cached_property
    def _stand_in_state(self) -> dict[str, Tensor]:
        return self.stand_in.state_dict()


def _init_stds(meta_model: PreTrainedModel, shapes: Shapes) -> dict[str, float]:
    """Returns the standard deviations of the weights that do not use the transformers default."""
    parameters = dict(meta_model.named_parameters(remove_duplicate=False))
    embeddings = meta_model.get_input_embeddings().weight
    head = meta_model.get_output_embeddings().weight
    num_layers = meta_model.config.get_text_config().num_hidden_layers
    stds = {}
    for name, shape in shapes.items():
        if len(shape) != 2 or not name.endswith(".weight"):
            continue
        num_inputs = shape[1]
        if parameters.get(name) is head or is_router(name):
            stds[name] = 1.0 / sqrt(num_inputs)
        elif parameters.get(name) is embeddings:
            stds[name] = sqrt(num_inputs) / EMBEDDING_STD_DIVISOR
        elif is_hidden_matrix(name, shape):
            writes_residual_stream = name.endswith(("o_proj.weight", "down_proj.weight"))
            depth = 2 * num_layers if writes_residual_stream else 1
            stds[name] = HIDDEN_SCALE / sqrt(num_inputs * depth)
    return stds
