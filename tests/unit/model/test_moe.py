from __future__ import annotations

from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from decentra.config import ModelSpec
from decentra.model.moe import MoE, activation

torch.set_num_threads(1)


def moe_of(
    *, num_experts: int = 5, k: int = 2, dtype: torch.dtype = torch.float64, **more: Any
) -> MoE:
    spec = ModelSpec(
        hidden_size=8,
        num_experts=num_experts,
        num_experts_per_token=k,
        **{"expert_hidden_size": 6, **more},
    )
    moe = MoE(spec).to(dtype)
    generator = torch.Generator().manual_seed(3)
    with torch.no_grad():
        for parameter in moe.parameters():
            parameter.normal_(0.0, 0.5, generator=generator)
    return moe


def plain(moe: MoE, x_TD: Tensor) -> Tensor:
    """The same layer token by token, from the formulas and autograd's own operations."""
    rows = []
    for x_D in x_TD:
        probs_E = (moe.gate.weight.to(torch.float32) @ x_D.float()).softmax(-1)
        weights_K, choice_K = probs_E.topk(moe.spec.num_experts_per_token)
        if moe.is_renormalised:
            weights_K = weights_K / weights_K.sum()
        y_D = torch.zeros_like(x_D)
        for weight, choice in zip(weights_K, choice_K.tolist(), strict=True):
            gate, up, down = moe.experts[str(choice)].weights()
            y_D = y_D + weight * (down @ (activation(gate @ x_D, moe.spec.hidden_act) * (up @ x_D)))
        rows.append(y_D)
    return torch.stack(rows)


def gradients(moe: MoE, y_TD: Tensor, x_TD: Tensor) -> dict[str, Tensor | None]:
    moe.zero_grad(set_to_none=True)
    x_TD.grad = None
    (y_TD * torch.arange(y_TD.numel()).view_as(y_TD).cos()).sum().backward()
    return {"x": x_TD.grad, **{name: p.grad for name, p in moe.named_parameters()}}


@settings(max_examples=25)
@given(
    num_tokens=st.integers(1, 12),
    k=st.integers(2, 5),
    renormalised=st.booleans(),
    hidden_act=st.sampled_from(["silu", "gelu_pytorch_tanh"]),
    seed=st.integers(0, 1000),
)
def test_dispatch_and_gradients_equal_the_plain_formula(
    num_tokens: int, k: int, renormalised: bool, hidden_act: str, seed: int
) -> None:
    moe = moe_of(k=k, norm_topk_prob=renormalised, hidden_act=hidden_act, dtype=torch.float32)
    x_TD = torch.randn(
        num_tokens, 8, generator=torch.Generator().manual_seed(seed)
    ).requires_grad_()
    y_TD, stats = moe(x_TD)
    torch.testing.assert_close(y_TD, plain(moe, x_TD), atol=1e-5, rtol=1e-4)
    ours, theirs = gradients(moe, y_TD, x_TD), gradients(moe, plain(moe, x_TD), x_TD)
    for name, expected in theirs.items():
        found = ours[name]
        if expected is None or not expected.any():
            assert found is None or not found.any(), name
        else:
            assert found is not None, name
            torch.testing.assert_close(found, expected, atol=1e-4, rtol=1e-3)
    assert stats.num_slots_E.sum() == num_tokens * k


def test_an_expert_without_tokens_gets_no_gradient_at_all() -> None:
    moe = moe_of(dtype=torch.float32)
    with torch.no_grad():
        moe.gate.weight.zero_()
        moe.gate.weight[1:3] = 1.0
    x_TD = torch.rand(6, 8)  # positive: rows 1 and 2 win for every token
    y_TD, stats = moe(x_TD)
    y_TD.sum().backward()
    assert stats.num_slots_E.tolist() == [0, 6, 6, 0, 0]
    assert moe.experts["0"].up_proj.weight.grad is None
    assert moe.experts["1"].up_proj.weight.grad is not None


