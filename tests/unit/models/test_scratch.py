"""Models from scratch: their configuration, initial weights and training loss."""

from typing import Any

import pytest
import torch
import torch.nn.functional as F

from decentra.deltas.fragments.tensor_kinds import is_router
from decentra.errors import ConfigError
from decentra.models.building import read_tensor
from decentra.models.checkpoints import tensor_shapes
from decentra.models.evaluate import evaluate
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.moe.experts import fused_modules
from decentra.models.moe.routers import record_routing, router_losses
from decentra.models.scratch import EARLY_EXIT_WEIGHT, Z_LOSS_WEIGHT, make_config, training_loss
from decentra.models.slicing import slice_config
from tests.support.mixtures import FAMILIES, NUM_EXPERTS
from tests.support.pretrained import SHAPE
from tests.support.tiny import CONFIG, DENSE_CONFIG, copy_state, model_with, tiny_model
from tests.support.training import WindowSampler, as_batch, train

TOKENS_BT1 = torch.randint(0, 256, (4, 17), generator=torch.Generator().manual_seed(0))


def family_config(family: str) -> dict[str, Any]:
    return SHAPE | FAMILIES[family] | {"model_type": family, "num_experts_per_tok": 2}


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"hiden_size": 64}, "did you mean 'hidden_size'"),
        ({"hidden_size": "wide"}, "hidden_size"),
        ({"model_type": "no_such"}, "no model_type 'no_such'"),
        ({"model_type": "t5"}, "encoder"),
        ({"model_type": "bert"}, "masked language"),
    ],
)
def test_a_bad_configuration_is_explained(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_config(values)


@pytest.mark.parametrize("values", [CONFIG, family_config("nemotron_h")], ids=["default", "hybrid"])
def test_the_seed_decides_the_initial_weights(values: dict[str, Any]) -> None:
    state = copy_state(tiny_model(values, seed=1))
    same_seed = copy_state(tiny_model(values, seed=1))
    other_seed = copy_state(tiny_model(values, seed=2))
    for name, tensor in state.items():
        assert tensor.equal(same_seed[name]), name
        if tensor.ndim == 2:
            assert not tensor.equal(other_seed[name]), name


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "values",
    [CONFIG, DENSE_CONFIG, *map(family_config, FAMILIES)],
    ids=["default", "dense", *FAMILIES],
)
def test_a_model_of_any_family_learns(values: dict[str, Any]) -> None:
    model = tiny_model(values)
    text = b"abcd" * 50
    before = evaluate(model, text, 16)
    train(model, WindowSampler([text], 16, 0, "test"), 15, lr=1e-2, batch_size=2)
    assert evaluate(model, text, 16) < 0.7 * before


@pytest.mark.parametrize("family", FAMILIES)
def test_routers_are_recognised(family: str) -> None:
    meta_model = build_meta_model(make_config(family_config(family)))
    shapes = tensor_shapes(meta_model)
    routers = [shape for name, shape in shapes.items() if is_router(name)]
    assert routers == [(NUM_EXPERTS, SHAPE["hidden_size"])] * len(fused_modules(meta_model))


def test_the_loss_has_a_balancing_loss_and_a_z_loss() -> None:
    model = tiny_model(CONFIG | {"router_aux_loss_coef": 0.5})

    def auxiliary_loss(balancing: float | None) -> float:
        loss = training_loss(model, as_batch(TOKENS_BT1), router_aux_loss_coef=balancing)
        return (loss.total - loss.cross_entropy).item()

    with record_routing(model) as calls:
        output = model(TOKENS_BT1, output_router_logits=True)
    z_loss = Z_LOSS_WEIGHT * torch.cat(output.router_logits).logsumexp(-1).square().mean().item()
    assert auxiliary_loss(0.0) == pytest.approx(z_loss, abs=1e-5)
    balancing = router_losses(calls).balancing.item()
    assert auxiliary_loss(None) == pytest.approx(z_loss + 0.5 * balancing, abs=1e-5)


def test_an_elastic_step_adds_the_loss_of_the_first_layers() -> None:
    model = tiny_model()
    plain = training_loss(model, as_batch(TOKENS_BT1))
    elastic = training_loss(model, as_batch(TOKENS_BT1), has_early_exits=True)
    first_layer = model_with(slice_config(model.config, 1), lambda name: read_tensor(model, name))
    logits_BTV = first_layer(TOKENS_BT1[:, :-1]).logits
    early = F.cross_entropy(logits_BTV.flatten(0, 1), TOKENS_BT1[:, 1:].flatten())
    torch.testing.assert_close(elastic.cross_entropy, plain.cross_entropy)
    torch.testing.assert_close(elastic.total, plain.total + EARLY_EXIT_WEIGHT * early)
