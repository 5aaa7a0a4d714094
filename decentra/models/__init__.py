"""Support for transformers models, including per-expert MoE training and LoRA adapters.

## Experts

All recipe models are transformers models. `models/moe/experts.py` and `models/moe/layers.py` give
each expert separate parameters, so that a peer needs gradients and optimizer state only for the
experts that it trains. The log uses these parameter names, and `models/checkpoints.py` converts
them to the names in checkpoint files.

- Compute all experts of a layer with one grouped matmul per projection (`models/moe/grouped.py`).
- Pack a layer's frozen experts into one byte tensor, and prefetch it if it is offloaded
  (`models/moe/frozen.py`, `models/moe/offloading.py`).
- Apply a load-balancing loss to each layer, through hooks that work for every model family
  (`models/moe/routers.py`).
- Check that a new model's routers receive gradients (`runs/creating/router_check.py`).
- Assign experts, and never more than a trainer has reported to fit in its memory
  (`protocol/placement.py`).

- In the log. LoRA: a B matrix per expert and projection; a layer's experts share an A matrix that
  is derived from its name. Full-parameter training: all weights.
- The peer's own experts. LoRA: frozen base weights, and B with gradients and optimizer state.
  Full-parameter training: fp32 weights with gradients and optimizer state.
- Other peers' experts. LoRA: frozen base weights and B. Full-parameter training: a frozen copy in
  32, 16, 8 or 4 bits.

The sidecar holds the exact weights in memory. Above 67 M parameters, it memory-maps the other
peers' experts that do not fit (`peer/weights/residency.py`). The trainer receives differences for
the fragments that it trains, and exact weights for all others. A frozen copy is thus always
quantized from exact weights, and rounding errors do not accumulate. For a new LoRA adapter, a
joining peer computes the initial weights locally (`models/new_adapter.py`) and replays the first
updates, as long as that needs fewer bytes than downloading the weights.

In pretraining, experts can be reassigned. An expert without a trainer goes to another peer, which
continues from its exact weights with a fresh optimizer state
(`protocol/coordination/expert_placer.py`).

In fine-tuning, assignments are permanent, because an expert encodes its owner's data. A new peer
gets its number of experts from those with the fewest owners. Its assignment is recorded in the log
and can grow, but never shrinks or moves. Only an owner's deltas are merged into an expert.

Such a run may have no dense parameters. Its round number is then a logical clock that any training
peer advances (`fragment_progress.num_rounds`).
"""
