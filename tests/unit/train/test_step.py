"""What a step does for speed changes no result, and a plan that fails names its remedy."""

import os

import pytest
import torch
from datasets import Dataset
from hypothesis import given
from hypothesis import strategies as st
from torch.nn.utils import parameters_to_vector
from trl import SFTConfig

from decentra.cli import environment
from decentra.cli.joining import launcher
from decentra.errors import PlanFailed
from decentra.models.compiler import Compiler
from decentra.runtime import devices, job
from decentra.train import trainer as trainer_module
from decentra.train.micro_batches import PASS_TOKENS, split_by_length
from decentra.train.trainer import SwarmTrainer
from tests.support.mixtures import save_mixture
from tests.support.pretrained import pretrained
from tests.support.trainers import ROWS, trainer_alone
from tests.support.without_host import fetch, finetuning_run

TOKENS = [[5 + (length * place) % 50 for place in range(length)] for length in (9, 100, 7, 96, 8)]
UNEVEN_ROWS = Dataset.from_dict(
    {"input_ids": TOKENS, "labels": [[-100] * 3 + row[3:] for row in TOKENS]}
)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    dense, mixture = map(tmp_path_factory.mktemp, ("dense", "mixture"))
    return {
        "dense": fetch(finetuning_run(dense, pretrained(dense / "source"))),
        "mixture": fetch(finetuning_run(mixture, save_mixture(mixture / "source"))),
    }


def step_once(run, **overrides):
    """Returns the gradient, the loss and TRL's metrics of one batch of uneven rows."""
    torch.manual_seed(0)
    plan = run.plan(UNEVEN_ROWS, overrides, device="cpu")
    trainer = SwarmTrainer(
        model=run.model(plan=plan),
        args=SFTConfig(**run.arguments(UNEVEN_ROWS, overrides, plan)),
        train_dataset=UNEVEN_ROWS,
        processing_class=run.tokenizer(),
        run=run,
        plan=plan,
    )
    batches = iter([trainer.data_collator(list(UNEVEN_ROWS))])
    (batch,), _ = trainer.get_batch_samples(batches, 1, "cpu")
    logs = {"loss": float(trainer.training_step(trainer.model, batch))}
    trainer.log(logs)
    trained = [each for each in trainer.model.parameters() if each.requires_grad]
    return parameters_to_vector(each.grad for each in trained), logs


@pytest.mark.parametrize(
    ("kind", "overrides"),
    [
        ("dense", {}),
        ("dense", {"loss_type": "dft"}),
        ("dense", {"label_smoothing_factor": 0.1}),
        ("mixture", {"router_aux_loss_coef": 0.1}),
    ],
    ids=str,
)
def test_the_loss_and_its_metrics_equal_those_of_trl(runs, kind, overrides, monkeypatch):
    gradient, logs = step_once(runs[kind], **overrides)
    monkeypatch.setattr(trainer_module, "LabelScorer", lambda _model: None)
    expected_gradient, expected_logs = step_once(runs[kind], **overrides)
    assert {"entropy", "mean_token_accuracy", "num_tokens"} < logs.keys()
    assert logs == pytest.approx(expected_logs, rel=1e-4)
    assert (gradient - expected_gradient).norm() < 1e-4 * expected_gradient.norm()


@pytest.mark.parametrize("kind", ["dense", "mixture"])
def test_groups_of_similar_length_add_up_to_the_padded_batch(runs, kind, monkeypatch):
    gradient, logs = step_once(runs[kind], router_aux_loss_coef=0.0)
    monkeypatch.setattr(trainer_module, "split_by_length", lambda batch: [batch])
    expected_gradient, expected_logs = step_once(runs[kind], router_aux_loss_coef=0.0)
    assert logs["loss"] == pytest.approx(expected_logs["loss"], rel=1e-5)
    assert logs["num_tokens"] == expected_logs["num_tokens"]
    assert 0 < (gradient - expected_gradient).norm() < 1e-4 * expected_gradient.norm()


def test_a_batch_with_a_balancing_loss_is_not_split(runs, monkeypatch):
    gradient, _ = step_once(runs["mixture"], router_aux_loss_coef=0.1)
    monkeypatch.setattr(trainer_module, "split_by_length", lambda batch: [batch])
    assert gradient.equal(step_once(runs["mixture"], router_aux_loss_coef=0.1)[0])


