"""The recipe's trainer, without a swarm: its rows, losses and precision."""

import math
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from datasets import Dataset
from torch import Tensor

from decentra.errors import ConfigError
from decentra.models.moe import routers
from decentra.runs.creating.defaults import MIN_EPOCH_STEPS
from decentra.runs.creating.recipe import Sharing
from decentra.runtime.devices import is_out_of_memory
from decentra.swarm.metrics import PeerMetrics
from decentra.swarm.routed_tokens import RoutedTokens
from decentra.train import Run
from decentra.train.rows.order import shuffled_rows
from tests.support.compiled import count_graphs
from tests.support.mixtures import save_mixture
from tests.support.operation_counts import GAMING_PC
from tests.support.pretrained import pretrained
from tests.support.trainers import ROWS, TOKENS, tiny_scratch_run, trainer_alone
from tests.support.without_host import fetch, finetuning_run

Runs = dict[str, Run]


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    dense = tmp_path_factory.mktemp("dense")
    mixture = tmp_path_factory.mktemp("mixture")
    return {
        "scratch": tiny_scratch_run(tmp_path_factory.mktemp("scratch")),
        "exits": tiny_scratch_run(tmp_path_factory.mktemp("exits"), "model.early_exits=true"),
        "dense": fetch(finetuning_run(dense, pretrained(dense / "source"))),
        "mixture": fetch(finetuning_run(mixture, save_mixture(mixture / "source"))),
    }


def cross_entropy_of(model: Any) -> float:
    tokens_BT = torch.tensor(TOKENS)
    logits_NV = model(input_ids=tokens_BT).logits[:, :-1].flatten(0, 1)
    return torch.nn.functional.cross_entropy(logits_NV, tokens_BT[:, 1:].flatten()).item()


def trainable_weights(model: Any) -> Tensor:
    return torch.cat([each.detach().flatten() for each in model.parameters() if each.requires_grad])


def test_rows_go_on_at_any_place_and_each_epoch_has_all_of_them() -> None:
    rows = Dataset.from_dict({"input_ids": [[number] for number in range(30)]})

    def read(seed: int, first_row: int) -> list[int]:
        stream = shuffled_rows(rows, seed, first_row, rows_per_epoch=32)
        return [row["input_ids"][0] for row in islice(stream, 90 - first_row)]

    numbers = read(seed=7, first_row=0)
    assert sorted(numbers[:30]) == sorted(numbers[32:62]) == list(range(30))
    assert numbers[:30] != numbers[32:62]
    assert read(seed=7, first_row=41) == numbers[41:]
    assert read(seed=8, first_row=0) != numbers


@pytest.mark.parametrize("kind", ["scratch", "dense", "mixture"])
def test_fillers_change_neither_the_gradient_nor_the_loss(runs: Runs, kind: str) -> None:
    run = runs[kind]
    inner = run.manifest.inner.model_copy(update={"min_epoch_steps": 1, "replay": False})
    run = Run(run.folder, run.manifest.model_copy(update={"inner": inner}))

    def step(num_micro_batches: int) -> tuple[float, float, float | None]:
        torch.manual_seed(0)
        trainer = trainer_alone(
            run,
            max_steps=1,
            logging_steps=1,
            per_device_train_batch_size=4,
            gradient_accumulation_steps=num_micro_batches,
        )
        trainer.train()
        logged = trainer.state.log_history[0]
        return logged["loss"], logged["grad_norm"], logged.get("num_tokens")

    assert step(5) == pytest.approx(step(2))


def test_a_filler_that_a_rank_must_run_has_no_gradient(runs: Runs) -> None:
    trainer = trainer_alone(runs["scratch"])
    (filler,) = trainer.collate(iter([ROWS[0] | {"is_padding": True}]), 1)
    batches, _ = trainer.get_batch_samples(iter([filler]), 1, trainer.args.device)
    assert batches[0].pop("loss_divisor") == math.inf
    loss = trainer.compute_loss(trainer.model.train(), batches[0])
    loss.backward()
    gradients = [each.grad for each in trainer.model.parameters() if each.grad is not None]
    assert loss == 0
    assert gradients
    assert not any(each.any() for each in gradients)


def test_a_non_finite_loss_is_logged_only_for_its_own_step(runs: Runs) -> None:
    trainer = trainer_alone(runs["scratch"], max_steps=3, logging_steps=1)
    compute_loss = trainer.compute_loss
    offsets = iter([0.0, math.nan, 0.0])
    trainer.compute_loss = lambda *args, **kwargs: compute_loss(*args, **kwargs) + next(offsets)
    trainer.train()
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    assert list(map(math.isfinite, losses)) == [True, False, True]


def test_few_rows_repeat_within_an_epoch(runs: Runs) -> None:
    assert trainer_alone(runs["dense"]).steps_per_epoch == MIN_EPOCH_STEPS