@pytest.mark.parametrize("frozen", [(), (1,)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_products_of_all_experts_at_once_equal_those_one_by_one(
    dtype: torch.dtype, frozen: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a GPU they are one call; the same call exists on a CPU."""
    moe = moe_of(dtype=torch.float32, expert_hidden_size=16)
    with torch.no_grad():
        moe.gate.weight[4] = -100.0  # x is positive: no token goes there
    for expert in frozen:
        moe.experts[str(expert)].requires_grad_(False)
    x_TD = torch.rand(50, 8, generator=torch.Generator().manual_seed(0)).requires_grad_()
    found = []
    for is_grouped in (False, True):
        monkeypatch.setattr(
            "decentra.model.moe.has_grouped_mm", lambda *_, is_grouped=is_grouped: is_grouped
        )
        with torch.autocast("cpu", dtype=torch.bfloat16, enabled=dtype == torch.bfloat16):
            y_TD, _ = moe(x_TD)
        found.append(gradients(moe, y_TD, x_TD) | {"y": y_TD})
    one_by_one, together = found
    assert {name for name, value in together.items() if value is None} == {
        f"experts.{e}.{m}_proj.weight" for e in (*frozen, 4) for m in ("gate", "up", "down")
    }
    for name, expected in one_by_one.items():
        if (value := together[name]) is not None and expected is not None:
            assert (value - expected).abs().max() <= 4 * torch.finfo(
                dtype
            ).eps * expected.abs().max(), name


def test_frozen_experts_cost_no_weight_gradient_products() -> None:
    moe = moe_of(dtype=torch.float32)
    x_TD = torch.randn(64, 8, generator=torch.Generator().manual_seed(0)).requires_grad_()

    def num_products() -> int:
        y_TD, _ = moe(x_TD)
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            y_TD.sum().backward()
        return sum(
            event.count
            for event in profile.key_averages()
            if event.key in ("aten::mm", "aten::addmm")
        )

    num_all = num_products()
    for expert in ("0", "1", "2"):
        moe.experts[expert].requires_grad_(False)
    assert num_all - num_products() == 3 * 3  # gate, up and down of three experts


@pytest.mark.parametrize("dtype", [torch.bfloat16])
def test_autocast_runs_experts_in_half_precision_and_stays_close(dtype: torch.dtype) -> None:
    moe = moe_of(dtype=torch.float32)
    x_TD = torch.randn(32, 8, generator=torch.Generator().manual_seed(0)).requires_grad_()
    exact, _ = moe(x_TD)
    with torch.autocast("cpu", dtype=dtype):
        rounded, stats = moe(x_TD)
    assert rounded.dtype == dtype
    assert stats.z_loss.dtype == torch.float32
    assert 0 < (rounded.float() - exact).abs().max() < 0.05 * exact.abs().max()
    rounded.float().sum().backward()
    gradient = moe.experts["0"].up_proj.weight.grad
    assert gradient is not None
    assert gradient.dtype == torch.float32


def test_loss_free_balancing_evens_the_load_outside_the_gradient() -> None:
    spec = ModelSpec(
        hidden_size=16,
        expert_hidden_size=8,
        num_experts=4,
        num_experts_per_token=1,
        norm_topk_prob=False,
        bias_rate=0.05,
    )
    moe = MoE(spec)
    with torch.no_grad():
        for parameter in moe.parameters():
            parameter.normal_(0.0, 0.3, generator=torch.Generator().manual_seed(3))
        moe.gate.weight[2] += 0.5
    x_TD = torch.randn(256, 16, generator=torch.Generator().manual_seed(4)) + 0.3
    moe.eval()
    _, before = moe(x_TD)
    assert moe.bias_E is None, "evaluation moves nothing"
    moe.train()
    for _ in range(200):
        y_TD, _ = moe(x_TD)
    y_TD.sum().backward()
    assert moe.bias_E is not None
    assert not moe.bias_E.requires_grad
    assert "bias_E" not in moe.state_dict()
    moe.eval()
    _, after = moe(x_TD)
    assert int(after.num_slots_E.max()) < 0.6 * int(before.num_slots_E.max())
    assert torch.equal(after.mean_prob_E, before.mean_prob_E), "weights are the router's own"
