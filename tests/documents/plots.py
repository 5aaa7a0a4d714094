"""Draws the plots of `docs/benchmarks.md` from the figures of the benchmarks."""

from __future__ import annotations

from typing import Any

from matplotlib.figure import Figure

SIZE_INCHES = (7, 3.4)
MAX_SHOWN_LOSS = 2.6


def plot_sooner(figures: dict[str, Any]) -> Figure:
    """Plots the loss over seconds, for one machine with each batch size and for the faster link."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()

    def draw(curve: Any, batch_size: str, **style: Any) -> None:
        num_steps, losses = zip(*curve, strict=True)
        step_s = figures["step_s"][batch_size]
        axes.plot([step_s * int(steps) for steps in num_steps], losses, **style)

    for index, (name, curve) in enumerate(figures["others"].items()):
        _, batch_size, _ = name.split()
        label = None if index else "1 machine, several batch sizes"
        draw(curve, batch_size, color="silver", label=label)
    for row in figures["rows"]:
        if row["line"] == figures["rows"][0]["line"]:
            label = f"{row['peers']} machines, {row['line']}"
            draw(row["loss_at"].items(), str(figures["peer_batch_size"]), label=label)
    axes.set(xlabel="seconds of training", ylabel="held-out loss, nats per byte")
    axes.set_ylim(top=MAX_SHOWN_LOSS)
    axes.legend(frameon=False)
    return figure


PLOTS = {"sooner": plot_sooner}
