"""The optimizer of pretraining equals torch's Muon for hidden matrices, and AdamW for the rest."""

from copy import deepcopy

import pytest
import torch
from torch import Tensor, nn

from decentra.deltas.outer.bounds import MAX_ADAM_STEP
from decentra.deltas.outer.outliers import growth
from decentra.models import muon
from decentra.models.moe.experts import named_projections
from decentra.models.optimizer import make_optimizer
from decentra.models.scratch import training_loss
from tests.support.coordinating import first_limit
from tests.support.pretraining import scratch_manifest
from tests.support.tiny import tiny_model
from tests.support.training import ARGUMENTS, as_batch, make_adamw

HIDDEN_SHAPES = [(32, 48), (64, 32), (32, 48), (40, 40), (32, 48), (64, 32), (2, 7)]


def mixed_model() -> nn.ModuleDict:
    """Returns hidden matrices, and one parameter of every kind that Muon must leave to AdamW."""
    torch.manual_seed(0)
    others = {
        "embed_tokens": nn.Embedding(20, 8),
        "gate": nn.Linear(8, 4),
        "score": nn.Linear(8, 1),
        "convolution": nn.Conv1d(4, 4, 3),
        "norm": nn.LayerNorm(8),
    }
    hidden = nn.ParameterList(torch.randn(shape) for shape in HIDDEN_SHAPES)
    return nn.ModuleDict({"hidden": hidden, "others": nn.ModuleDict(others)})


@pytest.mark.parametrize("batch_elements", [1, 4000, 1 << 18])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_steps_equal_those_of_torchs_muon_and_adamw(
    dtype: torch.dtype, batch_elements: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(muon, "iteration_dtype", lambda _device: dtype)
    monkeypatch.setattr(muon, "CPU_BATCH_ELEMENTS", batch_elements)
    initial, ours, theirs = mixed_model(), mixed_model(), mixed_model()
    torchs_muon = torch.optim.Muon(
        theirs["hidden"].parameters(),
        lr=ARGUMENTS["learning_rate"],
        weight_decay=ARGUMENTS["weight_decay"],
        momentum=ARGUMENTS["adam_beta1"],
        adjust_lr_fn="match_rms_adamw",
    )
    optimizer = make_optimizer(ours, ARGUMENTS)
    optimizers = [optimizer, torchs_muon, make_adamw(theirs["others"], ARGUMENTS)]
    for _ in range(6):
        for index, pair in enumerate(zip(ours.parameters(), theirs.parameters(), strict=True)):
            gradient = 10.0 ** -(index % 6) * torch.randn_like(pair[0])
            for parameter in pair:
                parameter.grad = gradient.clone()
        for each in optimizers:
            each.step()

    torch.testing.assert_close(ours["others"].state_dict(), theirs["others"].state_dict())
    for start, own, expected in zip(
        initial["hidden"], ours["hidden"], theirs["hidden"], strict=True
    ):
        torch.testing.assert_close(optimizer.state[own], torchs_muon.state[expected])
        assert (own - expected).norm() < 0.04 * (expected - start).norm()  # torch rounds to bf16
    assert all(each.grad is None for each in ours.parameters())


def test_frozen_experts_do_not_change_and_have_no_state() -> None:
    model = tiny_model()
    optimizer = make_optimizer(model, ARGUMENTS)
    projections = named_projections(model)
    before = {name: projection.read().clone() for name, projection in projections.items()}
    own = {name for name in projections if ".experts.1." in name}
    for name in own:
        projections[name].unfreeze()
    for tokens_BT1 in torch.randint(0, 256, (2, 4, 17)):
        training_loss(model, as_batch(tokens_BT1)).total.backward()
        optimizer.step()
    for name, projection in projections.items():
        state = optimizer.state.get(projection.weight, {})
        assert set(state) == ({"momentum_buffer"} if name in own else set()), name
        assert projection.read().equal(before[name]) == (name not in own), name


def test_loss_scaling_changes_no_step_and_an_overflow_skips_one() -> None:
    plain, scaled = mixed_model(), mixed_model()
    plain_optimizer, optimizer = (make_optimizer(each, ARGUMENTS) for each in (plain, scaled))
    scaler = torch.amp.GradScaler("cpu")
    for factor in (1.0, torch.inf, 2.0):
        optimizer.zero_grad()
        scaler.scale(factor * sum(each.square().sum() for each in scaled.parameters())).backward()
        scaler.step(optimizer)
        scaler.update()
        if factor < torch.inf:
            (factor * sum(each.square().sum() for each in plain.parameters())).backward()
            plain_optimizer.step()
        torch.testing.assert_close(scaled.state_dict(), plain.state_dict(), rtol=0, atol=0)


def test_a_checkpoint_continues_with_the_same_steps() -> None:
    def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        sum(each.sin().sum() for each in model.parameters()).backward()
        optimizer.step()

    model = mixed_model()
    optimizer = make_optimizer(model, ARGUMENTS)
    step(model, optimizer)
    resumed_model = deepcopy(model)
    resumed = make_optimizer(resumed_model, ARGUMENTS)
    resumed.load_state_dict(deepcopy(optimizer.state_dict()))
    step(model, optimizer)
    step(resumed_model, resumed)
    torch.testing.assert_close(resumed_model.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("shape", [(16, 16), (8, 64), (64, 8)])
def test_even_a_straight_path_is_within_the_limits_of_clipping(shape: tuple[int, int]) -> None:
    num_steps = 100
    model = nn.ParameterDict({"hidden": nn.Parameter(torch.zeros(shape))})
    optimizer = make_optimizer(model, ARGUMENTS)
    gradient = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    for _ in range(num_steps):
        model["hidden"].grad = gradient.clone()
        optimizer.step()
    rms = model["hidden"].square().mean().sqrt()
    manifest = scratch_manifest({"name": "run", "rounds": {"inner_steps": num_steps}})
    async_limit = first_limit(manifest)
    assert async_limit is not None
    assert 0 < rms < async_limit.rms
    assert rms < MAX_ADAM_STEP * manifest.inner_lr * growth(num_steps)


def test_the_head_barely_moves_for_tokens_that_a_peer_never_sees() -> None:
    def head_step(*, is_plain: bool) -> Tensor:
        """Returns how far each row moves, if one has 1,000 times the gradient of the others."""
        model = tiny_model()
        head_VD = model.get_output_embeddings().weight
        before_VD = head_VD.detach().clone()
        make = make_adamw if is_plain else make_optimizer
        optimizer = make(model, ARGUMENTS | {"weight_decay": 0.0})
        for _ in range(50):
            head_VD.grad = torch.full_like(head_VD, 1e-3).index_fill(0, torch.tensor(0), -1.0)
            optimizer.step()
        return (head_VD.detach() - before_VD).norm(dim=1)

    seen, unseen, *_ = head_step(is_plain=False) / head_step(is_plain=True)
    assert seen == pytest.approx(1, abs=0.01)
    assert unseen < 0.1
