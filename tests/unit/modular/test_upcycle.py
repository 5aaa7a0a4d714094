"""More experts: exact where that is said, and what is refused."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from decentra.config import ModelSpec
from decentra.errors import ConfigError
from decentra.model.decoder import build_model
from decentra.modular.parts import State, spec_with
from decentra.modular.upcycle import grown, upcycled

DENSE = ModelSpec(
    vocab_size=40,
    hidden_size=16,
    num_layers=2,
    num_heads=2,
    num_kv_heads=1,
    head_dim=8,
    expert_hidden_size=24,
    num_experts=1,
    num_experts_per_token=1,
    max_seq_len=32,
)
STATE: State = {k: v.detach() for k, v in build_model(DENSE, 3).state_dict().items()}
TOKENS = torch.randint(0, 40, (2, 20), generator=torch.Generator().manual_seed(0))


def logits(state: State, spec: ModelSpec) -> torch.Tensor:
    model = build_model(spec, 0)
    model.load_state_dict(state)
    with torch.no_grad():
        return model(TOKENS).logits_BTV


def larger(
    states: list[State],
    spec: ModelSpec,
    num_experts: int,
    num_chosen: int | None = None,
    noise: float = 0.0,
) -> tuple[State, ModelSpec, bool]:
    new, is_exact = grown(spec, num_experts, num_chosen, num_models=len(states), noise=noise)
    state = dict(
        upcycled(states[0], [state.__getitem__ for state in states], spec, new, noise=noise)
    )
    assert all(
        f"model.layers.0.mlp.experts.{expert}.up_proj.weight" in state
        for expert in range(num_experts)
    )
    return state, new, is_exact


@pytest.mark.parametrize(("num_experts", "num_chosen"), [(4, None), (5, 3), (2, 2)])
def test_copies_of_a_dense_model_compute_what_it_did(
    num_experts: int, num_chosen: int | None
) -> None:
    state, spec, is_exact = larger([STATE], DENSE, num_experts, num_chosen)
    torch.testing.assert_close(logits(state, spec), logits(STATE, DENSE), atol=1e-5, rtol=1e-5)
    assert is_exact


def test_several_dense_models_give_an_expert_each() -> None:
    other: State = {k: v.detach() for k, v in build_model(DENSE, 4).state_dict().items()}
    state, _, is_exact = larger([STATE, other], DENSE, 4)
    name = "model.layers.1.mlp.experts.{}.up_proj.weight"
    assert [
        state[name.format(expert)].equal(one[name.format(0)])
        for expert, one in enumerate((STATE, other, STATE, other))
    ] == [True] * 4
    torch.testing.assert_close(
        state["lm_head.weight"], (STATE["lm_head.weight"] + other["lm_head.weight"]) / 2
    )
    assert not is_exact
    same, spec, _ = larger([STATE, STATE], DENSE, 2)
    torch.testing.assert_close(logits(same, spec), logits(STATE, DENSE), atol=1e-5, rtol=1e-5)


@pytest.mark.parametrize("norm_topk_prob", [True, False])
def test_a_mixture_grows_and_computes_the_same(norm_topk_prob: bool) -> None:
    small = spec_with(DENSE, 3, 2, norm_topk_prob=norm_topk_prob)
    state = {k: v.detach() for k, v in build_model(small, 5).state_dict().items()}
    grown_state, spec, is_exact = larger([state], small, 6)
    assert (spec.num_experts, spec.num_experts_per_token, is_exact) == (6, 4, True)
    torch.testing.assert_close(
        logits(grown_state, spec), logits(state, small), atol=1e-5, rtol=1e-5
    )
    _, cheap, is_exact = larger([state], small, 6, 2, noise=0.01)
    assert (cheap.num_experts_per_token, is_exact) == (2, False)


def test_two_mixtures_keep_their_router_rows() -> None:
    small = spec_with(DENSE, 2, 2)
    states = [
        {k: v.detach() for k, v in build_model(small, seed).state_dict().items()} for seed in (1, 2)
    ]
    state, _, _ = larger(states, small, 4, 2)
    gate, up = "model.layers.0.mlp.gate.weight", "model.layers.0.mlp.experts.{}.up_proj.weight"
    for expert, (model, number) in enumerate(((0, 0), (1, 0), (0, 1), (1, 1))):
        assert state[gate][expert].equal(states[model][gate][number])
        assert state[up.format(expert)].equal(states[model][up.format(number)])


def test_a_dense_model_gets_a_balancing_loss_with_its_experts() -> None:
    assert (
        grown(ModelSpec(**DENSE.model_dump() | {"aux_loss_weight": 0.0}), 4)[0].aux_loss_weight > 0
    )


def test_one_chosen_alone_still_speaks_with_its_whole_voice() -> None:
    state, spec, is_exact = larger([STATE], DENSE, 4, 1)
    quiet = {k: v / 4 if "experts" in k and "down_proj" in k else v for k, v in state.items()}
    gap, before = ((logits(one, spec) - logits(STATE, DENSE)).norm() for one in (state, quiet))
    assert float(gap) < 0.5 * float(before), (
        "its weight is about 1/4, its output four times as large"
    )
    assert not is_exact


@pytest.mark.parametrize(
    ("spec", "options", "words"),
    [
        (DENSE, {"num_experts": 1}, "more than 1"),
        (DENSE, {"num_experts": 4, "num_chosen": 5}, "at most the 4 experts"),
        (DENSE, {"num_experts": 4, "noise": float("nan")}, "0 or more"),
        (DENSE, {"num_experts": 5000}, "num_experts"),
        (DENSE, {"num_experts": 3, "num_models": 2}, "multiple of the 2"),
        (spec_with(DENSE, 4, 2), {"num_experts": 6}, "multiple of the 4"),
        (spec_with(DENSE, 4, 2), {"num_experts": 8, "num_chosen": 2}, "--noise 0.01"),
    ],
)
def test_what_cannot_be_done_is_said(spec: ModelSpec, options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        grown(spec, **options)
