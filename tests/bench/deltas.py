"""The models that benchmarks exchange, and real deltas of one to measure codecs on, which are kept
in the user's cache.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import platformdirs
from safetensors.torch import load_file, save_file
from torch import Tensor

from decentra.compression.packet import decode_packet, encode_packet
from decentra.config import Manifest, PeerConfig, parse_config
from decentra.data.windows import source_for
from decentra.fragments.flatten import gather
from decentra.ids import FragmentId, PeerId, digest_of
from decentra.recipes.pretrain import backward, optimizer_for, update
from tests.bench.lab import layout_for, start_weights, trainable_model

SHAPE: dict[str, Any] = {
    "hidden_size": 256,
    "num_hidden_layers": 6,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 32,
    "moe_intermediate_size": 256,
    "num_experts": 8,
}
TINY: dict[str, Any] = {
    "hidden_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 64,
    "moe_intermediate_size": 64,
    "num_experts": 2,
}
"""The smallest whose matrices are whole chunks of the sparse codec: for ``--quick``."""
WARMUP_STEPS, INNER_STEPS, NUM_ROUNDS = 20, 10, 4
CODEC = "topk64"


def bench_manifest(**config: Any) -> Manifest:
    """Returns the rules for a model of 10.9 million parameters, unless ``config`` changes it."""
    raw = {
        "name": "bench",
        "model": {"config": SHAPE | config},
        "train": {"lr": 1e-3},
        "outer": {"rule": "average"},  # so that the inner optimizer is plain AdamW
    }
    return parse_config(Manifest, raw, "bench")


def real_deltas(manifest: Manifest) -> dict[FragmentId, Tensor]:
    """What an encoder sees in the last round, fp32 [N] per fragment; trained on the first call
    (about a minute), read from the cache afterwards.
    """
    settings = (manifest.run_id(), WARMUP_STEPS, INNER_STEPS, NUM_ROUNDS, CODEC, "live - committed")
    path = (
        Path(platformdirs.user_cache_dir("decentra"))
        / f"deltas-{digest_of(repr(settings).encode())[:16]}.safetensors"
    )
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        save_file({str(name): values_N for name, values_N in _trained(manifest).items()}, path)
    return {FragmentId(name): values_N for name, values_N in load_file(path).items()}


def _trained(manifest: Manifest) -> dict[FragmentId, Tensor]:
    """One peer alone: what a delta leaves out stays in the live weights."""
    layout = layout_for(manifest)
    model = trainable_model(manifest, start_weights(manifest)).train()
    source = source_for(manifest, PeerConfig(), PeerId("bench"))
    optimizer = optimizer_for(model, manifest)
    parameters = dict(model.named_parameters())
    committed: dict[FragmentId, Tensor] = {}
    deltas: dict[FragmentId, Tensor] = {}
    for number in range(NUM_ROUNDS + 1):
        for _ in range(INNER_STEPS if number else WARMUP_STEPS):
            batch_BT1 = source.next_batch(manifest.train.batch_size)
            if backward(model, batch_BT1, manifest.train) is not None:
                update(optimizer, manifest.train.lr)
        for fragment in layout.fragments:
            live_N = gather(parameters, fragment)
            if number:
                deltas[fragment.id] = live_N - committed[fragment.id]
                decode_packet(encode_packet(fragment, deltas[fragment.id], CODEC), fragment).add_to(
                    committed[fragment.id], 1.0
                )
            else:
                committed[fragment.id] = live_N
        print(f"real deltas: round {number} of {NUM_ROUNDS}", file=sys.stderr, flush=True)
    return deltas
