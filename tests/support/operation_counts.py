"""Counts what one layer of a mixture asks of a GPU in a training step. No GPU is needed.

The model has the 128 experts of Qwen3-30B-A3B, in 4 bits, with adapters on a quarter of them and
activation checkpointing. It is narrow, and uses `Tiles`, with
which no count depends on the width. Each tensor operation that is no view is about one launch.

`arithmetic` is that of the experts of `peers/fineweb-edu.toml` over the needed, with `Tiles`.
"""

import tomllib
from collections import Counter
from typing import Any

import torch
import transformers
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

from decentra.devices.forecast import DEFAULT_NUM_PEERS
from decentra.devices.plan import Machine
from decentra.models.adapters import add_adapters, make_lora_config
from decentra.models.building import META, build_empty
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.moe.experts import expert_layers, named_projections
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.moe.grouped import Stack, Tiles
from decentra.runs.creating.defaults import LORA_RANK
from decentra.runtime.devices import Accelerator
from tests.support.command_line import REPOSITORY
from tests.support.mixtures import grouped_linear

# That recipe's batch has 64 rows. A small GPU takes it in parts; larger parts go the same way.
RECIPE_BATCH_TOKENS = 4 * 1024
WITHOUT_KERNEL = ("empty", "_unsafe_view", "detach", "split", "lift_fresh")
GAMING_PC = Machine(30 << 30, (Accelerator("cuda:0", "12 GB", 11 << 30),))  # what is free of both


class Counting(TorchDispatchMode):
    """Counts operations. On the meta device it also counts what would cross to or from a GPU.

    Attributes:
        counts: "ops", "waits" for the device, and "uploaded_bytes".
    """

    def __init__(self) -> None:
        super().__init__()
        self.counts = Counter[str]()

    def __torch_dispatch__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if not function.is_view and not any(word in str(function) for word in WITHOUT_KERNEL):
            self.counts["ops"] += 1
        # Any other way to wait, such as `nonzero`, raises on the meta device.
        if function is torch.ops.aten._local_scalar_dense.default and args[0].is_meta:
            self.counts["waits"] += 1
            return 0
        if function is torch.ops.aten._to_copy.default and args[0].is_cpu:
            self.counts["uploaded_bytes"] += args[0].nbytes * (kwargs.get("device") == META)
        return function(*args, **kwargs)


def narrow_mixture(
    num_layers: int, num_experts: int, device: torch.device, *, is_offloaded: bool = False
) -> Any:
    config = transformers.Qwen3MoeConfig(
        vocab_size=256,
        hidden_size=64,
        moe_intermediate_size=64,
        num_hidden_layers=num_layers,
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=32,
        num_experts=num_experts,
        num_experts_per_tok=8,
    )
    model = build_empty(config, FrozenStorage(4, is_offloaded), device=device, dtype=torch.bfloat16)
    add_adapters(model, make_lora_config(build_meta_model(config), LORA_RANK))
    for name, projection in named_projections(model).items():
        projection.lora.B.requires_grad_(
            int(name.split(".")[-2]) < num_experts // DEFAULT_NUM_PEERS
        )
    for layer in expert_layers(model).values():
        layer.grouping_type = Tiles
    model.train().activation_checkpointing_enable()
    return model


def count_step(model: Any) -> Counter[str]:
    """Returns the counts of the second micro-batch, which adds its gradients to the first's."""
    for _ in range(2):
        tokens_BT = torch.zeros((2, 256), dtype=torch.int64, device=model.device)
        with Counting() as counting:
            with torch.autocast("cpu", torch.bfloat16):
                loss = model(tokens_BT, labels=tokens_BT, use_cache=False).loss
            loss.backward()
    return counting.counts


def count_layer(num_experts: int, device: torch.device) -> Counter[str]:
    one_layer, two_layers = (narrow_mixture(depth, num_experts, device) for depth in (1, 2))
    return count_step(two_layers) - count_step(one_layer)


def count_arithmetic(*, num_own: int, is_skewed: bool) -> float:
    """Returns the operations of both projections, forward and backward, over the needed."""
    recipe = tomllib.loads((REPOSITORY / "peers/fineweb-edu.toml").read_text())["model"]["config"]
    num_experts, width = recipe["num_experts"], recipe["hidden_size"]
    inner_width = recipe["moe_intermediate_size"]
    shapes = [(2 * inner_width, width), (width, inner_width)]
    num_rows = RECIPE_BATCH_TOKENS * recipe["num_experts_per_tok"]
    weights_E = 1 / torch.arange(1, num_experts + 1) if is_skewed else torch.ones(num_experts)
    generator = torch.Generator().manual_seed(0)
    expert_S = torch.multinomial(weights_E, num_rows, True, generator=generator).sort().values

    with FlopCounterMode(display=False) as counter:
        for shape in shapes:
            exact = {
                each: torch.zeros(shape, requires_grad=each < num_own)
                for each in range(num_experts)
            }
            x_SI = torch.zeros(num_rows, shape[1], requires_grad=True)
            grouped_linear(Tiles, x_SI, expert_S, Stack(num_experts, shape, exact)).sum().backward()
    num_products = 2 * num_rows + int((expert_S < num_own).sum())
    return counter.get_total_flops() / (
        2 * num_products * sum(rows * columns for rows, columns in shapes)
    )
