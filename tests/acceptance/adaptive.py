"""One model for several budgets, relation by relation: a model that learned to answer after fewer
layers.

    python -m tests.acceptance.adaptive --json [--seeds 1,2,3] [--steps 200]

Rows as in ``tests.acceptance.modularity``, but a threshold is what is wished for, whether or not it
is reached: tests/bench/LOG.md says what stands in the way.
"""

from __future__ import annotations

from decentra.models.parts import with_layers
from decentra.models.scratch import build_model, make_config
from decentra.tools.evaluate import mean
from tests.acceptance.modularity import DOMAINS, SHAPE, Found, Story, Topics, main


def budgets(story: Story) -> Found:
    """Next to the same model that was not trained for them."""
    changes = {"num_hidden_layers": 4, "num_experts": 4, "moe_intermediate_size": 128}
    config = make_config(SHAPE | changes)
    num_steps = 6 * story.steps  # a model that learned little loses little when it is cut
    found: dict[tuple[bool, int], float] = {}
    for is_elastic in (False, True):
        model = build_model(config, story.seed)
        state = story.fit(model, DOMAINS, num_steps, "all", elastic=is_elastic)
        for num_layers in (4, 2):
            found[is_elastic, num_layers] = mean(story.loss(state, with_layers(config, num_layers)))
    return [
        (
            "budget",
            "the whole model, trained for smaller budgets over not: loss ratio",
            found[True, 4] / found[False, 4],
            1.02,
            False,
        ),
        ("budget", "half of the layers: the same", found[True, 2] / found[False, 2], 0.9, False),
        (
            "budget",
            "half of the layers over the whole model: loss ratio",
            found[True, 2] / found[True, 4],
            1.03,
            False,
        ),
    ]


TOPICS: Topics = {"budgets": budgets}


if __name__ == "__main__":
    raise SystemExit(main(topics=TOPICS))
