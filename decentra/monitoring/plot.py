"""Plots loss curves as text. The plotting library is imported only when a plot is drawn."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import cycle
from statistics import median_low

from decentra.config import Manifest, RunKind
from decentra.monitoring.evaluations import loss_unit
from decentra.monitoring.history import Curve, RunCurves

WIDTH = 78  # in characters
HEIGHT = 16  # in lines
MIN_LOSS_CAP = 25.0  # twice the loss of guessing among 250,000 tokens
MINUTE_S = 60.0
HOUR_S = 3600.0
DAY_S = 86_400.0
_MARKERS = "ox+*#@%&"


@dataclass(frozen=True)
class _Axis:
    start: float  # the Unix time or the round at zero
    unit: float
    label: str


def plot_curves(manifest: Manifest, curves: RunCurves) -> str:
    """Returns plots of the training loss and, if there are any, of the evaluations."""
    unit = loss_unit(manifest)
    in_unit = f" ({unit})" if unit else ""
    labels = sorted({*curves.training, *curves.held_out, *curves.forgetting})
    markers = dict(zip(labels, cycle(_MARKERS)))
    max_loss = _max_loss(manifest, curves.training)
    by_round = _Axis(start=0.0, unit=1.0, label="round")

    plots = [(f"training loss{in_unit}", curves.training, _time_axis(curves.training))]
    if curves.held_out:
        plots.append((f"held-out loss{in_unit}", curves.held_out, by_round))
    if curves.forgetting:
        title = f"loss on general text above the base model's{in_unit}"
        plots.append((title, curves.forgetting, by_round))
    drawn = [_plot(title, lines, axis, markers, max_loss) for title, lines, axis in plots]
    return "\n".join([*drawn, *_legend_lines(markers, WIDTH)])


def _max_loss(manifest: Manifest, curves: Mapping[str, Curve]) -> float:
    """Returns where losses are cut off. A peer that diverges or lies must not flatten the rest."""
    if manifest.kind is RunKind.PRETRAIN:
        return 2 * math.log(manifest.model.size.vocab_size)  # twice the loss of guessing
    first_losses = [abs(curve[0][1]) for curve in curves.values()]
    return max(MIN_LOSS_CAP, 4 * median_low(first_losses or [0.0]))


def _plot(
    title: str,
    curves: Mapping[str, Curve],
    axis: _Axis,
    markers: Mapping[str, str],
    max_loss: float,
) -> str:
    import plotext

    plotext.clear_figure()
    plotext.theme("clear")
    plotext.plotsize(WIDTH, HEIGHT)
    for label, curve in curves.items():
        positions = [(position - axis.start) / axis.unit for position, _ in curve]
        losses = [min(max(loss, -max_loss), max_loss) for _, loss in curve]
        plotext.plot(positions, losses, marker=markers[label])
    plotext.title(title)
    plotext.xlabel(axis.label)
    return str(plotext.uncolorize(plotext.build())).rstrip()


def _legend_lines(markers: Mapping[str, str], width: int) -> list[str]:
    lines = [""]
    for label, marker in markers.items():
        item = f"{marker} {label}"
        if lines[-1] and len(lines[-1]) + len(item) > width:
            lines.append("")
        lines[-1] += f"{item}   "
    return [line.rstrip() for line in lines]


def _time_axis(curves: Mapping[str, Curve]) -> _Axis:
    times_s: list[float] = []
    for curve in curves.values():
        times_s += [time_s for time_s, _ in curve]
    if not times_s:
        return _Axis(start=0.0, unit=1.0, label="no peer has trained yet")

    start_s = min(times_s)
    span_s = max(times_s) - start_s
    since = f"since {datetime.fromtimestamp(start_s, UTC):%Y-%m-%d %H:%M} UTC"
    if span_s <= 5 * MINUTE_S:
        return _Axis(start_s, 1.0, f"seconds {since}")
    if span_s <= 3 * HOUR_S:
        return _Axis(start_s, MINUTE_S, f"minutes {since}")
    if span_s <= 4 * DAY_S:
        return _Axis(start_s, HOUR_S, f"hours {since}")
    return _Axis(start_s, DAY_S, f"days {since}")
