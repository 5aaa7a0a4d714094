"""Defines the benchmarks' model, and trains it to get real deltas for the codecs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import platformdirs
from safetensors.torch import load_file, save_file
from torch import Tensor

from decentra.config import Manifest
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.flatten import flatten
from decentra.ids import FragmentId, digest_of
from tests.bench.lab import (
    domain_windows,
    layout_for,
    optimizer_for,
    scratch_manifest,
    start_weights,
    trainable_model,
)
from tests.bench.measure import report_progress
from tests.training import backward, optimizer_step

# A model of about 11 million parameters.
SHAPE: dict[str, Any] = {
    "hidden_size": 256,
    "num_hidden_layers": 6,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 32,
    "moe_intermediate_size": 256,
    "num_experts": 8,
}
# For `--quick`: the smallest model whose matrices are whole chunks of the sparse codec.
TINY: dict[str, Any] = {
    "hidden_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 64,
    "moe_intermediate_size": 64,
    "num_experts": 2,
}
WARMUP_STEPS = 20
INNER_STEPS = 10
NUM_ROUNDS = 4
CODEC = "topk64"


def bench_manifest(**config: Any) -> Manifest:
    """Returns the manifest of a run whose model is `SHAPE`, with the changes in `config`."""
    settings = {
        "name": "bench",
        "model": {"config": SHAPE | config},
        "sft": {"learning_rate": 1e-3},
        "outer": {"rule": "average"},  # the inner optimizer is then plain AdamW
    }
    return scratch_manifest(settings)


def real_deltas(manifest: Manifest) -> dict[FragmentId, Tensor]:
    """Returns what the encoder receives in the last round, as fp32 [N] for each fragment.

    The first call trains for about a minute. Later calls read the user's cache.
    """
    key = (manifest.run_id(), WARMUP_STEPS, INNER_STEPS, NUM_ROUNDS, CODEC, "live - committed")
    digest = digest_of(repr(key).encode())[:16]
    path = Path(platformdirs.user_cache_dir("decentra")) / f"deltas-{digest}.safetensors"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        save_file({str(name): delta_N for name, delta_N in _train(manifest).items()}, path)
    return {FragmentId(name): delta_N for name, delta_N in load_file(path).items()}


def _train(manifest: Manifest) -> dict[FragmentId, Tensor]:
    """Trains a single peer with error feedback: what a packet omits stays in the live weights."""
    fragments = layout_for(manifest).fragments
    model = trainable_model(manifest, start_weights(manifest)).train()
    source = domain_windows(manifest, None, "bench")
    optimizer = optimizer_for(model, manifest)
    parameters = dict(model.named_parameters())

    def train(num_steps: int) -> None:
        for _ in range(num_steps):
            batch_BT1 = source.next_batch(manifest.batch_size)
            backward(model, batch_BT1)
            optimizer_step(optimizer, manifest.inner_lr)

    train(WARMUP_STEPS)
    committed = {fragment.id: flatten(parameters, fragment) for fragment in fragments}
    deltas = {}
    for round_number in range(1, NUM_ROUNDS + 1):
        train(INNER_STEPS)
        for fragment in fragments:
            deltas[fragment.id] = flatten(parameters, fragment) - committed[fragment.id]
            packet = encode_packet(fragment, deltas[fragment.id], CODEC)
            decode_packet(packet, fragment).add_to(committed[fragment.id], 1.0)
        report_progress(f"real deltas: round {round_number} of {NUM_ROUNDS}")
    return deltas