@pytest.mark.parametrize("name", ["scratch", "exits", "mixture"])
def test_the_held_out_loss_has_no_auxiliary_loss(name: str, runs: Runs) -> None:
    trainer = trainer_alone(runs[name], router_aux_loss_coef=5.0)
    assert trainer.evaluate()["eval_loss"] == pytest.approx(cross_entropy_of(trainer.model), 1e-4)


def test_early_exits_change_the_step_but_not_the_logged_loss(runs: Runs) -> None:
    plain = trainer_alone(runs["scratch"], max_steps=1)
    with_exits = trainer_alone(runs["exits"], max_steps=1)
    assert with_exits.train().training_loss == pytest.approx(plain.train().training_loss)
    assert not trainable_weights(with_exits.model).allclose(trainable_weights(plain.model))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["scratch", "dense"])
@pytest.mark.parametrize(("batch_size", "sizes"), [(8, [3, 3, 2]), (7, [3, 3, 1])])
def test_micro_batches_make_the_step_of_the_whole_batch(
    name: str, batch_size: int, sizes: list[int], runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The weights of plain SGD show the length of the gradients."""
    sgd = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0.0, "router_aux_loss_coef": 0.0}
    sgd["per_device_train_batch_size"] = batch_size
    whole = trainer_alone(runs[name], **sgd)
    initial = trainable_weights(whole.model)
    whole.train()
    monkeypatch.setenv("DECENTRA_FALLBACK", "3")
    split = trainer_alone(runs[name], **sgd)
    split.train()
    assert split.split_batch(split.rows_per_step) == sizes
    assert split.args.gradient_accumulation_steps == len(sizes)
    assert (trainable_weights(whole.model) - initial).abs().max() > 1e-4
    torch.testing.assert_close(trainable_weights(split.model), trainable_weights(whole.model))


@pytest.mark.parametrize(("batch_size", "expected"), [(8, (2, 4)), (7, (1, 7))])
def test_other_trainers_get_equal_micro_batches_that_keep_the_batch(
    batch_size: int, expected: tuple[int, int], runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DECENTRA_FALLBACK", "3")
    own = {"per_device_train_batch_size": batch_size}
    given = runs["dense"].arguments(ROWS, own, runs["dense"].plan(ROWS, own, device="cpu"))
    assert (given["per_device_train_batch_size"], given["gradient_accumulation_steps"]) == expected


@pytest.mark.parametrize("limit", ["0", "-1", "half"])
def test_a_wrong_fallback_is_refused(
    limit: str, runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DECENTRA_FALLBACK", limit)
    with pytest.raises(ConfigError, match="expected a positive integer"):
        runs["dense"].plan(ROWS, {})


def test_only_failed_allocations_count_as_out_of_memory() -> None:
    with pytest.raises(RuntimeError) as on_cpu:
        torch.empty(1 << 60, dtype=torch.uint8)
    assert is_out_of_memory(on_cpu.value)
    assert is_out_of_memory(RuntimeError("MPS backend out of memory (MPS allocated: 9 GB)"))
    assert not is_out_of_memory(RuntimeError("CUDA error: an illegal memory access"))


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_an_expert_counts_each_token_once(is_checkpointed: bool, runs: Runs) -> None:
    trainer = trainer_alone(runs["scratch"], activation_checkpointing=is_checkpointed)
    metrics = PeerMetrics()
    routed_tokens = RoutedTokens(trainer.model, num_ranks=1)
    routed_tokens.report(metrics, num_steps=0, may_lag=False)
    trainer.train()
    routed_tokens.report(metrics, num_steps=2, may_lag=False)
    assert metrics.expert_tokens == dict.fromkeys([0, 1], 2 * sum(map(len, TOKENS)))


def test_trainable_weights_stay_fp32_on_a_quantised_base(runs: Runs) -> None:
    model = trainer_alone(runs["dense"], bits=4, bf16=True).model
    assert model.is_loaded_in_4bit
    assert {each.dtype for each in model.parameters() if each.requires_grad} == {torch.float32}


@pytest.mark.parametrize(
    ("name", "overrides", "message"),
    [
        ("dense", {"dataloader_num_workers": 2}, "no effect"),
        ("scratch", {"loss_type": "dft"}, "no effect"),
        ("exits", {"activation_checkpointing": True}, "cannot checkpoint"),
    ],
)
def test_arguments_that_cannot_be_followed_are_refused(
    name: str, overrides: dict[str, Any], message: str, runs: Runs
) -> None:
    with pytest.raises(ConfigError, match=message):
        trainer_alone(runs[name], **overrides)


@pytest.mark.parametrize("family", ["qwen3_moe", "deepseek_v3"])
def test_trained_routers_of_a_checkpoint_get_the_gradient_of_the_balancing_loss(
    family: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    source = save_mixture(tmp_path / "source", family)
    sharing = Sharing(trains_dense=True)
    run = fetch(finetuning_run(tmp_path, source, is_full=True, sharing=sharing))
    names_bias = "e_score_correction_bias. That bias stays" in capfd.readouterr().err
    assert names_bias == (family == "deepseek_v3")

    def router_gradient(weight: float) -> tuple[Any, Tensor]:
        trainer = trainer_alone(run, router_aux_loss_coef=weight)
        batch = trainer.data_collator(list(ROWS))
        loss = trainer.compute_loss(trainer.model.train(), batch)
        router = next(routers.find_routers(trainer.model)).router
        return trainer.model, torch.autograd.grad(loss, router.weight)[0]

    model, without = router_gradient(0.0)
    with routers.record_routing(model) as calls:
        model(input_ids=torch.tensor(TOKENS), use_cache=False)
    loss = routers.router_losses(calls).balancing
    (balancing,) = torch.autograd.grad(loss, calls[0].layer.router.weight)
    torch.testing.assert_close(router_gradient(3.0)[1], without + 3.0 * balancing)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "bits"), [("exits", None), ("dense", None), ("dense", 4), ("mixture", 4)]
)
def test_a_compiled_trainer_makes_the_same_steps(name: str, bits: int | None, runs: Runs) -> None:
    """The batch has a shorter last micro-batch."""

    def train(**overrides: Any) -> Any:
        torch.compiler.reset()
        torch.manual_seed(0)  # for the adapters' initial weights
        sgd = {"optim": "sgd", "learning_rate": 0.1, "per_device_train_batch_size": 8}
        trainer = trainer_alone(runs[name], bits=bits, **sgd, **overrides)
        trainer._max_micro_batch_size = 5
        trainer._set_batch_size(8)
        trainer.train()
        return trainer

    plain = train()
    num_earlier_graphs = count_graphs()
    compiled = train(torch_compile=True, torch_compile_backend="aot_eager")
    assert not compiled.compiler.failed
    assert 0 < count_graphs() - num_earlier_graphs <= 3
    torch.testing.assert_close(trainable_weights(compiled.model), trainable_weights(plain.model))


@pytest.mark.parametrize("name", ["scratch", "dense"])
def test_right_padding_is_ignored_without_a_mask(name: str, runs: Runs) -> None:
    trainer = trainer_alone(runs[name], router_aux_loss_coef=0.0)
    model = trainer.model.train()
    batch = trainer.data_collator([ROWS[0], {"input_ids": TOKENS[1][:5]}])
    expected = trainer.compute_loss(model, dict(batch))
    masks = []
    model.get_decoder().layers[0].register_forward_pre_hook(
        lambda _layer, _args, kwargs: masks.append(kwargs["attention_mask"]), with_kwargs=True
    )
    for mask_BT in (batch["attention_mask"], batch["attention_mask"].flip(1)):
        inputs = batch | {"attention_mask": mask_BT, "loss_divisor": 1.0}
        loss = trainer.training_step(model, inputs)
        is_right_padded = mask_BT is batch["attention_mask"]
        assert (masks[-1] is None) == is_right_padded
        assert loss.allclose(expected) == is_right_padded


def test_periodic_reports_reuse_recent_counts(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentra.swarm.routed_tokens.MAX_LAG_S", math.inf)
    trainer = trainer_alone(runs["scratch"])
    metrics = PeerMetrics()
    routed_tokens = RoutedTokens(trainer.model, num_ranks=1)
    routed_tokens.report(metrics, num_steps=0, may_lag=False)
    trainer.train()
    routed_tokens.report(metrics, num_steps=2, may_lag=True)
    assert metrics.expert_tokens == {0: 0, 1: 0}


def test_without_a_c_compiler_a_gpu_peer_says_so_and_plans_uncompiled(
    runs: Runs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentra.devices.survey.read_machine", lambda _: GAMING_PC)
    monkeypatch.setattr("decentra.runtime.devices.check_cuda_p2p_ib_support", lambda: True)
    monkeypatch.setattr("decentra.runtime.triton.missing_build_tools", list)
    assert runs["scratch"].plan(ROWS, {}).workload.is_compiled
    assert not runs["scratch"].plan(ROWS, {"torch_compile": False}).workload.is_compiled
    assert not runs["dense"].plan(ROWS, {}).workload.is_compiled

    monkeypatch.setattr("decentra.runtime.triton.missing_build_tools", lambda: ["a C compiler"])
    plan = runs["scratch"].plan(ROWS, {})
    assert not plan.workload.is_compiled
    assert sum("needs a C compiler" in reason for reason in plan.reasons) == 1
