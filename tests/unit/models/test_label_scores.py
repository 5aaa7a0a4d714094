"""The fine-tuning loss without Triton equals the loss on the model's own logits."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
import transformers
from peft import LoraConfig, get_peft_model
from trl.trainer.utils import add_fused_lm_head

from decentra.models import output_head
from decentra.models.label_scores import LabelScorer

SHAPE = {
    "vocab_size": 40,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "initializer_range": 0.5,
}
FAMILIES = {
    "llama": {},
    "granite": {"logits_scaling": 4.0},
    "gemma2": {"final_logit_softcapping": 3.0, "head_dim": 8},
    "phi": {},  # its head has a bias
}
TOKENS_BT = torch.randint(3, 40, (3, 9), generator=torch.Generator().manual_seed(0))
LABELS_BT = TOKENS_BT.where(torch.arange(9) >= torch.tensor([[2], [9], [5]]), -100)


def make_model(family, is_frozen):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SHAPE, **FAMILIES[family])
    model = transformers.AutoModelForCausalLM.from_config(config)
    adapter = LoraConfig(target_modules=["v_proj"], init_lora_weights=False, task_type="CAUSAL_LM")
    return get_peft_model(model, adapter) if is_frozen else model


def gradient_of(model, log_probs_BT):
    """Weights each label differently, as `loss_type="dft"` does."""
    loss = (log_probs_BT * torch.arange(log_probs_BT.shape[1])).sum()
    trained = [each for each in model.parameters() if each.requires_grad]
    return torch.cat([each.flatten() for each in torch.autograd.grad(loss, trained)])


@pytest.mark.parametrize("is_frozen", [True, False])
@pytest.mark.parametrize("family", FAMILIES)
def test_scores_and_gradients_equal_those_of_the_logits(family, is_frozen, monkeypatch):
    monkeypatch.setattr(output_head, "CPU_CHUNK_LOGITS", 4 * SHAPE["vocab_size"])
    model = make_model(family, is_frozen)
    output = LabelScorer(model)(model, input_ids=TOKENS_BT, labels=LABELS_BT, fused_lm_head=True)

    logits_BTV, targets_BT = model(input_ids=TOKENS_BT).logits[:, :-1], LABELS_BT[:, 1:]
    log_probs_BT = -F.cross_entropy(logits_BTV.mT, targets_BT, reduction="none")
    entropy_BT = torch.distributions.Categorical(logits=logits_BTV).entropy()
    assert_close = partial(torch.testing.assert_close, rtol=1e-4, atol=1e-4)
    assert_close(output.log_probs, log_probs_BT)
    assert_close(output.entropy, entropy_BT * (targets_BT >= 0))
    assert output.is_top1.equal(logits_BTV.argmax(dim=-1) == targets_BT)
    assert output.label_mask.equal(targets_BT >= 0)
    expected = gradient_of(model, log_probs_BT)
    assert (gradient_of(model, output.log_probs) - expected).norm() < 1e-5 * expected.norm()


@pytest.mark.parametrize("is_frozen", [True, False])
def test_bf16_gives_nearly_the_same_gradient(is_frozen):
    model = make_model("llama", is_frozen)

    def gradient(is_half):
        with torch.autocast("cpu", torch.bfloat16, enabled=is_half):
            inputs = {"input_ids": TOKENS_BT, "labels": LABELS_BT, "fused_lm_head": True}
            output = LabelScorer(model)(model, **inputs)
        return gradient_of(model, output.log_probs)

    assert 0 < (gradient(True) - gradient(False)).norm() < 0.1 * gradient(False).norm()


@pytest.mark.parametrize("is_frozen", [True, False])
def test_a_batch_without_labels_has_a_gradient_of_zero(is_frozen):
    model = make_model("llama", is_frozen)
    labels_BT = torch.full_like(TOKENS_BT, -100)
    output = LabelScorer(model)(model, input_ids=TOKENS_BT, labels=labels_BT, fused_lm_head=True)
    assert not gradient_of(model, output.log_probs).any()


def test_a_family_without_its_own_balancing_loss_gets_that_of_trl():
    experts = {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
    model = transformers.Glm4MoeForCausalLM(
        transformers.Glm4MoeConfig(**SHAPE, **experts, first_k_dense_replace=0)
    )
    add_fused_lm_head(model)
    inputs = {"input_ids": TOKENS_BT, "labels": LABELS_BT, "output_router_logits": True}
    expected = model(**inputs, fused_lm_head=True).aux_loss
    assert expected > 0
    assert LabelScorer(model)(model, **inputs, fused_lm_head=True).aux_loss == expected
