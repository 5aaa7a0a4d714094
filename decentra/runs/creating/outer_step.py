"""Adapts asynchronous pretraining's outer step, and its learning rate, to the length of a round.

`adaptive_nesterov` applies up to lr / (1 - momentum) times the mean delta, its *gain*. A crowd
overshoots with the full gain if rounds are short. It then learns faster with a lower gain, and an
inner learning rate that is higher by the same factor. Fewer than seven trainers reach neither gain,
so their steps keep their size.

`tests/bench/links_search.txt` has the measurements, which cover Muon from scratch. The settings
were chosen with updates that arrive a quarter of a round late. At 0.7 rounds, a momentum of 0.7
with an outer rate of 1 is 1 % better. This module performs no I/O.
"""

import math
from dataclasses import dataclass

from decentra.config import Manifest, Settings
from decentra.deltas.compression.codec import SPARSE_CODECS
from decentra.deltas.outer.encoding import DENSEST_SPARSE_CODEC
from decentra.deltas.outer.optimizers import BUILT_IN, GAIN_EXPONENT, AdaptiveNesterov
from decentra.devices.round_costs import RoundCosts

SHORT_ROUND_STEPS, LONG_ROUND_STEPS = 5, 100
SHORT_ROUND = AdaptiveNesterov(lr=1.2, momentum=0.6)
LONG_ROUND = AdaptiveNesterov()
MAX_CROWD_SIZE = 16  # The learning rate stops growing at the largest crowd that was benchmarked.


@dataclass(frozen=True)
class OuterStep:
    """The settings for one length of a round.

    Attributes:
        outer: The settings of the outer optimizer that differ from its defaults.
        lr_factor: Multiplies the inner learning rate.
    """

    outer: Settings
    lr_factor: float = 1.0


def plan_outer_step(request: Manifest, costs: RoundCosts, round_steps: float) -> OuterStep:
    """Returns the outer optimizer's settings for rounds of `round_steps` local steps.

    If the organiser sets a higher outer gain, the increase of the inner learning rate is reduced
    to compensate.
    """
    is_benchmarked = request.inner.optimizer == "muon" and not request.model.is_pretrained
    if not is_benchmarked or BUILT_IN.get(request.outer.optimizer) is not AdaptiveNesterov:
        return OuterStep({})
    codecs = costs.codecs
    has_sparse_updates = (codecs.updates or codecs.deltas) in SPARSE_CODECS
    if codecs.deltas != DENSEST_SPARSE_CODEC or has_sparse_updates:
        return OuterStep({})  # Sparser packets defer most of each step, and need the full gain.

    span = math.log(LONG_ROUND_STEPS / SHORT_ROUND_STEPS)
    position = min(max(math.log(round_steps / SHORT_ROUND_STEPS) / span, 0.0), 1.0)

    def interpolate(short: float, long: float) -> float:
        return round(short + position * (long - short), 2)

    lr = interpolate(SHORT_ROUND.lr, LONG_ROUND.lr)
    momentum = interpolate(SHORT_ROUND.momentum, LONG_ROUND.momentum)
    num_trainers = min(costs.share * costs.num_peers, costs.num_senders, MAX_CROWD_SIZE)
    given = request.outer.options.get("momentum")
    given_momentum = given if isinstance(given, float | int) else momentum
    inverse_gain = min((1 - momentum) / lr, (1 - given_momentum) / (request.outer.lr or lr))
    lr_factor = max(1.0, num_trainers**GAIN_EXPONENT * inverse_gain)
    return OuterStep({"lr": lr, "options": {"momentum": momentum}}, lr_factor)
