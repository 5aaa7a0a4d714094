"""Measures how well a model that was trained with early exits serves a smaller compute budget.

    python -m tests.acceptance.adaptive --json [--seeds 1,2,3] [--steps 200]

Unlike in `tests.acceptance.modularity`, each threshold is a goal that may not have been reached.
tests/bench/LOG.md says what stands in the way.
"""

from __future__ import annotations

from decentra.models.scratch import build_model, make_config
from decentra.models.slicing import slice_config
from tests.acceptance.harness import (
    SHAPE,
    Claim,
    Experiments,
    Measurements,
    Snapshot,
    Workbench,
    main,
)

NUM_LAYERS = 4


def measure_budgets(bench: Workbench) -> Measurements:
    """Compares a model that was trained with early exits with one that was not."""
    changes = {"num_hidden_layers": NUM_LAYERS, "num_experts": 4, "moe_intermediate_size": 128}
    config = make_config(SHAPE | changes)
    num_steps = 6 * bench.num_steps  # a model that learned little loses little when it is cut

    def full_and_half_losses(*, elastic: bool) -> tuple[float, float]:
        model = build_model(config, bench.seed)
        full = bench.fit(model, num_steps, data_key="all", elastic=elastic)
        half = Snapshot(slice_config(config, NUM_LAYERS // 2), full.state)
        return bench.loss(full), bench.loss(half)

    plain_full, plain_half = full_and_half_losses(elastic=False)
    elastic_full, elastic_half = full_and_half_losses(elastic=True)

    full_model = "the whole model, trained for smaller budgets over not: loss ratio"
    half_model = "half of the layers: the same"
    half_over_full = "half of the layers over the whole model: loss ratio"
    return {
        Claim("budget", full_model, 1.02): elastic_full / plain_full,
        Claim("budget", half_model, 0.9): elastic_half / plain_half,
        Claim("budget", half_over_full, 1.03): elastic_half / elastic_full,
    }


EXPERIMENTS: Experiments = {"budgets": measure_budgets}


if __name__ == "__main__":
    raise SystemExit(main(EXPERIMENTS, __doc__))
