"""Zeros and values down to the denormal ones give finite results in the whole learning rule.

Shapes: N elements of a fragment.
"""

from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from decentra.config import Manifest, parse_config
from decentra.config.sft import MIN_ADAM_EPSILON, check_shared_arguments
from decentra.deltas.compression.codec import CODECS
from decentra.deltas.compression.packet import decode_packet, encode_packet
from decentra.deltas.fragments.magnitude import Magnitude
from decentra.deltas.outer.inputs import RoundInfo, WeightedDelta
from decentra.deltas.outer.optimizers import BUILT_IN
from decentra.ids import PeerId
from decentra.models.optimizer import make_optimizer
from decentra.protocol.limits import MIN_RMS
from tests.support.merging import aggregator_of, only_round
from tests.support.training import ARGUMENTS, make_adamw
from tests.unit.deltas.compression.helpers import fragment_of, through_packet, vector

FRAGMENT = fragment_of({"embed.weight": (6, 4), "norm": (4,), "up.weight": (65, 64)})
SCALES = [0.0, *(10.0**exponent for exponent in range(-45, 1))]  # fp32 ends at 1.4e-45
CLIPPING_RULES = ("none", "history", "slices")
NEGLIGIBLE = 1e-36  # int2 has no zero, and its smallest level is below this


@st.composite
def tiny_vectors(draw: st.DrawFn) -> Tensor:
    """Draws dense and sparse vectors from few seeds, so that some agree or oppose each other."""
    scale = draw(st.sampled_from(SCALES)) * draw(st.sampled_from([1, -1]))
    values_N = vector(FRAGMENT.num_elements, draw(st.integers(0, 2)), scale)
    num_zeros = draw(st.sampled_from([0, 100, FRAGMENT.num_elements - 1]))
    values_N[:num_zeros] = 0
    return values_N


def assert_rounds_are_bounded(
    optimizer: str,
    rule: str,
    vectors: list[Tensor],
    codec: str = "fp32",
    learning_rate: float = 1e-3,
    limit: Magnitude | None = None,
) -> None:
    """Makes two rounds, so that the second has a state, a residual and a history."""
    rules = {
        "name": "test",
        "codec": {"name": codec},
        "outer": {"clipping": rule != "none"},
        "sft": {"learning_rate": learning_rate},
    }
    deltas = {}
    for index, values_N in enumerate(vectors):
        packet = encode_packet(FRAGMENT, values_N, codec)
        sent = decode_packet(packet, FRAGMENT)
        deltas[PeerId(f"peer-{index}")] = WeightedDelta(sent, tokens=(10,), packet=packet)
    info = RoundInfo(limit=limit)
    if rule == "slices":
        info = only_round(dict.fromkeys(deltas, 5), limit=limit)
    manifest = parse_config(Manifest, rules, "test")
    aggregator = aggregator_of(manifest, FRAGMENT, BUILT_IN[optimizer]())
    largest = max(float(values_N.abs().max()) for values_N in vectors)
    for _ in range(2):
        result = aggregator.reduce(deltas, info)
        update_N = decode_packet(result.update.packet, FRAGMENT).dense()
        assert update_N.abs().max() <= 100 * largest + NEGLIGIBLE
        state_SN = aggregator.state_dict()["optimizer"]
        assert state_SN is None or state_SN.isfinite().all()
        assert 0 <= result.update.step_fraction <= 1
        assert all(0 <= delta.kept(0) <= 1 for delta in result.deltas.values())


@pytest.mark.parametrize("codec", CODECS)
def test_every_codec_at_every_scale(codec: str) -> None:
    for scale in SCALES:
        values_N = vector(FRAGMENT.num_elements, 0, scale)
        decoded_N = through_packet(FRAGMENT, values_N, codec).dense()
        assert decoded_N.abs().max() <= 2 * values_N.abs().max() + NEGLIGIBLE, scale


@pytest.mark.slow_variants
@pytest.mark.parametrize("rule", CLIPPING_RULES)
@pytest.mark.parametrize("optimizer", BUILT_IN)
def test_every_outer_optimizer_and_clipping_rule_at_every_scale(optimizer: str, rule: str) -> None:
    for scale in SCALES:
        values_N = vector(FRAGMENT.num_elements, 0, scale)
        assert_rounds_are_bounded(optimizer, rule, [values_N, 2 * values_N, -values_N])


@pytest.mark.slow
@settings(max_examples=300)
@given(
    optimizer=st.sampled_from(list(BUILT_IN)),
    rule=st.sampled_from(CLIPPING_RULES),
    vectors=st.lists(tiny_vectors(), min_size=1, max_size=5),
    codec=st.sampled_from(list(CODECS)),
    learning_rate=st.sampled_from([1e-3, 1e-45, 0.0]),
    limit=st.sampled_from([None, Magnitude(MIN_RMS, MIN_RMS)]),
)
def test_rounds_of_deltas_with_different_scales(**arguments: Any) -> None:
    assert_rounds_are_bounded(**arguments)


@pytest.mark.parametrize("epsilon", [1e-8, MIN_ADAM_EPSILON])
@pytest.mark.parametrize("make", [make_adamw, make_optimizer])
def test_every_inner_optimizer_at_every_scale(make: Any, epsilon: float) -> None:
    arguments = ARGUMENTS | {"adam_epsilon": epsilon}
    for scale in SCALES:
        matrix = nn.Parameter(torch.zeros(40, 64))
        model = nn.ParameterDict({"hidden": matrix})
        optimizer = make(model, arguments)
        for step in range(4):
            matrix.grad = vector(matrix.numel(), step, scale).view_as(matrix)
            optimizer.step()
        assert matrix.abs().max() < 100 * arguments["learning_rate"], scale


def test_a_run_cannot_make_adam_divide_by_zero() -> None:
    with pytest.raises(ValueError, match="adam_epsilon"):
        check_shared_arguments({"adam_epsilon": 0.0})
