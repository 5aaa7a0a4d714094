"""Loss curves as text for the terminal. Data in, picture out; imports its plotting library only
when asked to draw.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import cycle

from decentra.config import Manifest

Curve = Sequence[tuple[float, float]]  # (Unix time, loss in nats)

_UNITS = (
    ("seconds", 1.0, 300.0),
    ("minutes", 60.0, 3 * 3600.0),
    ("hours", 3600.0, 4 * 86400.0),
    ("days", 86400.0, math.inf),
)
_LETTERS = "ox+*#@%&"


def loss_text(
    manifest: Manifest, curves: Mapping[str, Curve], width: int = 78, height: int = 16
) -> str:
    """Losses of peers over time. The legend is below the plot, where it covers no curve."""
    import plotext

    plotext.clear_figure()
    plotext.theme("clear")
    plotext.plotsize(width, height)
    start, scale, label = _time_axis(curves)
    markers = dict(zip(curves, cycle(_LETTERS)))
    for name, curve in curves.items():
        plotext.plot(*_points(manifest, curve, start, scale), marker=markers[name])
    plotext.title(_loss_label(manifest))
    plotext.xlabel(label)
    legend = [""]
    for entry in (f"{marker} {name}" for name, marker in markers.items()):
        if legend[-1] and len(legend[-1]) + len(entry) > width:
            legend.append("")
        legend[-1] += f"{entry}   "
    return "\n".join((plotext.uncolorize(plotext.build()).rstrip(), *map(str.rstrip, legend)))


def _points(
    manifest: Manifest, curve: Curve, start: float, scale: float
) -> tuple[list[float], list[float]]:
    """In units of the time axis. Losses end at twice that of guessing: one peer that diverged, or
    lies, must not flatten the others' curves.
    """
    most = 2 * math.log(manifest.model.size.vocab_size)
    return [(t - start) / scale for t, _ in curve], [min(max(loss, 0.0), most) for _, loss in curve]


def _loss_label(manifest: Manifest) -> str:
    return f"loss (nats per {'byte' if manifest.data.tokenizer is None else 'token'})"


def _time_axis(curves: Mapping[str, Curve]) -> tuple[float, float, str]:
    """(Unix time of zero, seconds of one unit, label)."""
    times = [t for curve in curves.values() for t, _ in curve]
    if not times:
        return 0.0, 1.0, "no peer has trained yet"
    start, span = min(times), max(times) - min(times)
    name, scale = next((name, scale) for name, scale, most in _UNITS if span <= most)
    return start, scale, f"{name} since {datetime.fromtimestamp(start, UTC):%Y-%m-%d %H:%M} UTC"
