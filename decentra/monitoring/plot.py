"""Plots loss curves as text. The plotting library is imported only when a plot is drawn."""

import math
from collections.abc import Mapping
from itertools import cycle
from statistics import median_low

lazy import plotext

from decentra.config import Manifest
from decentra.monitoring.evaluations import loss_unit
from decentra.monitoring.metrics import Curve, RunCurves

WIDTH = 78  # in characters
HEIGHT = 16  # in lines
MIN_LOSS_CAP = 25.0  # twice the loss of a uniform distribution over 250,000 tokens
_MARKERS = "ox+*#@%&"


def plot_curves(manifest: Manifest, curves: RunCurves) -> str:
    """Returns plots of the training loss and, if there are any, of the evaluations."""
    unit = loss_unit(manifest)
    unit_suffix = f" ({unit})" if unit else ""
    labels = sorted({label for lines in curves.values() for label in lines})
    markers = dict(zip(labels, cycle(_MARKERS)))
    training = curves.get("loss", {})
    max_loss = _max_loss(manifest, training)

    plots = [(f"training loss{unit_suffix}", training)]
    if "held_out_loss" in curves:
        plots.append((f"held-out loss{unit_suffix}", curves["held_out_loss"]))
    if "forgetting" in curves:
        title = f"loss on general text, relative to the base model{unit_suffix}"
        plots.append((title, curves["forgetting"]))
    rendered = [_plot(title, lines, markers, max_loss) for title, lines in plots]
    return "\n".join([*rendered, *_legend_lines(markers, WIDTH)])


def _max_loss(manifest: Manifest, curves: Mapping[str, Curve]) -> float:
    """Returns the value at which plotted losses are clipped.

    Without clipping, one diverging or dishonest peer would flatten all other curves.
    """
    if manifest.is_from_scratch:
        return 2 * math.log(manifest.model.size.vocab_size)  # twice the loss of uniform guessing
    first_losses = [abs(curve[0][1]) for curve in curves.values()]
    return max(MIN_LOSS_CAP, 4 * median_low(first_losses or [0.0]))


def _plot(
    title: str,
    curves: Mapping[str, Curve],
    markers: Mapping[str, str],
    max_loss: float,
) -> str:
    figure = plotext.figure
    figure.clear()
    figure.plot_size(WIDTH, HEIGHT)
    for label, curve in curves.items():
        positions = [position for position, _ in curve]
        losses = [min(max(loss, -max_loss), max_loss) for _, loss in curve]
        figure.draw(figure.signal(positions, losses, marker=markers[label]).lines())
    figure.title(title)
    figure.label("round" if curves else "no peer has trained yet")
    return str(figure.build().string(colorless=True)).rstrip()


def _legend_lines(markers: Mapping[str, str], width: int) -> list[str]:
    lines = [""]
    for label, marker in markers.items():
        item = f"{marker} {label}"
        if lines[-1] and len(lines[-1]) + len(item) > width:
            lines.append("")
        lines[-1] += f"{item}   "
    return [line.rstrip() for line in lines]
