"""Keeps what a training loop logs within the bounds of a message."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import SupportsFloat

from decentra.protocol.bounds import MAX_METRICS, MAX_NAME_CHARS, NamedValues, loss_or_none


def with_metrics(logged: NamedValues, metrics: Mapping[str, SupportsFloat]) -> NamedValues:
    """Returns the newest value of each metric. See `Swarm.log`."""
    newest = dict(logged)
    for given_name, given_value in metrics.items():
        name = "".join(filter(str.isprintable, given_name))[:MAX_NAME_CHARS]
        value = loss_or_none(float(given_value))
        if value is None:
            newest.pop(name, None)
        elif name in newest or len(newest) < MAX_METRICS:
            newest[name] = value
        else:
            warnings.warn(
                f"a run shows only the first {MAX_METRICS} metrics that a peer logs", stacklevel=1
            )
    return tuple(newest.items())
