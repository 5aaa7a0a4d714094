"""Describes fine-tuning runs of published MoE models, from their configurations alone."""

from typing import Any

from transformers import AutoConfig

from decentra.config import ADAPTER, Manifest
from decentra.devices.forecast import DEFAULT_NUM_PEERS
from decentra.models.adapters import build_adapted_meta_model, make_lora_config
from decentra.models.hf.meta_model import build_meta_model
from decentra.models.size import measure_model_size
from decentra.runs.creating import defaults
from decentra.runs.creating.initial_checkpoint import add_layout
from decentra.runs.creating.initial_weights import adapter_weights
from decentra.runs.creating.shares import choose_adapter_share

# The shapes in the config.json of each model on the Hugging Face Hub.
MODELS: dict[str, dict[str, Any]] = {
    "Granite 3.1 1B-A400M": {
        "model_type": "granitemoe",
        "vocab_size": 49155,
        "hidden_size": 1024,
        "intermediate_size": 512,
        "num_hidden_layers": 24,
        "num_attention_heads": 16,
        "num_key_value_heads": 8,
        "num_local_experts": 32,
        "num_experts_per_tok": 8,
        "tie_word_embeddings": True,
    },
    "OLMoE 1B-7B": {
        "model_type": "olmoe",
        "vocab_size": 50304,
        "hidden_size": 2048,
        "intermediate_size": 1024,
        "num_hidden_layers": 16,
        "num_attention_heads": 16,
        "num_experts": 64,
        "num_experts_per_tok": 8,
    },
    "Qwen3-30B-A3B": {
        "model_type": "qwen3_moe",
        "vocab_size": 151936,
        "hidden_size": 2048,
        "moe_intermediate_size": 768,
        "num_hidden_layers": 48,
        "num_attention_heads": 32,
        "num_key_value_heads": 4,
        "head_dim": 128,
        "num_experts": 128,
        "num_experts_per_tok": 8,
    },
}


# Assumed for each model: Qwen3's tokenizer.json, vocab.json and merges.txt have about 15.9 MB.
SMALL_FILES_BYTES = 16_000_000
# An allowance for the manifest, the log, credentials and the framing of gRPC and TLS.
PROTOCOL_BYTES = 500_000


def adapter_run(name: str) -> Manifest:
    """Returns the manifest of a run with the defaults, without writing the run.

    Its `file_sizes` have all that the host sends beside the weights.
    """
    config = AutoConfig.for_model(**MODELS[name])
    meta_model = build_meta_model(config)
    adapter = make_lora_config(meta_model, defaults.SYNC_RANK, with_dense=True)
    weights = adapter_weights(build_adapted_meta_model(config, adapter))
    draft = Manifest(
        name="needs",
        mode="sync",
        model={"is_pretrained": True, "has_new_adapter": True},
        placement={"num_shares": DEFAULT_NUM_PEERS},
        files={ADAPTER: ()},
        **defaults.PRESETS[defaults.Task.ADAPTER, "sync"],
    )
    manifest, _, layout_file = add_layout(draft, weights, measure_model_size(meta_model))
    placement = manifest.placement.model_copy(
        update={"experts_per_peer": choose_adapter_share(manifest)[0]}
    )
    sizes = {"files": SMALL_FILES_BYTES, "layout": len(layout_file), "protocol": PROTOCOL_BYTES}
    return manifest.model_copy(update={"file_sizes": sizes, "placement": placement})
