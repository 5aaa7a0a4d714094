"""Draws the plots of `docs/benchmarks.md` from the figures of the benchmarks."""

from __future__ import annotations

from typing import Any

from matplotlib.figure import Figure

SIZE_INCHES = (7, 3.4)
MAX_SHOWN_LOSS = 1.9


def plot_pretraining(figures: dict[str, Any]) -> Figure:
    """Plots the losses of the swarm and its rivals by their steps."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    row = figures["rows"][0]
    axes.plot(*zip(*row["curve"], strict=True), label="decentra")
    for name, rival in row["rivals"].items():
        axes.plot(*zip(*rival["curve"], strict=True), "--", label=name)
    axes.set(xlabel="steps of each machine", ylabel="held-out loss, nats per byte")
    axes.set_ylim(top=MAX_SHOWN_LOSS)
    axes.legend(frameon=False)
    return figure


def plot_scaling(figures: dict[str, Any]) -> Figure:
    """Plots the speed-up over one machine by the number of peers."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    scaling = figures["scaling"]
    speedups = {1: 1.0} | {
        int(peers): value for peers, value in scaling["speedup_by_peers"].items()
    }
    axes.plot(list(speedups), list(speedups), ":", color="grey", label="linear")
    axes.plot(list(speedups), list(speedups.values()), "o-", label="decentra")
    axes.plot(16, scaling["parallel_speedup"], "^", label="data parallelism")
    axes.plot(16, scaling["diloco_speedup"], "s", label="DiLoCo")
    axes.plot(16, scaling["mixed_speedup"], "D", label="decentra, 4 fast and 12 slow peers")
    axes.set(xscale="log", yscale="log", xlabel="peers", ylabel="speed-up over one machine")
    ticks = [1, 2, 4, 8, 16, 32]
    axes.set_xticks(ticks, map(str, ticks))
    axes.set_yticks(ticks, map(str, ticks))
    axes.minorticks_off()
    axes.legend(frameon=False)
    return figure


def plot_capacity(figures: dict[str, Any]) -> Figure:
    """Plots the final loss of each arm by the length of its run."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    model = figures["model"]
    num_experts = model["num_experts"]
    labels = {
        "control_loss": f"a smaller model: each peer trains all {model['num_control_experts']}",
        "loss": f"shares: each peer trains {model['num_own']} of {num_experts}",
        "ceiling_loss": f"with more memory: each peer trains all {num_experts}",
    }
    by_tokens = {row["num_tokens"] / model["num_parameters"]: row for row in figures["lengths"]}
    for key, label in labels.items():
        losses = {tokens: row[key] for tokens, row in by_tokens.items() if row[key] is not None}
        axes.plot(list(losses), list(losses.values()), "o-", label=label)
    axes.set(xscale="log", ylabel="held-out loss, nats per byte")
    axes.set(xlabel=f"tokens of the run for each parameter of the model with {num_experts} experts")
    axes.set_xticks(list(by_tokens), [f"{tokens:.0f}" for tokens in by_tokens])
    axes.minorticks_off()
    axes.legend(frameon=False)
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


# By the name of the picture: the benchmark whose figures it shows, and its function.
PLOTS = {
    "pretraining": ("pretraining", plot_pretraining),
    "scaling": ("pretraining", plot_scaling),
    "capacity": ("capacity", plot_capacity),
    "federated": ("federated", plot_federated),
}
