"""Plots loss curves as text. The plotting library is imported only when a plot is drawn."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import cycle

from decentra.config import Manifest
from decentra.monitoring.history import Curve

MINUTE_S = 60.0
HOUR_S = 3600.0
DAY_S = 86_400.0
_MARKERS = "ox+*#@%&"


@dataclass(frozen=True)
class _TimeAxis:
    start_s: float  # the Unix time at zero
    unit_s: float
    label: str


def plot_losses(
    manifest: Manifest,
    curves: Mapping[str, Curve],
    width: int = 78,
    height: int = 16,
) -> str:
    """Returns a plot of losses over time, with the legend below it, where it covers no curve.

    Args:
        manifest: The run.
        curves: The curves by their label.
        width: In characters.
        height: In lines, without the legend.
    """
    import plotext

    axis = _time_axis(curves)
    markers = dict(zip(curves, cycle(_MARKERS)))
    # Twice the loss of guessing: a peer that diverges or lies must not flatten the other curves.
    max_loss = 2 * math.log(manifest.model.size.vocab_size)
    unit = "byte" if manifest.data.tokenizer is None else "token"

    plotext.clear_figure()
    plotext.theme("clear")
    plotext.plotsize(width, height)
    for label, curve in curves.items():
        times = [(time_s - axis.start_s) / axis.unit_s for time_s, _ in curve]
        losses = [min(max(loss, 0.0), max_loss) for _, loss in curve]
        plotext.plot(times, losses, marker=markers[label])
    plotext.title(f"loss (nats per {unit})")
    plotext.xlabel(axis.label)
    plot = plotext.uncolorize(plotext.build()).rstrip()
    return "\n".join([plot, *_legend_lines(markers, width)])


def _legend_lines(markers: Mapping[str, str], width: int) -> list[str]:
    lines = [""]
    for label, marker in markers.items():
        item = f"{marker} {label}"
        if lines[-1] and len(lines[-1]) + len(item) > width:
            lines.append("")
        lines[-1] += f"{item}   "
    return [line.rstrip() for line in lines]


def _time_axis(curves: Mapping[str, Curve]) -> _TimeAxis:
    times_s: list[float] = []
    for curve in curves.values():
        times_s += [time_s for time_s, _ in curve]
    if not times_s:
        return _TimeAxis(start_s=0.0, unit_s=1.0, label="no peer has trained yet")

    start_s = min(times_s)
    span_s = max(times_s) - start_s
    since = f"since {datetime.fromtimestamp(start_s, UTC):%Y-%m-%d %H:%M} UTC"
    if span_s <= 5 * MINUTE_S:
        return _TimeAxis(start_s, 1.0, f"seconds {since}")
    if span_s <= 3 * HOUR_S:
        return _TimeAxis(start_s, MINUTE_S, f"minutes {since}")
    if span_s <= 4 * DAY_S:
        return _TimeAxis(start_s, HOUR_S, f"hours {since}")
    return _TimeAxis(start_s, DAY_S, f"days {since}")
