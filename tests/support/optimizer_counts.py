"""Counts what Muon adds to a step of `peers/fineweb-edu.toml` on a gaming GPU. No GPU is needed.

The model runs on the meta device. The step's FLOPs are 6 per token and active parameter, plus
attention, as in arXiv 2204.02311, appendix B. `added_flops_causal` omits the masked half of
attention. Each tensor operation that is no view counts as a kernel launch; see `LaunchCounting`.
"""

import math
import tomllib
import warnings
from collections import Counter
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch.utils.flop_counter import FlopCounterMode

from decentra.config import Manifest
from decentra.devices.forecast import FLOPS_PER_TOKEN_AND_PARAMETER
from decentra.devices.plan import PlanRequest, plan_device
from decentra.models.building import META, build_empty
from decentra.models.moe.experts import expert_layers, unfreeze_experts
from decentra.models.moe.frozen import FrozenStorage
from decentra.models.moe.grouped import Tiles
from decentra.models.optimizer import make_optimizer
from decentra.models.scratch import make_config, training_loss
from decentra.runs.creating.recipe import create_run
from tests.support.command_line import REPOSITORY
from tests.support.operation_counts import GAMING_PC, Counting
from tests.support.tokenizer import train_tokenizer
from tests.support.training import ARGUMENTS, as_batch

RECIPE = tomllib.loads((REPOSITORY / "peers/fineweb-edu.toml").read_text())
CONFIG = RECIPE["model"]["config"] | {"vocab_size": 49_152}
# One launch of a foreach kernel takes at most this much (ATen/native/cuda/MultiTensorApply.cuh).
FOREACH_TENSORS = 64
FOREACH_ELEMENTS = 320 * 65_536


class LaunchCounting(Counting):
    """Also counts the further launches of foreach operations, and the copy in `baddbmm`."""

    def __torch_dispatch__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if "foreach" in str(function):
            num_elements = sum(each.numel() for each in args[0])
            self.counts["ops"] += len(args[0]) // FOREACH_TENSORS + num_elements // FOREACH_ELEMENTS
        self.counts["ops"] += "baddbmm" in str(function)
        return super().__torch_dispatch__(function, types, args, kwargs)


@cache
def recipe_manifest(num_peers: int) -> Manifest:
    """Returns the recipe's run with the batch size that `init` derives."""
    path = REPOSITORY / "peers/fineweb-edu.toml"
    with TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        tokenizer = Path(folder, "tokenizer.json")
        tokenizer.write_text(train_tokenizer())
        settings = {"model": {"config": CONFIG}, "stop": {"peers": num_peers}}
        return create_run(
            Path(folder, "run"), tokenizer=tokenizer, rules=path, settings=settings, dry_run=True
        )


@cache
def count_operations() -> tuple[Counter[str], Counter[str]]:
    """Returns the counts of a micro-batch and of an optimizer step, with all experts trained."""
    model = build_empty(make_config(CONFIG), FrozenStorage(32), device=META).train()
    unfreeze_experts(model)
    for layer in expert_layers(model).values():
        layer.grouping_type = Tiles  # has the fewest launches without a grouped kernel
    optimizer = make_optimizer(model, ARGUMENTS)
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()  # creates the state

    tokens_BT = torch.zeros((4, CONFIG["max_position_embeddings"]), dtype=torch.int64, device=META)
    with LaunchCounting() as micro_batch:
        training_loss(model, as_batch(tokens_BT)).total.backward()
    with FlopCounterMode(display=False) as flops, LaunchCounting() as step:
        optimizer.step()
    step.counts["flops"] = flops.get_total_flops()
    return micro_batch.counts, step.counts


def measure(num_peers: int) -> dict[str, float]:
    """Returns the optimizer's counts, and their ratios to those of the rest of a step."""
    manifest = recipe_manifest(num_peers)
    size = manifest.model.size
    token_flops = FLOPS_PER_TOKEN_AND_PARAMETER * size.active_parameters
    attention_flops = 12 * size.num_layers * size.hidden_size * manifest.max_length
    plan = plan_device(GAMING_PC, manifest, PlanRequest())
    num_micro_batches = math.ceil(manifest.step_tokens / plan.workload.step_tokens)
    micro_batch, step = count_operations()
    added_per_token = step["flops"] / manifest.step_tokens
    return {
        "step_tokens": manifest.step_tokens,
        "micro_batches": num_micro_batches,
        "flops": step["flops"],
        "launches": step["ops"],
        "waits": step["waits"],
        "added_flops": round(added_per_token / (token_flops + attention_flops), 4),
        "added_flops_causal": round(added_per_token / (token_flops + attention_flops / 2), 4),
        "added_launches": round(step["ops"] / (num_micro_batches * micro_batch["ops"]), 4),
    }
