"""The optimizer is AdamW, whose hook moves hidden matrices equally far in all directions."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from torch import Tensor, nn

from decentra.models.moe.experts import named_projections
from decentra.models.optimizer import PERIOD_STEPS, make_optimizer
from decentra.models.scratch import training_loss
from tests.support.tiny import tiny_model
from tests.support.training import ARGUMENTS, as_batch


def total_step(gradients: list[Tensor], *, is_orthogonal: bool, beta2: float = 0.95) -> Tensor:
    """Returns the sum of the steps of one hidden matrix."""
    matrix = nn.Parameter(torch.zeros_like(gradients[0]))
    settings = ARGUMENTS | {"learning_rate": 1e-3, "weight_decay": 0.0, "adam_beta2": beta2}
    model = nn.ParameterDict({"hidden": matrix})
    optimizer = make_optimizer(model, settings, is_orthogonal=is_orthogonal)
    for gradient in gradients:
        matrix.grad = gradient.clone()
        optimizer.step()
    assert (matrix * sum(gradients)).sum() < 0, "the steps must go against the gradient"
    return matrix.detach()


def test_without_the_hook_it_is_adamw_that_decays_only_matrices() -> None:
    torch.manual_seed(0)
    ours = nn.Linear(8, 8)
    reference_model = deepcopy(ours)
    groups = [
        {"params": [reference_model.weight], "weight_decay": 0.1},
        {"params": [reference_model.bias], "weight_decay": 0.0},
    ]
    reference_optimizer = torch.optim.AdamW(groups, 1.4e-3, (0.9, 0.95))
    optimizer = make_optimizer(ours, ARGUMENTS, is_orthogonal=False)
    for x_BD in torch.randn(10, 4, 8):
        for model, stepper in ((ours, optimizer), (reference_model, reference_optimizer)):
            stepper.zero_grad()
            model(x_BD).square().sum().backward()
            stepper.step()
    torch.testing.assert_close(ours.state_dict(), reference_model.state_dict(), atol=1e-6, rtol=0)


@pytest.mark.parametrize("shape", [(32, 48), (64, 32), (45, 20)])
def test_the_hook_lengthens_steps_and_evens_out_their_spectrum(shape: tuple[int, int]) -> None:
    torch.manual_seed(0)
    u, _, v = torch.linalg.svd(torch.randn(shape), full_matrices=False)
    signal = u * torch.logspace(0, -1, len(v)) @ v
    gradients = [signal + 0.3 * torch.randn(shape) for _ in range(10 * PERIOD_STEPS)]
    plain = torch.linalg.svdvals(total_step(gradients, is_orthogonal=False))
    orthogonal = torch.linalg.svdvals(total_step(gradients, is_orthogonal=True))
    assert orthogonal.max() / orthogonal.mean() < plain.max() / plain.mean()
    assert 1.5 < orthogonal.mean() / plain.mean() < 4


@pytest.mark.parametrize("beta2", [0.95, 0.999])
def test_the_first_steps_have_the_right_length_for_any_beta2(beta2: float) -> None:
    gradients = [torch.randn(32, 32, generator=torch.Generator().manual_seed(0))] * PERIOD_STEPS
    plain = total_step(gradients, is_orthogonal=False, beta2=beta2)
    orthogonal = total_step(gradients, is_orthogonal=True, beta2=beta2)
    assert 1.5 < orthogonal.norm() / plain.norm() < 3.5


def test_frozen_experts_do_not_change_and_have_no_state() -> None:
    model = tiny_model()
    optimizer = make_optimizer(model, ARGUMENTS, is_orthogonal=True)
    projections = named_projections(model)
    before = {name: projection.read().clone() for name, projection in projections.items()}
    own = {name for name in projections if ".experts.1." in name}
    for name in own:
        projections[name].unfreeze()
    for tokens_BT1 in torch.randint(0, 256, (PERIOD_STEPS, 4, 17)):
        training_loss(model, as_batch(tokens_BT1)).total.backward()
        optimizer.step()
        optimizer.zero_grad()
    for name, projection in projections.items():
        assert bool(optimizer.state.get(projection.weight)) == (name in own), name
        assert projection.read().equal(before[name]) == (name not in own), name


def test_a_step_that_overflows_changes_no_weight() -> None:
    model = torch.nn.ModuleDict({"layers": torch.nn.Sequential(torch.nn.Linear(64, 64))})
    weights = model["layers"][0].weight
    initial_weights = weights.detach().clone()
    optimizer = make_optimizer(model, ARGUMENTS, is_orthogonal=True)
    scaler = torch.amp.GradScaler("cpu")
    for _ in range(PERIOD_STEPS):
        scaler.scale(torch.inf * weights.sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert weights.equal(initial_weights)


def test_the_head_barely_moves_for_tokens_that_a_peer_never_sees() -> None:
    def head_step(*, is_orthogonal: bool) -> Tensor:
        """Returns how far each row moves, if one has 1,000 times the gradient of the others."""
        model = tiny_model()
        head_VD = model.get_output_embeddings().weight
        before_VD = head_VD.detach().clone()
        settings = ARGUMENTS | {"weight_decay": 0.0}
        optimizer = make_optimizer(model, settings, is_orthogonal=is_orthogonal)
        for _ in range(50):
            head_VD.grad = torch.full_like(head_VD, 1e-3).index_fill(0, torch.tensor(0), -1.0)
            optimizer.step()
        return (head_VD.detach() - before_VD).norm(dim=1)

    seen, unseen, *_ = head_step(is_orthogonal=True) / head_step(is_orthogonal=False)
    assert seen == pytest.approx(1, abs=0.01)
    assert unseen < 0.1
