"""Draws the plots of `docs/benchmarks.md` from the figures of the benchmarks."""

from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure

from decentra.devices.forecast import FLOPS_PER_TOKEN_AND_PARAMETER, GPU_FLOPS_PER_S

SIZE_INCHES = (7, 3.4)
# The model of `peers/fineweb-edu.toml` on a gaming GPU, for which budgets are shown as links.
EXAMPLE = frozendict(
    parameters=110e6, active_parameters=44e6, step_tokens=32_768, flops_per_s=GPU_FLOPS_PER_S
)


def link_mbit(bytes_per_step: float, links: dict[str, Any]) -> float:
    """Returns the Mbit/s with which `EXAMPLE` transfers as many bytes per step and parameter."""
    token_flops = FLOPS_PER_TOKEN_AND_PARAMETER * EXAMPLE["active_parameters"]
    step_s = EXAMPLE["step_tokens"] * token_flops / EXAMPLE["flops_per_s"]
    return 8e-6 * bytes_per_step * EXAMPLE["parameters"] / links["num_parameters"] / step_s


def plot_links(figures: dict[str, Any]) -> Figure:
    """Plots each method's speed-up with 16 peers, by the upload bandwidth."""
    figure = Figure(SIZE_INCHES, layout="constrained")
    axes = figure.subplots()
    links = figures["links"]
    budgets = links["by_peers"]["16"]
    mbits = [link_mbit(rows["decentra"]["up_bytes_per_step"], links) for rows in budgets]
    for name, style in zip(budgets[0], ("o-", "s--", "^--"), strict=False):
        axes.plot(mbits, [rows[name]["speedup"] for rows in budgets], style, label=name)
    ceilings = {f"{name}, no limit": row["speedup"] for name, row in links["ceilings"].items()}
    for label, speedup in (ceilings or {"linear speed-up": 16}).items():
        axes.axhline(speedup, linestyle=":", color="grey")
        place = {"xytext": (0, 3), "textcoords": "offset points", "color": "dimgrey"}
        axes.annotate(label, (mbits[0], speedup), **place)
    axes.set(xscale="log", yscale="log", ylabel="speed-up of 16 peers")
    axes.set_xlabel(f"upload in Mbit/s, scaled to {EXAMPLE['parameters'] / 1e6:.0f} M parameters")
    axes.set_xticks(mbits, [f"{mbit:.2g}" for mbit in mbits])
    ticks = [1, 2, 4, 8, 16]
    axes.set_yticks(ticks, map(str, ticks))
    axes.set_ylim(0.9, 22)
    axes.minorticks_off()
    axes.legend(frameon=False, loc="lower right")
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


def save(figure: Figure, path: Path) -> None:
    """Writes a picture whose bytes depend only on the figure. An SVG keeps its text as text."""
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": path.name}):
        figure.savefig(path, dpi=110, metadata={"Date": None})


# By the name of the picture: the benchmark whose figures it shows, and its function.
PLOTS = {
    "links.svg": ("pretraining", plot_links),
    "capacity.png": ("capacity", plot_capacity),
}
