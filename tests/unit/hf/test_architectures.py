"""Every architecture that is imported: what transformers saved comes out of import and export as it
went in, and computes the same in between.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
import transformers

from decentra.config import Manifest, ModelSpec, load_toml
from decentra.hf.checkpoint import open_checkpoint
from decentra.hf.convert import CLASSES, config_of, spec_from
from decentra.model.decoder import build_model
from decentra.training.create import create
from decentra.workshop.making import convert

torch.set_num_threads(1)

SHAPE: dict[str, Any] = {
    "vocab_size": 256,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 5,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
LLAMA3 = {
    "rope_type": "llama3",
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 16,
}
GEMMA_ROPE = {
    "full_attention": {"rope_type": "linear", "factor": 8.0, "rope_theta": 1e6},
    "sliding_attention": {"rope_type": "default", "rope_theta": 1e4},
}
MIXTURE = {"num_experts_per_tok": 2, "router_aux_loss_coef": 0.01}

CONFIGS = {
    "llama 2": transformers.LlamaConfig(**SHAPE),
    "llama 3": transformers.LlamaConfig(
        **SHAPE, rope_parameters=LLAMA3 | {"rope_theta": 5e5}, tie_word_embeddings=True
    ),
    "llama linear": transformers.LlamaConfig(
        **SHAPE, rope_parameters={"rope_type": "linear", "factor": 4.0, "rope_theta": 1e4}
    ),
    "mistral": transformers.MistralConfig(**SHAPE, sliding_window=8),
    "qwen2": transformers.Qwen2Config(**SHAPE),
    "qwen3": transformers.Qwen3Config(**SHAPE, head_dim=16),
    "smollm3": transformers.SmolLM3Config(**SHAPE),
    "gemma3": transformers.Gemma3TextConfig(
        **SHAPE | {"num_hidden_layers": 7},
        head_dim=16,
        sliding_window=8,
        query_pre_attn_scalar=24,
        rope_parameters=GEMMA_ROPE,
    ),
    "gemma3 small": transformers.Gemma3TextConfig(
        **SHAPE, head_dim=16, sliding_window=8, query_pre_attn_scalar=16
    ),
    "qwen3_moe": transformers.Qwen3MoeConfig(
        **SHAPE,
        **MIXTURE,
        head_dim=16,
        num_experts=4,
        moe_intermediate_size=24,
        norm_topk_prob=True,
    ),
    "mixtral": transformers.MixtralConfig(
        **SHAPE,
        **MIXTURE,
        num_local_experts=4,
        sliding_window=8,
        rope_parameters=LLAMA3 | {"rope_theta": 5e5},
    ),
    "olmoe": transformers.OlmoeConfig(**SHAPE, **MIXTURE, num_experts=4),
}
each = pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS.keys())
TOKENS = torch.randint(3, 256, (2, 40), generator=torch.Generator().manual_seed(0))


def test_every_architecture_is_here() -> None:
    assert {config.model_type for config in CONFIGS.values()} == set(CLASSES)


@each
def test_import_and_export_give_back_the_same_model(
    tmp_path: Path, config: transformers.PreTrainedConfig
) -> None:
    torch.manual_seed(0)
    theirs = transformers.AutoModelForCausalLM.from_config(config)
    with torch.no_grad():
        for parameter in theirs.parameters():  # norms and biases, too: fresh ones are all 1 or 0
            parameter.normal_(0.0, 0.2)
        expected = theirs(TOKENS).logits
    theirs.save_pretrained(tmp_path / "theirs")
    convert(tmp_path / "theirs", tmp_path / "ours", "import")
    with open_checkpoint(tmp_path / "ours") as opened:
        model = build_model(opened.spec, 0)
        model.load_state_dict(opened.state())
    with torch.no_grad():
        torch.testing.assert_close(model(TOKENS).logits_BTV, expected, atol=1e-5, rtol=1e-5)
    convert(tmp_path / "ours", tmp_path / "out", "export")
    before, after = (
        json.loads((tmp_path / name / "config.json").read_text()) for name in ("theirs", "out")
    )
    assert after == before
    before, after = (
        safetensors.torch.load_file(tmp_path / name / "model.safetensors")
        for name in ("theirs", "out")
    )
    assert after.keys() == before.keys()
    assert all(after[name].equal(value) for name, value in before.items())


@each
def test_a_config_of_our_own_is_read_alike(
    tmp_path: Path, config: transformers.PreTrainedConfig
) -> None:
    """Once the shape has changed, config.json is written anew."""
    spec = spec_from(config.to_dict())
    (tmp_path / "config.json").write_text(json.dumps(config_of(spec)))
    again = transformers.AutoConfig.from_pretrained(tmp_path)
    assert spec_from(again.to_dict()) == spec
    assert again.rope_parameters == config.rope_parameters


@pytest.mark.parametrize(
    "config",
    [
        {"model_type": "llama", "rope_theta": 5e5, "rope_scaling": LLAMA3},
        {"model_type": "smollm3", "rope_theta": 5e6, "no_rope_layer_interval": 3},
        {
            "model_type": "gemma3_text",
            "head_dim": 16,
            "rope_theta": 1e6,
            "rope_local_base_freq": 1e4,
            "rope_scaling": {"rope_type": "linear", "factor": 8.0},
            "sliding_window": 8,
            "sliding_window_pattern": 3,
            "query_pre_attn_scalar": 24,
            "hidden_activation": "gelu_pytorch_tanh",
        },
    ],
    ids=lambda config: config["model_type"],
)
def test_a_config_of_transformers_4_means_what_5_reads(
    tmp_path: Path, config: dict[str, Any]
) -> None:
    config = SHAPE | {"rms_norm_eps": 1e-6} | config
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert spec_from(config) == spec_from(
        transformers.AutoConfig.from_pretrained(tmp_path).to_dict()
    )


def test_a_run_that_begins_with_such_a_model_writes_rules_that_can_be_read(tmp_path: Path) -> None:
    transformers.AutoModelForCausalLM.from_config(CONFIGS["gemma3"]).save_pretrained(
        tmp_path / "theirs"
    )
    run, manifest = create(tmp_path / "run", None, ("data.seq_len=32",), model=tmp_path / "theirs")
    assert (
        load_toml(Manifest, run.toml).model
        == manifest.model
        == spec_from(CONFIGS["gemma3"].to_dict())
    )


def test_a_model_trains_from_nothing_with_every_new_part() -> None:
    config = CONFIGS["gemma3"].to_dict()
    spec = ModelSpec(
        **dict(spec_from(config)) | {"qkv_bias": True, "num_experts": 4, "num_experts_per_token": 2}
    )
    model = build_model(spec, 0)
    losses = []
    for _ in range(8):
        loss = model.loss(TOKENS)
        loss.total.backward()
        losses.append(float(loss.cross_entropy.detach()))
        with torch.no_grad():
            for parameter in model.parameters():
                assert parameter.grad is not None
                parameter -= 0.3 * parameter.grad
                parameter.grad = None
    assert losses[-1] < losses[0] - 0.3
