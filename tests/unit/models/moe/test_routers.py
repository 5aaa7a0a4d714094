"""The balancing loss and the check of routers, on the mixtures of the installed transformers."""

import re
from typing import Any

import pytest
import torch
from torch import Tensor
from transformers.models.qwen3_moe.modeling_qwen3_moe import load_balancing_loss_func

from decentra.errors import ConfigError
from decentra.models.moe import routers
from decentra.models.random_weights import RandomWeights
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


def stand_in(family: str, seed: int = 0, **changes: Any) -> Any:
    return RandomWeights(make_config(tiny_config(family) | changes), seed).stand_in


def balancing_loss(calls: list[routers.Routing], mask: Tensor | None = None) -> Tensor:
    return routers.router_losses(calls, mask).balancing


def route(model: Any, tokens_BT: Tensor = TOKENS_BT) -> list[routers.Routing]:
    with routers.record_routing(model) as calls:
        model(input_ids=tokens_BT, use_cache=False)
    return calls


@pytest.mark.parametrize("family", ALL_FAMILIES)
def test_each_router_learns_and_is_pushed_towards_its_idlest_expert(
    family: str,
) -> None:
    check_routers_learn(stand_in(family))

    model = tiny_mixture(family)
    calls = route(model)
    assert len(calls) >= len(list(routers.find_routers(model))) > 0
    for call in calls:
        assert call.logits_TE.shape[0] == TOKENS_BT.numel()
        assert call.chosen_experts().shape[1] == (1 if family == "zaya" else 2)
        as_logits = routers.Routing(call.layer, (call.logits_TE, None, call.chosen_experts()))
        (gradient_TE,) = torch.autograd.grad(balancing_loss([as_logits]), call.logits_TE)
        counts_E = call.chosen_experts().flatten().bincount(minlength=gradient_TE.shape[1])
        counts_E = counts_E[: gradient_TE.shape[1]]
        pushed_down_E = gradient_TE.sum(dim=0)
        assert pushed_down_E[counts_E.argmax()] > 0 > pushed_down_E[counts_E.argmin()]
    assert routers.router_losses(calls).z.isfinite()


@pytest.mark.parametrize("family", ALL_FAMILIES)
def test_one_expert_for_a_token_is_refused_exactly_if_its_weight_is_constant(family: str) -> None:
    keys = [key for key in tiny_config(family) if re.fullmatch(TOP_K_KEYS, key)]
    model = tiny_mixture(family, **dict.fromkeys(keys, 1))
    call = route(model)[0]
    model = stand_in(family, **dict.fromkeys(keys, 1))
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


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(8))
def test_a_router_that_learns_from_few_tokens_is_accepted(seed: int) -> None:
    check_routers_learn(stand_in("phimoe", seed))


def test_a_router_that_reads_a_table_is_refused() -> None:
    model = stand_in("deepseek_v4", mlp_layer_types=["moe", "hash_moe"] * 2)
    with pytest.raises(
        ConfigError, match=r"layers\.1\.mlp\.gate no gradient.*different router type"
    ):
        check_routers_learn(model)


def test_a_model_that_cannot_run_is_refused() -> None:
    with pytest.raises(ConfigError, match="can be built, but its forward pass fails"):
        check_routers_learn(stand_in("deepseek_v3", n_group=8))


def test_the_loss_is_the_mean_of_what_transformers_gives_each_layer_alone() -> None:
    mask_BT = torch.arange(32) < torch.tensor([32, 20, 7, 1])[:, None]
    calls = route(tiny_mixture())
    for mask in (None, mask_BT):
        each = [load_balancing_loss_func((call.outputs[0],), 8, 2, mask) for call in calls]
        expected = torch.stack([torch.as_tensor(loss) for loss in each]).mean()
        torch.testing.assert_close(balancing_loss(calls, mask), expected)


def test_layers_that_starve_different_experts_are_not_balanced() -> None:
    layer = next(routers.find_routers(tiny_mixture()))
    calls = []
    for expert in range(8):
        chosen_TK = torch.full((16, 1), expert)
        logits_TE = torch.zeros(16, 8).scatter(1, chosen_TK, 30.0)
        calls.append(routers.Routing(layer, (logits_TE, None, chosen_TK)))
    assert float(balancing_loss(calls)) == pytest.approx(8)


def test_probabilities_count_like_their_logits() -> None:
    call = route(tiny_mixture())[0]
    logits_TE, *others = call.outputs
    as_probabilities = routers.Routing(call.layer, (logits_TE.softmax(dim=-1), *others))
    expected = balancing_loss([call])
    torch.testing.assert_close(balancing_loss([as_probabilities]), expected)


def test_checkpointing_leaves_the_gradient_as_it_is() -> None:
    model = tiny_mixture().train()
    router = next(routers.find_routers(model)).router
    (expected,) = torch.autograd.grad(balancing_loss(route(model)), router.weight)
    model.activation_checkpointing_enable()
    balancing_loss(route(model)).backward()
    torch.testing.assert_close(router.weight.grad, expected)


@pytest.mark.parametrize(
    ("family", "bias"),
    [("deepseek_v3", "e_score_correction_bias"), ("afmoe", "expert_bias"), ("gpt_oss", None)],
)
def test_a_bias_without_a_gradient_is_found(family: str, bias: str | None) -> None:
    assert routers.find_balancing_bias(tiny_mixture(family)) == bias
