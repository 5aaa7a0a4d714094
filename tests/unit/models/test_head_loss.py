"""`HeadLoss` gives the model's own loss and gradients, without storing all logits."""

from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

from decentra.models import output_head
from decentra.models.compiler import EAGER, Compiler
from decentra.models.head_loss import HeadLoss
from decentra.models.output_head import IGNORE_INDEX
from decentra.models.scratch import build_model, make_config
from tests.support.pretrained import SHAPE

VOCAB_SIZE = 1000
TOKENS_BT = torch.randint(VOCAB_SIZE, (4, 16), generator=torch.Generator().manual_seed(0))
TARGETS_BT = TOKENS_BT.roll(-1, dims=1).masked_fill(TOKENS_BT < 200, IGNORE_INDEX)
FAMILIES = {
    "llama": {},
    "granite": {"logits_scaling": 3.0},
    "cohere": {"logit_scale": 0.3},
    "gemma3_text": {"final_logit_softcapping": 2.0},
    "phi": {},  # its head has a bias
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output_head, "CPU_CHUNK_LOGITS", 10 * VOCAB_SIZE)


def build(family: str) -> Any:
    values = SHAPE | FAMILIES[family] | {"model_type": family, "vocab_size": VOCAB_SIZE}
    return build_model(make_config(values | {"num_hidden_layers": 1}), seed=0)


def assert_is_own_loss(model: Any) -> None:
    logits_BTV = model(input_ids=TOKENS_BT, use_cache=False).logits
    expected = F.cross_entropy(logits_BTV.flatten(0, 1), TARGETS_BT.flatten())
    (loss,) = HeadLoss(model)(model, {"input_ids": TOKENS_BT}, TARGETS_BT)
    torch.testing.assert_close(loss, expected)
    parameters = list(model.parameters())
    torch.testing.assert_close(
        torch.autograd.grad(loss, parameters), torch.autograd.grad(expected, parameters)
    )


def saved_logits(model: Any, compiler: Compiler = EAGER) -> list[Tensor]:
    saved: list[Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: saved[0]):
        HeadLoss(model, compiler)(model, {"input_ids": TOKENS_BT}, TARGETS_BT)
    return [tensor for tensor in saved if tensor.shape[-1:] == (VOCAB_SIZE,)]


@pytest.mark.parametrize("family", FAMILIES)
def test_scaled_and_capped_logits_give_the_models_own_loss(family: str) -> None:
    model = build(family)
    assert_is_own_loss(model)
    assert all(logits.numel() <= VOCAB_SIZE for logits in saved_logits(model))


def test_a_model_that_transforms_its_logits_otherwise_computes_them_itself() -> None:
    model = build("llama")
    forward = model.forward

    def clamping_forward(**inputs: Any) -> Any:
        output = forward(**inputs)
        output.logits = output.logits.clamp_min(-0.5)
        return output

    model.forward = clamping_forward
    assert_is_own_loss(model)


@pytest.mark.slow
def test_the_compiled_loss_stores_only_16_bit_logits() -> None:
    torch.compiler.reset()
    with torch.autocast("cpu", torch.bfloat16):
        saved = saved_logits(build("gemma3_text"), Compiler("aot_eager_decomp_partition"))
    whole = [logits.dtype for logits in saved if len(logits) == TOKENS_BT.numel()]
    assert torch.bfloat16 in whole
    assert torch.float32 not in whole
