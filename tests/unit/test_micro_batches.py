"""A step has the same result in any micro-batches, also when memory runs out in the middle."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
import trl
from datasets import Dataset
from torch import Tensor, nn

from decentra.config import TrainSpec
from decentra.doctor.plan import Precision
from decentra.errors import ConfigError, TrainingError
from decentra.models.building import CPU
from decentra.models.experts import unfreeze_experts
from decentra.models.scratch import build_model, make_config
from decentra.recipes import Run
from decentra.recipes.gradients import Backward
from decentra.recipes.micro_batches import MicroBatcher
from decentra.recipes.trainer_devices import add_memory_fallback, on_planned_device
from decentra.runtime.devices import is_out_of_memory
from tests.unit.pretrained import pretrained
from tests.unit.runs.without_host import fetch, finetuning_run

TINY = {"num_hidden_layers": 2, "hidden_size": 32, "router_aux_loss_coef": 0.0}
TOKENS_BT1 = torch.randint(256, (6, 9), generator=torch.Generator().manual_seed(0))
ROWS = Dataset.from_dict({"text": ["Bees keep " + "very " * count for count in range(16)]})


def limit_memory(model: Any, max_rows: int, num_free_passes: int = 0) -> None:
    """Fails late in a backward pass of more rows, when other layers have their gradients."""
    num_passes = 0

    def fail(_gradient: Tensor) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    def watch(_layer: nn.Module, _inputs: object, hidden_BTD: Tensor) -> None:
        nonlocal num_passes
        num_passes += 1
        if len(hidden_BTD) > max_rows and num_passes > num_free_passes:
            hidden_BTD.register_hook(fail)

    model.get_decoder().layers[0].register_forward_hook(watch)


def pretraining_gradients(
    size: int = 6,
    *,
    max_rows: int = 6,
    num_ranks: int = 1,
    precision: Precision = "fp32",
    is_checkpointed: bool = False,
) -> Tensor:
    model = build_model(make_config(TINY), seed=0).train()
    unfreeze_experts(model)
    limit_memory(model, max_rows)
    if is_checkpointed:
        model.activation_checkpointing_enable()
    batcher = MicroBatcher(size, CPU, num_ranks)
    loss = Backward(model, TrainSpec(grad_clip=1e9), batcher, precision)(TOKENS_BT1)
    assert batcher.size <= max_rows
    gradients = [each.grad.flatten() for each in model.parameters() if each.grad is not None]
    return torch.cat([torch.tensor([loss]), *gradients])


@pytest.mark.parametrize(
    "options",
    [{"size": 2}, {"size": 4}, {"max_rows": 2}, {"is_checkpointed": True}],
    ids=str,
)
def test_pretraining_has_the_gradients_of_the_whole_batch(options: dict[str, Any]) -> None:
    torch.testing.assert_close(pretraining_gradients(**options), pretraining_gradients())


def test_fp16_gives_unscaled_gradients() -> None:
    exact = pretraining_gradients()[1:]
    rounded = pretraining_gradients(precision="fp16")[1:]
    assert 0 < (rounded - exact).norm() < 0.1 * exact.norm()


def test_without_a_smaller_micro_batch_the_error_says_what_to_do() -> None:
    with pytest.raises(TrainingError, match="fewer --bits"):
        pretraining_gradients(max_rows=0)
    with pytest.raises(TrainingError, match="DECENTRA_MAX_MICRO_BATCH=3"):
        pretraining_gradients(max_rows=2, num_ranks=2)


def test_only_failed_allocations_count_as_out_of_memory() -> None:
    with pytest.raises(RuntimeError) as on_cpu:
        torch.empty(1 << 60, dtype=torch.uint8)
    assert is_out_of_memory(on_cpu.value)
    assert is_out_of_memory(RuntimeError("MPS backend out of memory (MPS allocated: 9 GB)"))
    assert not is_out_of_memory(RuntimeError("CUDA error: an illegal memory access"))


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder: Path = tmp_path_factory.mktemp("micro")
    return fetch(finetuning_run(folder, pretrained(folder / "source")))


def finetuned_adapter(run: Run, micro_batch_size: int, max_rows: int) -> Tensor:
    """Makes two steps of 8 rows with plain SGD, whose weights show the length of the gradients."""
    own = {"max_steps": 2, "optim": "sgd", "learning_rate": 1.0, "warmup_steps": 0}
    own |= {"packing": False, "max_grad_norm": 0.0, "per_device_train_batch_size": 8}
    plan = run.plan(ROWS, own, device="cpu")
    plan = replace(
        plan, micro_batch_size=micro_batch_size, accumulation_steps=8 // micro_batch_size
    )
    model = run.model(plan=plan)
    limit_memory(model, max_rows, num_free_passes=1)
    args = on_planned_device(trl.SFTConfig(**run.arguments(ROWS, own, plan)), plan)
    trainer = trl.SFTTrainer(model, args, train_dataset=ROWS, processing_class=run.tokenizer())
    add_memory_fallback(trainer)
    trainer.train()
    return torch.cat([each.flatten() for each in model.parameters() if each.requires_grad])


def test_finetuning_goes_on_with_the_same_step_when_memory_runs_out(run: Run) -> None:
    whole = finetuned_adapter(run, micro_batch_size=8, max_rows=8)
    assert whole.abs().max() > 1e-3
    torch.testing.assert_close(finetuned_adapter(run, micro_batch_size=4, max_rows=8), whole)
    # The second batch of the first step fails, so the first one has to be computed again.
    torch.testing.assert_close(finetuned_adapter(run, micro_batch_size=4, max_rows=1), whole)


def test_the_plan_follows_the_limit_in_the_environment(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DECENTRA_MAX_MICRO_BATCH", "2")
    arguments = run.arguments(ROWS, {}, run.plan(ROWS, {"per_device_train_batch_size": 8}))
    assert arguments["per_device_train_batch_size"] == 2
    assert arguments["per_device_eval_batch_size"] == 2
    assert arguments["gradient_accumulation_steps"] == 4
    for wrong in ("0", "-1", "half"):
        monkeypatch.setenv("DECENTRA_MAX_MICRO_BATCH", wrong)
        with pytest.raises(ConfigError, match="expected a number of rows"):
            run.plan(ROWS, {})


def test_a_trainer_takes_only_the_planned_one_of_two_gpus(run: Run) -> None:
    plan = run.plan(ROWS, {}, device="cpu")
    args = trl.SFTConfig(**run.arguments(ROWS, {}, plan))
    args._n_gpu = 2  # what transformers counts on such a machine
    on_planned_device(args, replace(plan, devices=("cuda:1",)))
    assert args.device == args.distributed_state.device == torch.device("cuda:1")
    args.distributed_state.device = CPU  # all trainers of a process share that state
    assert args.train_batch_size == plan.micro_batch_size
