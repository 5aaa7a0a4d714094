"""One model for several budgets, relation by relation: a model that learned to answer after fewer
layers.

    python -m tests.acceptance.adaptive --json [--seeds 1,2,3] [--steps 200]

Rows as in ``tests.acceptance.modularity``, but a threshold is what is wished for, whether or not it
is reached: tests/bench/LOG.md says what stands in the way.
"""

from __future__ import annotations

from decentra.config import ModelSpec
from decentra.hf.convert import parameter_shapes
from decentra.model.decoder import build_model
from decentra.modular.parts import with_layers
from decentra.workshop.looking import mean
from tests.acceptance.modularity import DENSE, DOMAINS, Found, Story, Topics, main


def budgets(story: Story) -> Found:
    """Next to the same model that was not trained for them."""
    shape = DENSE.model_dump() | {
        "num_layers": 4,
        "num_experts": 4,
        "num_experts_per_token": 2,
        "expert_hidden_size": 128,
    }
    found: dict[tuple[bool, int], float] = {}
    for is_elastic in (False, True):
        spec = ModelSpec(**shape | {"elastic": is_elastic})
        state = story.fit(
            build_model(spec, story.seed), DOMAINS, 6 * story.steps, "all"
        )  # a model that learned little loses little when it is cut
        for num_layers in (4, 2):
            smaller = with_layers(spec, num_layers)
            found[is_elastic, num_layers] = mean(
                story.loss({name: state[name] for name in parameter_shapes(smaller)}, smaller)
            )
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
