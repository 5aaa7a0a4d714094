"""Lists the trainable tensors of a new run that uses the built-in training script.

The model is built in the same way as on the peers, but on the meta device. To save memory,
checkpoint values are read one fragment at a time. Each tensor is assigned to a "module": the dense
parameters, the routers or the experts.
"""

from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor
lazy from transformers import PreTrainedConfig

from decentra.deltas.fragments.flatten import slot_views
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.fragments.tensor_kinds import is_router
from decentra.ids import DENSE, ROUTER, ModuleId
from decentra.models.building import META, build_empty
from decentra.models.checkpoints import ReadTensor, tensor_shapes
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.hf.model_settings import extract_model_settings
from decentra.models.hf.weight_samples import read_first_rows
from decentra.models.new_adapter import new_adapter_vector
from decentra.models.random_weights import RandomWeights
from decentra.models.sharing.frozen_samples import (
    NUM_SAMPLED_ROWS,
    frozen_matrices,
    sample_lora_scale,
    sample_matrix,
)
from decentra.models.sharing.tensors import shared_tensors
from decentra.models.size import assign_modules
from decentra.runs.creating.initial_checkpoint import InitialWeights, read_fragment
from decentra.runs.creating.router_check import check_routers_learn
lazy from decentra.models.hf.types import Model

NUM_CHECKPOINT_SAMPLES = 16  # Each sampled matrix may require a request to the Hub.


def full_weights(
    config: PreTrainedConfig, read: ReadTensor, *, trains_dense: bool = True
) -> InitialWeights:
    """Returns the initial weights of a run without an adapter.

    Args:
        config: The model's configuration.
        read: A function that returns the tensor for a name listed by `tensor_shapes`.
        trains_dense: Whether peers also train the non-expert parameters.
    """
    meta_model = build_meta_model(config)
    shared = shared_tensors(build_empty(config, device=META), may_be_empty=True)
    modules: dict[str, ModuleId] = {}
    for name, module in assign_modules(meta_model, shared).items():
        if module != DENSE:
            modules[name] = module
        elif trains_dense:
            modules[name] = ROUTER if is_router(name) else shared[name].module
    # The run identifies tied tensors by the first name in the model, which may be the tied alias.
    # Map each name to the source tensor.
    originals = {name: meta_model.all_tied_weights_keys.get(name, name) for name in modules}
    untrained = tensor_shapes(meta_model).keys() - originals.values()
    return InitialWeights(
        shapes={name: shared[name].shape for name in modules},
        modules=modules,
        vector=partial(read_fragment, lambda name: read(originals[name])),
        others={name: read(name) for name in sorted(untrained)},
        model_settings=extract_model_settings(meta_model),
    )


def random_weights(config: PreTrainedConfig, seed: int) -> InitialWeights:
    """Returns the initial weights of a run from scratch. A fragment draws only its own rows.

    The first draw checks the routers, which takes as long as a training step.
    """
    source = RandomWeights(config, seed)
    check_once = cache(lambda: check_routers_learn(source.stand_in))

    def draw(fragment: Fragment) -> Tensor:
        check_once()
        flat_N = torch.empty(fragment.num_elements)
        for slot, values in slot_views(flat_N, fragment):
            rows = slot.rows and slice(slot.first_row, slot.first_row + len(values))
            values.copy_(source.read(slot.name, rows))
        return flat_N

    return replace(full_weights(config, source.read), vector=draw)


def adapter_weights(peft_model: Model) -> InitialWeights:
    """Returns a new adapter's initial weights, with the LoRA B matrices set to zero.

    `peft_model` must be the result of `build_adapted_meta_model`.
    """
    shared = shared_tensors(peft_model, may_be_empty=True)
    return InitialWeights(
        shapes={name: tensor.shape for name, tensor in shared.items()},
        modules=assign_modules(build_meta_model(peft_model.config), shared),
        vector=new_adapter_vector,
        model_settings=extract_model_settings(peft_model),
    )


def sample_base_model(peft_model: Model, folder: Path, hub: str | None) -> dict[str, str]:
    """Returns samples of the base weights, which peers use to verify an adapter's base model.

    Args:
        peft_model: The result of `build_adapted_meta_model`.
        folder: The base model's folder. It does not need to contain the weights if `hub` is set.
        hub: The base model's `name@commit` on the Hub, or None.
    """
    adapted_names = {}  # Maps checkpoint names to names in the adapted model.
    matrices = frozen_matrices(peft_model, shared_tensors(peft_model, may_be_empty=True))
    for name in list(matrices)[:NUM_CHECKPOINT_SAMPLES]:
        plain_name = name.removeprefix("base_model.model.").replace(".base_layer.", ".")
        adapted_names[plain_name] = name
    first_rows = read_first_rows(folder, hub, list(adapted_names), NUM_SAMPLED_ROWS)
    samples = {adapted_names[name]: sample_matrix(rows) for name, rows in first_rows.items()}
    return samples | sample_lora_scale(peft_model)
