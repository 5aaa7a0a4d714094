from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError

from decentra.config import Manifest, ModelSpec
from decentra.errors import ConfigError
from decentra.ids import ROUTER, TRUNK, expert_module
from decentra.model.decoder import build_model, layout_for
from decentra.modular.layout import build_layout
from tests.unit.tiny import SPEC

torch.set_num_threads(1)


def tokens(num_batch: int, num_tokens: int, seed: int = 0) -> torch.Tensor:
    return torch.randint(
        0, SPEC.vocab_size, (num_batch, num_tokens), generator=torch.Generator().manual_seed(seed)
    )


def test_parameter_names_are_the_checkpoint_keys() -> None:
    names = set(build_model(SPEC, 0).state_dict())
    expected = {"model.embed_tokens.weight", "model.norm.weight", "lm_head.weight"}
    for layer in range(2):
        at = f"model.layers.{layer}"
        expected |= {f"{at}.self_attn.{p}_proj.weight" for p in "qkvo"} | {
            f"{at}.self_attn.{p}_norm.weight" for p in "qk"
        }
        expected |= {
            f"{at}.input_layernorm.weight",
            f"{at}.post_attention_layernorm.weight",
            f"{at}.mlp.gate.weight",
        }
        expected |= {
            f"{at}.mlp.experts.{e}.{p}_proj.weight"
            for e in range(4)
            for p in ("gate", "up", "down")
        }
    assert names == expected
    layout = build_layout(
        (name, tuple(p.shape)) for name, p in build_model(SPEC, 0).named_parameters()
    )
    assert list(dict.fromkeys(f.module for f in layout.fragments)) == [
        TRUNK,
        ROUTER,
        *(expert_module(e) for e in range(4)),
    ]


def test_output_shapes_and_counts() -> None:
    output = build_model(SPEC, 0)(tokens(3, 7))
    assert output.logits_BTV.shape == (3, 7, SPEC.vocab_size)
    assert output.tokens_per_expert_E.shape == (4,)
    assert output.tokens_per_expert_E.dtype == torch.int64
    assert output.tokens_per_expert_E.sum() == 3 * 7 * 2 * 2  # top-2, two layers
    assert output.aux_loss.ndim == output.z_loss.ndim == 0


def test_a_balanced_router_scores_k_and_its_z_loss_is_known() -> None:
    model = build_model(SPEC, 0)
    with torch.no_grad():
        for layer in model.model.layers:
            layer.mlp.gate.weight.zero_()
    output = model(tokens(2, 9))
    # mean probability 1/E each, whatever the ties chose
    assert output.aux_loss.item() == pytest.approx(2.0, rel=1e-5)
    assert output.z_loss.item() == pytest.approx(torch.tensor(4.0).log().item() ** 2, rel=1e-5)


def test_loss_adds_the_weighted_router_losses() -> None:
    model, batch = build_model(SPEC, 0), tokens(2, 9)
    output, loss = model(batch[:, :-1]), model.loss(batch)
    expected = F.cross_entropy(output.logits_BTV.flatten(0, 1), batch[:, 1:].flatten())
    torch.testing.assert_close(loss.cross_entropy, expected)
    torch.testing.assert_close(
        loss.total, expected + 0.01 * output.aux_loss + 0.001 * output.z_loss
    )


@settings(max_examples=10)
@given(length=st.integers(2, 20), at=st.integers(0, 18))
def test_a_token_never_sees_the_future(length: int, at: int) -> None:
    at = min(at, length - 2)
    model, batch = build_model(SPEC, 0), tokens(1, length)
    changed = batch.clone()
    changed[0, at + 1 :] = (changed[0, at + 1 :] + 1) % SPEC.vocab_size
    before, after = model(batch).logits_BTV, model(changed).logits_BTV
    torch.testing.assert_close(before[:, : at + 1], after[:, : at + 1], atol=1e-6, rtol=0)
    assert not torch.allclose(before[:, at + 1 :], after[:, at + 1 :])


