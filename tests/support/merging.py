"""Builds the job of a reducer without a running peer."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from decentra.config import Manifest
from decentra.config.resolve import resolve
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.clipping import Clipper, WeightedDelta
from decentra.deltas.outer.encoding import EncodedUpdate
from decentra.deltas.outer.optimizers import make_outer_optimizer
from decentra.deltas.outer.round import Round, reduce_round
from decentra.ids import PeerId
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta


def round_of(manifest: Manifest, fragment: Fragment) -> Round:
    """Returns a first round without epochs and without a limit."""
    clipper = Clipper(fragment, manifest.outer.max_weight)
    rules = resolve(manifest)
    optimizer = make_outer_optimizer(rules.aggregation)
    return Round(rules.aggregation, rules.codecs, fragment, optimizer, clipper)


def job_of(
    manifest: Manifest, fragment: Fragment, deltas: Mapping[PeerId, ReceivedDelta]
) -> MergeJob:
    return MergeJob(round_of(manifest, fragment), start=1, reducer=PeerId("host"), deltas=deltas)


def unclipped_update(
    fragment: Fragment, manifest: Manifest, deltas: Mapping[PeerId, WeightedDelta], **fields: Any
) -> EncodedUpdate:
    """Returns the update of deltas that count as they are, in a `Round` with these fields."""
    outer = manifest.outer.model_copy(update={"clipping": False})
    current = round_of(manifest.model_copy(update={"outer": outer}), fragment)
    return reduce_round(replace(current, **fields), deltas).update
