"""Benchmarks a training step of an MoE model, for `decentra doctor --train`.

The benchmark compares decentra's MoE layers with the transformers implementation and with a plain
matrix multiplication. It also times each way of grouping the expert matmuls that the device has.

Shape suffixes: B is the batch size and T is the sequence length.
"""

import time
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial

import torch
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

from decentra.devices.forecast import DEFAULT_NUM_PEERS
from decentra.doctor.finding import Finding, Level
from decentra.models.adapters import add_adapters, make_lora_config
from decentra.models.building import replace_experts
from decentra.models.hf.architecture import get_embedding
from decentra.models.moe.experts import expert_layers, named_projections
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.moe.grouped import Grouping, Loop
from decentra.runs.creating.defaults import LORA_RANK

NUM_EXPERTS = 128
NUM_STEPS = 3  # The fastest step is reported.
GPU_TYPES = ("cuda", "xpu", "mps")
GPU_WIDTH = 768  # At this width, the two models use about 1 GB.
CPU_WIDTH = 64
# On a GPU, the fastest grouping can differ between these two batch sizes.
BATCH_ROWS = (2, 8)
PRODUCT_WIDTHS = 5  # Side length of the reference matmul, as a multiple of the hidden size.


def time_mixture(device: torch.device, dtype: torch.dtype) -> list[Finding]:
    """Times a training step of a two-layer MoE model with random weights and returns findings.

    The decentra model trains adapters on a subset of the experts, while the transformers baseline
    keeps all experts frozen.
    """
    width = GPU_WIDTH if device.type in GPU_TYPES else CPU_WIDTH
    config = AutoConfig.for_model(
        "qwen3_moe",
        vocab_size=256,
        num_hidden_layers=2,
        hidden_size=width,
        moe_intermediate_size=width // 2,
        num_attention_heads=4,
        head_dim=width // 4,
        num_experts=NUM_EXPERTS,
        num_experts_per_tok=8,
    )
    reference = AutoModelForCausalLM.from_config(config, dtype=dtype)
    reference.requires_grad_(False)
    model = deepcopy(reference).to(device)
    reference.to(device)
    replace_experts(model, FrozenStorage(bits=8 * dtype.itemsize))
    add_adapters(model, make_lora_config(reference, LORA_RANK))
    for projection in named_projections(model).values():
        projection.lora.B.requires_grad_(projection.copy.number < NUM_EXPERTS // DEFAULT_NUM_PEERS)

    batches = [torch.randint(config.vocab_size, (rows, width)).to(device) for rows in BATCH_ROWS]
    model_ms, reference_ms = (
        1000 * _min_duration_s(partial(_step, candidate, batches[0]))
        for candidate in (model, reference)
    )
    comparison = (
        f"a step of {batches[0].numel()} tokens through 2 layers of {NUM_EXPERTS} experts takes "
        f"{model_ms:.0f} ms with adapters, and {reference_ms:.0f} ms in transformers without "
        "adapters"
    )
    groupings = next(iter(expert_layers(model).values())).usable_groupings(device, dtype)
    timings = "; ".join(_time_groupings(model, tokens_BT, groupings) for tokens_BT in batches)
    matrix = torch.ones((PRODUCT_WIDTHS * width,) * 2, device=device, dtype=dtype)
    return [
        Finding("experts", Level.OK, comparison),
        Finding("ways", Level.OK, timings),
        Finding("speed", Level.OK, _compare_with_product(model, batches[-1], matrix)),
    ]


def _time_groupings(
    model: PreTrainedModel, tokens_BT: Tensor, groupings: Sequence[type[Grouping]]
) -> str:
    times = []
    for grouping in groupings:
        _set_grouping(model, grouping)
        duration_s = _min_duration_s(partial(_step, model, tokens_BT))
        times.append(f"{1000 * duration_s:.0f} ms with {grouping.__name__}")
    return f"{tokens_BT.numel()} tokens take {', '.join(times)}"


def _compare_with_product(model: PreTrainedModel, tokens_BT: Tensor, matrix: Tensor) -> str:
    """Returns a sentence comparing the step's TFLOP/s with a plain matrix multiplication.

    FLOPs are counted with the `Loop` strategy, which performs only the required operations.
    """
    _set_grouping(model, Loop)
    with FlopCounterMode(display=False) as counter:
        _step(model, tokens_BT)
    _set_grouping(model, None)
    step_tflops = (
        1e-12 * counter.get_total_flops() / _min_duration_s(partial(_step, model, tokens_BT))
    )
    product_tflops = (
        1e-12 * 2 * len(matrix) ** 3 / _min_duration_s(lambda: (matrix @ matrix)[0, 0].item())
    )
    return (
        f"a step of {tokens_BT.numel()} tokens reaches {step_tflops:.3g} TFLOP/s, "
        f"and a plain matrix multiplication reaches {product_tflops:.3g}"
    )


def _set_grouping(model: PreTrainedModel, grouping: type[Grouping] | None) -> None:
    for layer in expert_layers(model).values():
        layer.grouping_type = grouping


def _step(model: PreTrainedModel, tokens_BT: Tensor) -> None:
    embeddings = get_embedding(model).requires_grad_()
    model(tokens_BT, labels=tokens_BT, use_cache=False).loss.backward()
    assert embeddings.grad is not None
    embeddings.grad[0, 0].item()  # Synchronise with the device.


def _min_duration_s(job: Callable[[], object]) -> float:
    durations_s = []
    for _ in range(NUM_STEPS):
        start_s = time.perf_counter()
        job()
        durations_s.append(time.perf_counter() - start_s)
    return min(durations_s)
