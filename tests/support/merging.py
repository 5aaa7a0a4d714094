"""Builds aggregators, and the job of a reducer, without a running peer."""

from collections.abc import Mapping
from typing import Any

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.aggregator import Aggregator
from decentra.deltas.outer.encoding import EncodedUpdate
from decentra.deltas.outer.inputs import RoundInfo, SliceRound, WeightedDelta
from decentra.deltas.outer.optimizers import OuterOptimizer, make_outer_optimizer
from decentra.ids import PeerId
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta


def aggregator_of(
    manifest: Manifest, fragment: Fragment, optimizer: OuterOptimizer | None = None
) -> Aggregator:
    rules = resolve(manifest)
    optimizer = optimizer or make_outer_optimizer(rules.aggregation)
    return Aggregator(fragment, rules.aggregation, rules.codecs, optimizer)


def only_round(steps: Mapping[PeerId, int], **fields: Any) -> RoundInfo:
    """Returns a synchronous round that has all steps of these peers, but is not the last."""
    return RoundInfo(slices=SliceRound(steps, steps, num_rounds=1), **fields)


def job_of(
    manifest: Manifest, fragment: Fragment, deltas: Mapping[PeerId, ReceivedDelta]
) -> MergeJob:
    aggregator = aggregator_of(manifest, fragment)
    return MergeJob(aggregator, {}, RoundInfo(), start=1, reducer=PeerId("host"), deltas=deltas)


def unclipped_update(
    fragment: Fragment,
    manifest: Manifest,
    deltas: Mapping[PeerId, WeightedDelta],
    residual: bytes = b"",
    **fields: Any,
) -> EncodedUpdate:
    """Returns the update of deltas that count as they are, in a `RoundInfo` with these fields."""
    outer = manifest.outer.model_copy(update={"clipping": False})
    aggregator = aggregator_of(manifest.model_copy(update={"outer": outer}), fragment)
    aggregator.load_state_dict({"carry": residual})
    return aggregator.reduce(deltas, RoundInfo(**fields)).update
