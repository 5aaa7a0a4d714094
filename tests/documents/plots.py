"""Draws the plots of `docs/benchmarks.md` from the figures of the benchmarks."""

from __future__ import annotations

from typing import Any

from matplotlib.figure import Figure

SIZE_INCHES = (7, 3.4)
MAX_SHOWN_LOSS = 1.9


def plot_pretraining(figures: dict[str, Any]) -> Figure:
    """Plots the final loss by the steps of a round, and the curves of the shorter rounds."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    by_round, by_step = figure.subplots(ncols=2)
    rows = figures["rows"]
    round_steps = [row["diloco_inner_steps"] for row in rows]
    by_round.plot(round_steps, [row["loss"] for row in rows], "o-", label="decentra")
    by_step.plot(*zip(*rows[0]["curve"], strict=True))
    for name, rival in rows[0]["rivals"].items():
        losses = [row["rivals"][name]["loss"] for row in rows]
        by_round.plot(round_steps, losses, "o--", label=name)
        by_step.plot(*zip(*rival["curve"], strict=True), "--")
    by_round.set(xlabel="steps in a round of DiLoCo", ylabel="held-out loss, nats per byte")
    by_round.set_xticks(round_steps)
    by_step.set(xlabel=f"steps of each machine, with {round_steps[0]} in a round")
    by_step.set_ylim(top=MAX_SHOWN_LOSS)
    figure.legend(loc="outside upper center", ncols=4, frameon=False)
    return figure


def plot_federated(figures: dict[str, Any]) -> Figure:
    """Plots each loop's lead over FedAvg, with its standard error."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    cells = figures["cells"]
    names = [f"{cell['name']} ({cell['steps_per_round']:.0f})" for cell in cells]
    leads = [100 * (cell["accuracy"] - cell["fedavg_accuracy"]) for cell in cells]
    errors = [100 * cell["standard_error"] for cell in cells]
    axes.axvline(0, color="grey")
    axes.errorbar(leads, names, xerr=errors, fmt="o")
    axes.invert_yaxis()
    axes.tick_params(axis="y", labelsize=8)
    axes.set(xlabel="points of accuracy above FedAvg", ylabel="loop (steps in a round)")
    return figure


PLOTS = {"pretraining": plot_pretraining, "federated": plot_federated}
