"""Tells visitors of the web page what a run trains, and what a machine needs."""

from decentra.config import Manifest, RunKind
from decentra.devices.feasibility import least_memory
from decentra.devices.forecast import (
    describe_hourly_traffic,
    describe_round_traffic,
    describe_traffic,
    forecast_resources,
)
from decentra.errors import without_invites
from decentra.protocol.run_state import RunState
from decentra.protocol.stages import describe_limits
from decentra.runs.descriptions import base_model_name, describe_task
from decentra.runtime.units import format_bytes, format_count, format_gib, pluralise

INSTALLATION_BYTES = 7e9  # a virtual environment with the CUDA build of torch

Facts = list[tuple[str, str]]  # titles and texts


def describe_run(manifest: Manifest, state: RunState) -> Facts:
    """Returns the run's task, model, data, budget, licence and organiser, as far as it has them."""
    task = describe_task(manifest, _without_revision(base_model_name(manifest)))
    budget = describe_limits(state.stage.spec.stop) if manifest.stop.has_budget else ""
    if manifest.stop.epochs is not None:
        budget = f"{pluralise(manifest.stop.epochs, 'epoch')} over each peer's data"
    if state.staged:
        budget = f"{describe_limits(state.stage.spec.stop)} in stage {state.stage.spec.number}"
    facts = {
        "Task": task[0].upper() + task[1:],
        "Model": _describe_model(manifest),
        "Data": _describe_data(manifest, state),
        "Budget": budget,
        "Licence": manifest.chosen_licence or "",
        "Organiser": without_invites(manifest.organiser),
    }
    return [(title, text) for title, text in facts.items() if text not in ("", "unknown")]


def _without_revision(hub_name: str) -> str:
    return hub_name.partition("@")[0]


def _describe_model(manifest: Manifest) -> str:
    size = manifest.model.size
    num_trained = size.trainable_dense + size.trainable_experts
    num_parameters = max(num_trained, size.dense_parameters + size.expert_parameters)
    text = f"{format_count(num_parameters)} parameters"
    if manifest.model.num_experts > 1:
        text += f", a mixture of {manifest.model.num_experts} experts"
    if num_trained < num_parameters:
        text += f"; {format_count(num_trained)} parameters are trained"
    return text


def _describe_data(manifest: Manifest, state: RunState) -> str:
    dataset = state.dataset
    if dataset is None:
        return "Each peer's own"
    source = dataset.source if dataset.is_url else _without_revision(dataset.source)
    name = f"{source} ({dataset.config})" if dataset.config else source
    alternative = ", or each peer's own" if manifest.allow_own_data else ""
    return f"{name}, {dataset.num_rows:,} rows{alternative}"


def describe_needs(manifest: Manifest, state: RunState, time_left_s: float | None) -> Facts:
    """Returns the least that a trainer's machine and link must offer."""
    forecast = forecast_resources(manifest)
    from_hub = "" if manifest.hub is None else ", plus the base model"
    facts = []
    if manifest.kind is RunKind.RECIPE:
        least = least_memory(manifest)
        facts += [
            ("GPU", f"{format_gib(least.device_bytes)} or more. A CPU works, but slowly"),
            ("Memory", f"{format_gib(least.host_bytes)} or more"),
        ]
    installation = f"about {INSTALLATION_BYTES / 1e9:.0f} GB for the installation"
    return [
        *facts,
        ("Disk", f"Up to {format_bytes(forecast['disk_bytes'])}{from_hub}, and {installation}"),
        ("Download", f"Up to {format_bytes(forecast['late_download_bytes'])} at first{from_hub}"),
        ("Traffic", f"{_describe_traffic(manifest, state, time_left_s)}. No open port is needed"),
    ]


def _describe_traffic(manifest: Manifest, state: RunState, time_left_s: float | None) -> str:
    """Returns a peer's traffic per round and per hour. Some runs only know their pace later."""
    forecast = forecast_resources(manifest)
    parts = [describe_round_traffic(manifest)]
    num_rounds_left = state.estimate_rounds_left()
    if time_left_s and num_rounds_left:
        parts.append(describe_hourly_traffic(manifest, time_left_s / num_rounds_left))
    elif manifest.rounds.min_interval_s:
        parts.append(describe_hourly_traffic(manifest))
    else:
        parts.append("the traffic per hour depends on how fast the peers train")
    if "total_up_bytes" in forecast:
        total = describe_traffic(forecast["total_up_bytes"], forecast["total_down_bytes"])
        parts.append(f"{total} in the whole run")
    return "; ".join(parts)
