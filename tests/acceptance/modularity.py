"""Checks on trained models that upcycling, soups and mixtures have the effects that they should.

    python -m tests.acceptance.modularity --json [--seeds 1,2,3] [--only NAME,...] [--steps 200]

The models read bytes and have two layers of width 96. They train on the embedded domains. Each
threshold is half the effect that was measured when the claim was added, or stricter.
"""

from __future__ import annotations

import torch
from torch import Tensor

from decentra.models.checkpoints import StateDict, tensor_shapes
from decentra.models.evaluate import compute_mean_loss
from decentra.models.hf.pretrained import build_meta_model
from decentra.models.scratch import build_model, make_config
from decentra.tools.soup import select_greedy_soup
from decentra.tools.upcycle import UpcycledReader, plan_upcycling
from tests.acceptance.harness import (
    SEQ_LEN,
    SHAPE,
    Claim,
    Experiments,
    Measurements,
    Snapshot,
    Workbench,
    main,
)
from tests.training import WindowSampler


def upcycle(source: Snapshot, num_experts: int, *, noise: float = 0.0, seed: int = 0) -> Snapshot:
    config = plan_upcycling(source.config, num_experts, noise=noise).config
    read = UpcycledReader([source.state.__getitem__], source.config, config, noise, seed)
    state = {name: read(name) for name in tensor_shapes(build_meta_model(config))}
    return Snapshot(config, state)


def reverse_neurons(dense: Snapshot) -> Snapshot:
    """Returns the same function with the neurons of each feed-forward layer in reverse order."""
    state = dict(dense.state)
    for name, tensor in dense.state.items():
        if ".mlp." in name:
            neuron_dim = 1 if name.endswith("down_proj.weight") else 0
            state[name] = tensor.flip(neuron_dim)
    return Snapshot(dense.config, state)


def measure_exactness(bench: Workbench) -> Measurements:
    """Upcycling changes nothing but the order in which fp32 numbers are added.

    That alone moves the logits by a few units in the last place, more where they are larger. So the
    unit is how far they move when the dense model's neurons are reversed. A mixture rounds once
    more, when it weighs its experts, which at most doubles the distance.
    """
    source = WindowSampler([bench.train_texts["code"]], SEQ_LEN, 0, "exact")
    tokens_BT = source.next_batch(4)[:, :-1]

    def logits(snapshot: Snapshot) -> Tensor:
        with torch.inference_mode():
            return snapshot.build()(tokens_BT).logits

    def distance(first: Snapshot, second: Snapshot) -> float:
        return float((logits(first) - logits(second)).norm())

    unit = distance(reverse_neurons(bench.dense), bench.dense)
    four_experts = upcycle(bench.dense, 4)
    eight_experts = upcycle(four_experts, 8)

    copy = "copy: distance of the logits at the start, over that of reordered neurons"
    doubled = "twice as many copies: the same against the smaller mixture"
    return {
        Claim("upcycle", copy, 2.0): distance(four_experts, bench.dense) / unit,
        Claim("upcycle", doubled, 2.0): distance(eight_experts, four_experts) / unit,
    }


def measure_upcycling(bench: Workbench) -> Measurements:
    """An upcycled model learns more than its source, and than a dense model of the same cost."""

    def loss_after_training(start: Snapshot) -> float:
        return bench.loss(bench.fit(start.build(), bench.num_steps, data_key="go on"))

    dense_loss = loss_after_training(bench.dense)
    moe_loss = loss_after_training(upcycle(bench.dense, 4, seed=bench.seed))
    # Two experts that are both chosen are a dense layer of twice the width, with the FLOPs of the
    # mixture. The noise lets its halves diverge, as those of a wide layer would.
    wide_loss = loss_after_training(upcycle(bench.dense, 2, noise=0.02, seed=bench.seed))

    over_dense = f"upcycled over dense after {bench.num_steps} equal steps: loss ratio"
    over_wide = "upcycled over iso-FLOP dense: loss ratio"
    return {
        Claim("upcycle", over_dense, 0.995): moe_loss / dense_loss,
        Claim("upcycle", over_wide, 1.0): moe_loss / wide_loss,
    }


def measure_soups(bench: Workbench) -> Measurements:
    """A greedy soup is no worse than its best ingredient, even on text that did not select it."""
    states = []
    for index, lr in enumerate((1e-3, 2e-3, 3e-3)):
        tuned = bench.fit(bench.dense.build(), bench.num_steps, data_key=f"soup {index}", lr=lr)
        states.append(tuned.state)
    selection_texts = {name: text[: len(text) // 2] for name, text in bench.held_out.items()}
    test_texts = {name: text[len(text) // 2 :] for name, text in bench.held_out.items()}

    def loss(state: StateDict, texts: dict[str, bytes]) -> float:
        model = Snapshot(bench.dense.config, state).build()
        return compute_mean_loss(model, texts, SEQ_LEN, bench.num_windows // 2)

    soup = select_greedy_soup(states, lambda state: loss(state, selection_texts))
    best_loss = min(loss(state, test_texts) for state in states)

    over_best = "greedy soup over its best ingredient, separate text: loss ratio"
    return {
        Claim("merge", over_best, 1.002): loss(soup.state, test_texts) / best_loss,
        Claim("merge", "ingredients of the soup", 2.0, is_lower_bound=True): len(soup.ingredients),
    }


def measure_mixture(bench: Workbench) -> Measurements:
    """A mixture learns more than a dense model with the same cost per token."""
    config = make_config(SHAPE | {"num_experts": 8, "moe_intermediate_size": 128})
    moe = bench.fit(build_model(config, bench.seed), 2 * bench.num_steps, data_key="all")
    relation = "8 experts, 2 of half the width chosen, over dense at equal steps: loss ratio"
    return {Claim("moe", relation, 1.0): bench.loss(moe) / bench.loss(bench.dense)}


EXPERIMENTS: Experiments = {
    "exactness": measure_exactness,
    "upcycling": measure_upcycling,
    "soups": measure_soups,
    "mixture": measure_mixture,
}


if __name__ == "__main__":
    raise SystemExit(main(EXPERIMENTS, __doc__))
