"""Builds the job of a reducer without a running peer."""

from __future__ import annotations

from collections.abc import Mapping

from decentra.config import Manifest
from decentra.deltas.fragments.layout import Fragment
from decentra.deltas.outer.clipping import Clipper
from decentra.ids import PeerId
from decentra.peer.reducing.merge import MergeJob, ReceivedDelta


def job_of(
    manifest: Manifest, fragment: Fragment, deltas: Mapping[PeerId, ReceivedDelta]
) -> MergeJob:
    """Returns the job of a first round without a limit, in which all trainers have sent."""
    return MergeJob(
        manifest=manifest,
        fragment=fragment,
        start=1,
        reducer=PeerId("host"),
        deltas=deltas,
        trainers=tuple(deltas),
        takes_turns=False,
        limit=None,
        residual=b"",
        clipper=Clipper(fragment, manifest.outer.max_weight),
        slices=None,
        is_stopping=False,
    )