def test_fp16_can_be_declined(runs):
    plan = runs["dense"].plan(ROWS, {"fp16": True}, device="cpu")
    assert runs["dense"].arguments(ROWS, {}, plan)["fp16"]
    assert not runs["dense"].arguments(ROWS, {"fp16": False}, plan)["fp16"]


@given(st.lists(st.integers(1, 300), min_size=1, max_size=12))
def test_a_split_keeps_every_token_and_costs_no_more_than_either_extreme(lengths):
    mask_BT = (torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]).long()
    tokens_BT = mask_BT * torch.arange(1, len(lengths) + 1)[:, None]
    parts = split_by_length({"input_ids": tokens_BT, "attention_mask": mask_BT})
    rows = [row[row > 0].tolist() for part in parts for row in part["input_ids"]]
    assert sorted(rows) == [[number] * length for number, length in enumerate(lengths, start=1)]
    cost = sum(PASS_TOKENS + part["input_ids"].numel() for part in parts)
    assert cost <= min(PASS_TOKENS + mask_BT.numel(), PASS_TOKENS * len(lengths) + sum(lengths))


def test_a_cpu_with_bf16_keeps_trained_weights_and_moments_in_fp32(tmp_path, monkeypatch):
    monkeypatch.setattr(devices, "cpu_has_bf16", lambda: True)
    run = fetch(finetuning_run(tmp_path, pretrained(tmp_path / "source", hidden_size=512)))
    assert run.plan(ROWS, {"bf16": False}, device="cpu").precision == "fp32"
    trainer = trainer_alone(run)
    trainer.remove_callback(trainer_module.ReplayCallback)
    trainer.train()
    assert (trainer.plan.precision, trainer.args.use_cpu, trainer.args.bf16) == ("bf16", True, True)
    dtypes = {(each.requires_grad, each.dtype) for each in trainer.model.parameters()}
    assert dtypes == {(True, torch.float32), (False, torch.bfloat16)}
    assert {state["exp_avg"].dtype for state in trainer.optimizer.state.values()} == {torch.float32}


def test_an_overflow_in_fp16_is_named_before_any_step_and_fp32_avoids_it(runs, monkeypatch):
    def train():
        trainer = trainer_alone(runs["dense"], fp16=True)
        for name, weight in trainer.model.named_parameters():
            if "mlp" in name and "base_layer" in name:
                weight.data *= 3000
        trainer.train()
        return trainer

    with pytest.raises(PlanFailed, match="overflow in fp16") as failure:
        train()
    monkeypatch.setenv(job.FALLBACK_VARIABLE, job.add_remedy(failure.value.remedy))
    trainer = train()
    assert (trainer.plan.precision, trainer.args.fp16) == ("fp32", False)
    assert trainer.state.log_history[-1]["train_loss"] > 0


def test_a_failed_compilation_restarts_with_a_plan_for_uncompiled_training(runs, monkeypatch):
    def broken(graph, inputs):
        raise RuntimeError("no working compiler")

    compiler = Compiler(broken)
    compiler.is_required = True
    with pytest.raises(PlanFailed, match="no working compiler") as failure:
        compiler.run(torch.nn.functional.softsign, torch.ones(3))

    monkeypatch.setenv(job.FALLBACK_VARIABLE, "fp32,2")
    monkeypatch.setattr(
        launcher,
        "_replace_process",
        lambda _arguments, _invite, variables: pytest.exit(variables[job.FALLBACK_VARIABLE]),
    )
    with pytest.raises(pytest.exit.Exception) as restart:
        launcher.restart_with_fallback(failure.value, [])
    monkeypatch.setenv(job.FALLBACK_VARIABLE, restart.value.msg)
    assert job.fallback() == job.Fallback(None, is_uncompiled=True, is_fp32=True)
    assert not trainer_alone(runs["dense"], torch_compile=True).compiler.compiles(broken)


def test_compiled_kernels_are_kept_in_the_cache_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {"XDG_CACHE_HOME": str(tmp_path)})
    environment.keep_compiled_kernels()
    assert os.environ["TORCHINDUCTOR_CACHE_DIR"].startswith(str(tmp_path))
