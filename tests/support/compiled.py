"""Compares the training steps of a compiled model with those of an uncompiled one."""

from collections.abc import Callable
from typing import Any

import torch
from torch._dynamo.utils import counters

from decentra.models.compiled_blocks import compile_blocks
from decentra.models.compiler import Compiler
from decentra.models.head_loss import HeadLoss
from decentra.models.moe.experts import (
    count_routed_tokens,
    expert_layers,
    named_projections,
)
from decentra.models.moe.grouped import Grouping
from decentra.models.scratch import training_loss
from tests.support.training import as_batch

# The trained experts and the batch's shape in each step.
STEPS = (({1}, (4, 9)), ({0}, (3, 9)), (set(range(8)), (2, 14)), ({0, 2}, (4, 5)))


def train_experts(model: Any, share: set[int]) -> None:
    """Trains these experts' adapters or, without adapters, their weights."""
    for projection in named_projections(model).values():
        is_own = projection.copy.number in share
        if hasattr(projection, "lora"):
            projection.lora.B.requires_grad_(is_own)
            continue
        projection.unfreeze() if is_own else projection.freeze()
        for parameter in projection.parameters():
            parameter.requires_grad_(is_own)


def count_graphs() -> int:
    return counters["stats"]["unique_graphs"]


class ModelPair:
    """Two equal models, of which the second is compiled."""

    def __init__(
        self,
        build: Callable[[], Any],
        backend: str = "aot_eager",
        grouping: type[Grouping] | None = None,
        is_checkpointed: bool = False,
    ) -> None:
        torch.compiler.reset()
        self.plain, self.compiled = models = [build().train() for _ in range(2)]
        for model in models:
            for layer in expert_layers(model).values():
                layer.grouping_type = grouping
            if is_checkpointed:
                model.activation_checkpointing_enable()
        self.compiler = Compiler(backend)
        compile_blocks(self.compiled, self.compiler)
        self._losses = [HeadLoss(self.plain), HeadLoss(self.compiled, self.compiler)]

    def assert_same_steps(self, tolerance: float = 1e-5, num_graphs: int | None = None) -> None:
        """Makes `STEPS` with both models. All graphs must be compiled in the first step."""
        generator = torch.Generator().manual_seed(0)
        num_earlier_graphs = count_graphs()
        for share, shape in STEPS:
            tokens_BT = torch.randint(1, 256, shape, generator=generator).to(self.plain.device)
            (loss, gradient), (compiled_loss, compiled_gradient) = (
                _step(head_loss, share, tokens_BT) for head_loss in self._losses
            )
            torch.testing.assert_close(compiled_loss, loss, rtol=tolerance, atol=0)
            assert (compiled_gradient - gradient).norm() < tolerance * gradient.norm()
            if num_graphs is not None:
                assert count_graphs() - num_earlier_graphs == num_graphs
                assert not self.compiler.failed
        if expert_layers(self.plain):
            counts_LE = count_routed_tokens(self.plain)
            assert counts_LE.any()
            assert count_routed_tokens(self.compiled).equal(counts_LE)


def _step(head_loss: HeadLoss, share: set[int], tokens_BT: Any) -> tuple[Any, Any]:
    model = head_loss.model
    train_experts(model, share)
    model.zero_grad()
    loss = training_loss(model, as_batch(tokens_BT), head_loss=head_loss).total
    loss.backward()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    with torch.no_grad():
        for parameter in trained:
            parameter.mul_(0.99).add_(0.001)  # as an update would
    torch.clear_autocast_cache()
    return loss.detach(), torch.cat([parameter.grad.flatten() for parameter in trained])
