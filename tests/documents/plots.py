"""Draws the plots of `docs/benchmarks.md` from the figures of the benchmarks."""

from typing import Any

from matplotlib.figure import Figure

SIZE_INCHES = (7, 3.4)
MAX_SHOWN_LOSS = 1.9


def plot_pretraining(figures: dict[str, Any]) -> Figure:
    """Plots the losses of decentra and its baselines by their steps."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    row = figures["rows"][0]
    axes.plot(*zip(*row["curve"], strict=True), label="decentra")
    for name, rival in row["rivals"].items():
        axes.plot(*zip(*rival["curve"], strict=True), "--", label=name)
    axes.set(xlabel="steps per machine", ylabel="held-out loss, nats per byte")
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
    axes.plot(16, scaling["slow_links_speedup"], "P", label="decentra, slow uplinks")
    axes.plot(16, scaling["home_host_speedup"], "v", label="decentra, slow uplinks and host")
    axes.plot(16, scaling["mixed_speedup"], "D", label="decentra, 4 fast and 12 slow peers")
    axes.set(xscale="log", yscale="log", xlabel="peers", ylabel="speed-up over one machine")
    ticks = [1, 2, 4, 8, 16, 32]
    axes.set_xticks(ticks, map(str, ticks))
    axes.set_yticks(ticks, map(str, ticks))
    axes.minorticks_off()
    axes.legend(frameon=False)
    return figure


def plot_capacity(figures: dict[str, Any]) -> Figure:
    """Plots the final loss with expert subsets and with the smaller model, by the tokens."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    model = figures["model"]
    num_experts = model["num_experts"]
    num_control_experts = model["num_control_experts"]
    labels = {
        "control_loss": f"smaller model: each peer trains all {num_control_experts} experts",
        "loss": f"expert subsets: each peer trains {model['num_own']} of {num_experts} experts",
    }
    runs = figures["lengths"]
    million_tokens = [run["num_tokens"] / 1e6 for run in runs]
    for key, label in labels.items():
        axes.plot(million_tokens, [run[key] for run in runs], "o-", label=label)
    axes.set(xscale="log", xlabel="training tokens", ylabel="held-out loss, nats per byte")
    axes.set_xticks(million_tokens, [f"{tokens:.0f} M" for tokens in million_tokens])
    axes.minorticks_off()
    axes.legend(frameon=False)
    return figure


# By the name of the picture: the benchmark whose figures it shows, and its function.
PLOTS = {
    "pretraining": ("pretraining", plot_pretraining),
    "scaling": ("pretraining", plot_scaling),
    "capacity": ("capacity", plot_capacity),
}
