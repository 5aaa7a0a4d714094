"""Checks on two gloo ranks that compiled steps with DDP and FSDP2 have the gradients of one rank.

`test_ranks.py` starts it. It exits with 0 if all checks hold on all ranks.
"""

import sys
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from decentra.models import output_head
from decentra.models.compiled_blocks import compile_blocks
from decentra.models.compiler import EAGER, Compiler
from decentra.models.head_loss import HeadLoss
from decentra.models.moe.experts import unfreeze_experts
from decentra.models.scratch import build_model, make_config, training_loss
from tests.support.training import as_batch

NUM_RANKS = 2
CONFIG = {"num_hidden_layers": 2, "hidden_size": 32, "num_experts": 4}
TOKENS_RBT = torch.randint(256, (NUM_RANKS, 2, 9), generator=torch.Generator().manual_seed(0))


def build() -> Any:
    model = build_model(make_config(CONFIG), seed=0).train()
    unfreeze_experts(model)
    return model


def check(strategy: str, compiler: Compiler) -> None:
    whole = build()
    for tokens_BT in TOKENS_RBT:
        (training_loss(whole, as_batch(tokens_BT)).total / NUM_RANKS).backward()

    wrapped = model = build()
    compile_blocks(model, compiler)
    if strategy == "ddp":
        wrapped = DistributedDataParallel(model, find_unused_parameters=True)
    else:
        model.activation_checkpointing_enable()
        mesh = init_device_mesh("cpu", (NUM_RANKS,))
        for module in (*model.model.layers, model.lm_head, model):
            fully_shard(module, mesh=mesh)
    loss = HeadLoss(model, compiler, keeps_logits=strategy == "ddp")
    for _ in range(2):
        model.zero_grad()
        batch = as_batch(TOKENS_RBT[dist.get_rank()])
        training_loss(wrapped, batch, head_loss=loss).total.backward()

    assert not compiler.failed
    for parameter, expected in zip(model.parameters(), whole.parameters(), strict=True):
        gradient = parameter.grad if strategy == "ddp" else parameter.grad.full_tensor()
        torch.testing.assert_close(gradient, expected.grad)


def check_all(rank: int, store: str) -> None:
    torch.set_num_threads(1)
    output_head.CPU_CHUNK_LOGITS = 8 * 256
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=NUM_RANKS)
    for strategy in ("ddp", "fsdp"):
        for compiler in (EAGER, Compiler("aot_eager")):
            check(strategy, compiler)
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.multiprocessing.start_processes(check_all, (sys.argv[1],), NUM_RANKS, start_method="fork")
