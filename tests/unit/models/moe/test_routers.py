"""The balancing loss and the check of routers, on the mixtures of the installed transformers."""

from __future__ import annotations

import re
from typing import Any

import pytest
import torch
from torch import Tensor
from transformers.models.qwen3_moe.modeling_qwen3_moe import load_balancing_loss_func

from decentra.errors import ConfigError
from decentra.models.moe import routers
from decentra.models.scratch import build_model, make_config
from decentra.runs.creating.router_check import check_routers_learn
from tests.support.families import TOP_K_KEYS, mixture_families, tiny_config

TOKENS_BT = torch.randint(256, (4, 32), generator=torch.Generator().manual_seed(0))
# Between them they have each way of returning scores. The others are slow tests.
QUICK_FAMILIES = ("qwen3_moe", "deepseek_v3", "gemma4_text", "llama4_text", "jetmoe", "zaya")
ALL_FAMILIES = [
    pytest.param(family, marks=() if family in QUICK_FAMILIES else pytest.mark.slow)
    for family in mixture_families()
]


def tiny_mixture(family: str = "qwen3_moe", **changes: Any) -> Any:
    return build_model(make_config(tiny_config(family) | changes), seed=0)


def route(model: Any, tokens_BT: Tensor = TOKENS_BT) -> list[routers.Routing]:
    with routers.record_routing(model) as calls:
        model(input_ids=tokens_BT, use_cache=False)
    return calls


def busiest_share(call: routers.Routing) -> float:
    """Returns the tokens of the busiest expert, in even shares."""
    chosen_TK = call.chosen_experts()
    num_experts = call.logits_TE.shape[1]
    counts_E = chosen_TK.flatten().bincount(minlength=num_experts)[:num_experts]
    return float(counts_E.max() / counts_E.float().mean())


@pytest.mark.parametrize("family", ALL_FAMILIES)
def test_every_family_learns_to_route_and_the_loss_balances_each_layer(family: str) -> None:
    model = tiny_mixture(family)
    check_routers_learn(model)
    assert all(parameter.grad is None for parameter in model.parameters())

    before = route(model)
    assert len(before) >= len(list(routers.find_routers(model))) > 0
    matrices = [each for layer in routers.find_routers(model) for each in layer.router.parameters()]
    optimizer = torch.optim.Adam([each for each in matrices if each.requires_grad], lr=0.01)
    for _ in range(5):
        optimizer.zero_grad()
        routers.balancing_loss(route(model)).backward(inputs=optimizer.param_groups[0]["params"])
        optimizer.step()
    after = route(model)
    assert sum(map(busiest_share, after)) < sum(map(busiest_share, before))
    assert routers.z_loss(after).isfinite()


@pytest.mark.parametrize("family", ALL_FAMILIES)
def test_one_expert_for_a_token_is_refused_exactly_if_its_weight_is_constant(family: str) -> None:
    keys = [key for key in tiny_config(family) if re.fullmatch(TOP_K_KEYS, key)]
    model = tiny_mixture(family, **dict.fromkeys(keys, 1))
    call = route(model)[0]
    if call.has_common_interface:
        weights_TK = call.outputs[1].detach()
        is_constant = weights_TK.shape[1] == 1 and float(weights_TK.std()) < 1e-5
    else:
        is_constant = family == "jetmoe"
    if is_constant:
        with pytest.raises(ConfigError, match=r"no gradient.*Set num_experts_per_tok to 2"):
            check_routers_learn(model)
    else:
        check_routers_learn(model)


def test_a_router_that_reads_a_table_is_refused() -> None:
    model = tiny_mixture("deepseek_v4", mlp_layer_types=["moe", "hash_moe"] * 2)
    with pytest.raises(ConfigError, match=r"layers\.1\.mlp\.gate no gradient.*another kind"):
        check_routers_learn(model)


def test_a_model_that_cannot_run_is_refused() -> None:
    with pytest.raises(ConfigError, match="builds this model, but cannot run it"):
        check_routers_learn(tiny_mixture("deepseek_v3", n_group=8))


def test_the_loss_is_the_mean_of_what_transformers_gives_each_layer_alone() -> None:
    mask_BT = torch.arange(32) < torch.tensor([32, 20, 7, 1])[:, None]
    calls = route(tiny_mixture())
    for mask in (None, mask_BT):
        each = [load_balancing_loss_func((call.outputs[0],), 8, 2, mask) for call in calls]
        expected = torch.stack([torch.as_tensor(loss) for loss in each]).mean()
        torch.testing.assert_close(routers.balancing_loss(calls, mask), expected)


def test_layers_that_starve_different_experts_are_not_balanced() -> None:
    layer = next(routers.find_routers(tiny_mixture()))
    calls = []
    for expert in range(8):
        chosen_TK = torch.full((16, 1), expert)
        logits_TE = torch.zeros(16, 8).scatter(1, chosen_TK, 30.0)
        calls.append(routers.Routing(layer, (logits_TE, None, chosen_TK)))
    assert float(routers.balancing_loss(calls)) == pytest.approx(8)


def test_probabilities_count_like_their_logits() -> None:
    call = route(tiny_mixture())[0]
    logits_TE, *others = call.outputs
    as_probabilities = routers.Routing(call.layer, (logits_TE.softmax(dim=-1), *others))
    expected = routers.balancing_loss([call])
    torch.testing.assert_close(routers.balancing_loss([as_probabilities]), expected)


def test_checkpointing_leaves_the_gradient_as_it_is() -> None:
    model = tiny_mixture().train()
    router = next(routers.find_routers(model)).router
    (expected,) = torch.autograd.grad(routers.balancing_loss(route(model)), router.weight)
    model.activation_checkpointing_enable()
    routers.balancing_loss(route(model)).backward()
    torch.testing.assert_close(router.weight.grad, expected)


@pytest.mark.parametrize(
    ("family", "bias"),
    [("deepseek_v3", "e_score_correction_bias"), ("afmoe", "expert_bias"), ("gpt_oss", None)],
)
def test_a_bias_without_a_gradient_is_found(family: str, bias: str | None) -> None:
    assert routers.find_balancing_bias(tiny_mixture(family)) == bias