def test_init_is_seeded_and_scaled() -> None:
    whole, again, other = build_model(SPEC, 7), build_model(SPEC, 7), build_model(SPEC, 8)
    for name, value in whole.state_dict().items():
        assert torch.equal(value, again.state_dict()[name])
        if value.ndim == 2:
            assert not torch.equal(value, other.state_dict()[name])
    big = build_model(ModelSpec(), 0).state_dict()
    for name, scale in (
        ("model.embed_tokens", 1.0),
        ("model.layers.0.self_attn.q_proj", 0.5),
        ("model.layers.0.self_attn.o_proj", 0.5 / 8**0.5),
    ):
        assert big[f"{name}.weight"].std().item() == pytest.approx(scale / 128**0.5, rel=0.05)


def test_top_1_with_renormalisation_is_refused() -> None:
    with pytest.raises(ValidationError, match="no gradient"):
        ModelSpec(num_experts_per_token=1)
    top_1 = SPEC.model_copy(update={"num_experts_per_token": 1, "norm_topk_prob": False})
    model = build_model(top_1, 0)
    loss = model.loss(tokens(2, 9))
    loss.cross_entropy.backward()
    gradient = model.model.layers[0].mlp.gate.weight.grad
    assert gradient is not None
    assert gradient.abs().max() > 1e-6


def test_too_many_tokens_are_refused() -> None:
    with pytest.raises(ConfigError, match="32"):
        build_model(SPEC, 0)(tokens(1, 33))


def test_logits_and_aux_loss_equal_the_transformers_class(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers", reason="the hf extra is not installed")
    from safetensors.torch import save_file

    model = build_model(SPEC, 0)
    config = {
        "architectures": ["Qwen3MoeForCausalLM"],
        "model_type": "qwen3_moe",
        "vocab_size": 50,
        "hidden_size": 16,
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "head_dim": 8,
        "moe_intermediate_size": 12,
        "intermediate_size": 12,
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "norm_topk_prob": True,
        "decoder_sparse_step": 1,
        "mlp_only_layers": [],
        "rope_theta": 10000.0,
        "rms_norm_eps": 1e-6,
        "max_position_embeddings": 32,
        "tie_word_embeddings": False,
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    save_file(
        {k: v.clone() for k, v in model.state_dict().items()},
        tmp_path / "model.safetensors",
        metadata={"format": "pt"},
    )
    theirs, report = transformers.AutoModelForCausalLM.from_pretrained(
        tmp_path, output_loading_info=True, dtype=torch.float32
    )
    assert not report["missing_keys"]
    assert not report["unexpected_keys"]
    batch = tokens(3, 20)
    with torch.no_grad():
        ours, reference = model(batch), theirs(batch, output_router_logits=True)
    torch.testing.assert_close(ours.logits_BTV, reference.logits, atol=2e-6, rtol=1e-5)
    torch.testing.assert_close(ours.aux_loss, reference.aux_loss, atol=1e-6, rtol=1e-5)


def test_the_layout_of_the_decoder_needs_no_weights_and_fits_them() -> None:
    manifest = Manifest(name="own")
    layout = layout_for(manifest)
    model = build_model(manifest.model, 0)
    real = build_layout((name, tuple(p.shape)) for name, p in model.named_parameters())
    assert layout == real
    huge = Manifest(
        name="huge", model=ModelSpec(hidden_size=8192, num_layers=64, expert_hidden_size=8192)
    )
    # 400 GB of weights: only shapes can have been made
    assert layout_for(huge).num_elements > 10**11


def test_a_run_whose_members_bring_their_model_has_no_decoder() -> None:
    own = Manifest(name="own", model=ModelSpec(code=f"layout:{'0' * 64}"))
    with pytest.raises(ConfigError, match="bring their own model"):
        layout_for(own)
    with pytest.raises(ValidationError, match="code"):
        ModelSpec(code="banana")
