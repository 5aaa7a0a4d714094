"""Describes a run's model and the resources that it needs, for `init`, `show` and `host`.

All figures are estimates computed from the manifest. In a synchronous run, every round waits for
all peers, and `num_sync_rounds` is the number of rounds. In a mixture-of-experts run, a peer's
share is the subset of the experts that it trains.
"""

from collections.abc import Mapping

from decentra.config import Manifest, RunKind, bytes_per_s
from decentra.config.manifest import MODE_DESCRIPTIONS
from decentra.config.resolve import resolve
from decentra.devices.feasibility import least_memory, training_s
from decentra.devices.forecast import (
    NOTABLE_SPEEDUP,
    describe_crowd,
    describe_hourly_traffic,
    describe_round_traffic,
    describe_traffic,
    describe_writes,
    expected_peers,
    forecast_resources,
    round_costs,
)
from decentra.devices.plan import possible_bits
from decentra.devices.run_forecast import RunForecast, forecast_run, host_traffic
from decentra.errors import ConfigError
from decentra.protocol.coordination.progress_tracker import DEFAULT_PEERS
from decentra.protocol.exposure import CONSEQUENCE, MIN_PEERS
from decentra.protocol.placement import num_needed_members
from decentra.protocol.stages import describe_limits
from decentra.runs.descriptions import base_model_name, describe_task
from decentra.runtime.units import (
    format_bytes,
    format_count,
    format_duration,
    format_gib,
    pluralise,
)
lazy from decentra.devices.plan import PlanRequest, fitting_share, plan_device
lazy from decentra.devices.survey import read_machine


def describe_model(manifest: Manifest, base: str | None = None) -> str:
    """Returns a description of the training task and the trainable parameter counts.

    Args:
        manifest: The run's configuration.
        base: The display name of the pretrained model. Defaults to `base_model_name`.
    """
    sizes = manifest.model.size
    num_trained = sizes.trainable_dense + sizes.trainable_experts
    task = describe_task(manifest, base or base_model_name(manifest))
    text = f"{task}: {format_count(num_trained)} parameters are trained"
    num_experts = manifest.model.num_experts
    if num_experts == 1:
        return text

    num_local = (
        sizes.trainable_dense + sizes.trainable_experts * manifest.experts_per_peer // num_experts
    )
    share = f"{manifest.experts_per_peer} of {num_experts} experts"
    if manifest.placement.fills_memory:
        return f"{text}. A peer trains what fits its memory, typically {share}"
    text += f". A peer trains {share}, {format_count(num_local)} parameters"
    if manifest.placement.has_fixed_shares:
        peers = pluralise(manifest.placement.num_shares or 1, "peer")
        text += f", with a fixed assignment; the run expects {peers}"
    return text


def describe_requirements(manifest: Manifest) -> dict[str, str]:
    """Returns the resource requirements of a peer and of the host, as table rows."""
    forecast = forecast_resources(manifest)
    rows = {"mode": MODE_DESCRIPTIONS[manifest.mode], "budget": describe_budget(manifest)}
    if manifest.kind is not RunKind.CUSTOM:
        rows["this machine"] = describe_fit(manifest)
        rows["memory"] = _describe_memory(manifest)
    if manifest.is_pretraining:
        rows["batch size"] = _describe_step(manifest)
    from_hub = "" if manifest.hub is None else ", plus the base model from the Hub"
    download_bytes = forecast["first_download_bytes"]
    duration = format_duration(max(1, download_bytes / bytes_per_s(manifest.rounds.up)))
    download = f"{format_bytes(download_bytes)}, {duration} at {manifest.rounds.up}{from_hub}"
    late_bytes = forecast["late_download_bytes"]
    if late_bytes > download_bytes:
        download += f"; up to {format_bytes(late_bytes)} for a peer that joins after round 1"
    disk = f"up to {format_bytes(forecast['disk_bytes'])}"
    if forecast["optimizer_disk_bytes"]:
        disk += f" ({format_bytes(forecast['optimizer_disk_bytes'])} of it for the optimizer)"
    return rows | {
        "disk": f"{disk}{from_hub}",
        "first download": download,
        "rounds": _describe_rounds(manifest),
        "codecs": _describe_codecs(manifest),
        "traffic": _describe_traffic(manifest, forecast),
        "host's memory": format_gib(forecast["host_memory_bytes"]),
        "host's disk": _describe_host_disk(manifest, forecast),
        "host's uplink": describe_host_uplink(manifest),
        **({"host's traffic": total} if (total := describe_host_traffic(manifest)) else {}),
        **describe_costs(manifest),
        **({"guests": members} if (members := describe_members(manifest)) else {}),
        **describe_plan(manifest),
    }


def describe_plan(manifest: Manifest) -> dict[str, str]:
    """Returns table rows with the estimated length of an asynchronous pretraining run."""
    run = forecast_run(manifest)
    if run is None:
        return {}
    costs = round_costs(manifest)
    rows = {
        "plan": f"with {pluralise(costs.num_peers, 'peer')} on gaming GPUs, {_describe_run(run)}",
        "bottleneck": _describe_bottleneck(manifest, run),
    }
    fallback = forecast_run(manifest, costs.with_few_members())
    if fallback is not None and fallback != run:
        rows["plan"] += f". With fewer than {describe_crowd(manifest)}, {_describe_run(fallback)}"
    return rows


def _describe_run(run: RunForecast) -> str:
    passes = "" if run.num_passes is None else f", or {run.num_passes:,.2f} epochs"
    return (
        f"about {run.num_rounds:,} rounds of {run.round_s:,.1f} s "
        f"and {run.round_steps:,.0f} steps: {format_count(run.num_tokens)} tokens{passes}, "
        f"in {format_duration(max(1, run.duration_s))}"
    )


def _describe_bottleneck(manifest: Manifest, run: RunForecast) -> str:
    """Returns what keeps the rounds from being shorter, and the setting that describes it."""
    costs = round_costs(manifest)
    if round(run.round_steps * costs.rounds_per_cycle) <= manifest.rounds.inner_steps:
        return "the peers' steps (rounds.inner_steps)"
    if costs.cycle_s == costs.host_upload_s:
        return "the host's uplink (--host-upload)"
    if costs.cycle_s == costs.host_cpu_s:
        return "the host's CPU (--host-cores)"
    if costs.cycle_s > NOTABLE_SPEEDUP * max(costs.peer_upload_s, costs.peer_download_s):
        return "the interval between rounds (rounds.min_interval_s)"
    return "the peers' links (--upload)"


def describe_members(manifest: Manifest) -> str:
    """Returns how many members a run needs for guests, or "" if it does not judge guests."""
    count = num_needed_members(resolve(manifest))
    if count is None or manifest.accepts_own_data:
        return ""
    return f"a public invite needs {count} members online, such as peers with a personal invite"


def describe_host_traffic(manifest: Manifest) -> str:
    """Returns the host's traffic in the whole run, or "" if the run's length is unknown."""
    traffic = host_traffic(manifest)
    if not traffic:
        return ""
    return (
        f"{format_bytes(traffic['host_total_up_bytes'])} up and "
        f"{format_bytes(traffic['host_total_down_bytes'])} down in all, without open ports"
    )


def plan_estimates(manifest: Manifest) -> dict[str, float | None]:
    """Returns the figures of `describe_plan` for `--json`.

    For runs without an estimate, the result contains only the configured number of rounds.
    """
    run = forecast_run(manifest)
    if run is None:
        return {"planned_rounds": manifest.stop.rounds, **host_traffic(manifest)}
    return {
        **host_traffic(manifest),
        "planned_rounds": run.num_rounds,
        "planned_round_s": run.round_s,
        "planned_round_steps": run.round_steps,
        "planned_tokens": run.num_tokens,
        "planned_passes": run.num_passes,
        "planned_duration_s": run.duration_s,
    }


def describe_costs(manifest: Manifest) -> dict[str, str]:
    """Returns table rows with the run's estimated durations and disk write volumes."""
    forecast = forecast_resources(manifest)
    costs = round_costs(manifest)
    num_peers = costs.num_peers
    peers = pluralise(num_peers, "peer")
    uplink = f"uplink at {manifest.rounds.host_uplink}"
    download_s = forecast["late_download_s"]
    rows = {
        "round time": (
            f"{_format_estimate(forecast['shortest_round_s'])} or more with {peers} and no open "
            f"ports; the host's CPU needs {_format_estimate(forecast['host_cpu_s_per_round'])}, "
            f"and its {uplink} needs {_format_estimate(costs.host_upload_s)}; a peer's download "
            f"needs {_format_estimate(costs.peer_download_s)}"
        ),
        "late join": (
            f"a new peer downloads up to {format_bytes(forecast['late_download_bytes'])}, "
            f"which takes {_format_estimate(download_s)} on the host's {uplink}; "
            f"{_format_estimate(num_peers * download_s)} for {peers}"
        ),
        "disk writes": _describe_writes(
            manifest, forecast["written_bytes_per_round"], forecast["mappable_bytes"]
        ),
        "host's disk writes": _describe_writes(
            manifest, forecast["host_written_bytes_per_round"], forecast["host_mappable_bytes"]
        ),
    }
    if duration_s := training_s(manifest):
        rows["training time"] = f"{_format_estimate(duration_s)} or more on {num_peers} gaming GPUs"
    return rows


def _format_estimate(duration_s: float) -> str:
    return f"about {format_duration(duration_s)}" if duration_s >= 1 else f"{duration_s:.1f} s"


def _describe_writes(manifest: Manifest, round_bytes: float, mappable_bytes: float) -> str:
    text = describe_writes(manifest, round_bytes)
    if not mappable_bytes:
        return text
    return (
        f"{text}; {describe_writes(manifest, round_bytes + mappable_bytes)} without "
        f"{format_gib(mappable_bytes)} of free memory for other peers' experts"
    )


def describe_budget(manifest: Manifest) -> str:
    """Returns a description of the training budget and the number of peers needed to start."""
    stop = manifest.stop
    text = describe_limits(stop)
    if stop.epochs is not None:
        epochs = pluralise(stop.epochs, "epoch")
        text = f"{epochs} over each peer's rows, in {pluralise(stop.num_sync_rounds, 'round')}"
        if manifest.repeats_rows:
            num_rows = manifest.min_epoch_rows
            text += f"; a peer with fewer than {num_rows} rows repeats them to fill each epoch"
    if (stop.peers or 1) > 1:
        text += f"; the run waits for {stop.peers} peers before it starts (init --peers)"
    elif manifest.is_sync and stop.peers is None:
        text += (
            f"; the run waits for the peers named in 'host --invite' (default: any {DEFAULT_PEERS})"
        )
    return text


def describe_host_uplink(manifest: Manifest) -> str:
    """Returns a description of the host's upload traffic for the expected number of trainers."""
    costs = round_costs(manifest)
    forecast = forecast_resources(manifest)
    update_bytes = forecast["host_up_bytes_per_round"]
    text = f"{format_bytes(update_bytes)} per round to each peer"
    if manifest.is_sync:
        text += f", {format_bytes(forecast['total_down_bytes'])} per peer over the whole run"
    elif costs.min_interval_s:
        mbit_per_s = 8 * costs.host_cycle_bytes / costs.peer_limit_s / 1e6
        peers = pluralise(costs.num_peers, "peer")
        text += f", up to {mbit_per_s:.1f} Mbit/s for {peers}"
    return f"{text}; less if peers have open ports"


def _describe_memory(manifest: Manifest) -> str:
    least = least_memory(manifest)
    model = manifest.model
    precision = ""
    if model.size.possible_bits or model.bits:
        (bits,) = possible_bits(model.size, model.bits, has_accelerator=True)
        precision = f" and frozen weights in {bits} bits"
    return (
        f"a GPU with at least {format_gib(least.device_bytes)}, and "
        f"{format_gib(least.host_bytes)} of main memory, for rows of {manifest.max_length} tokens"
        f"{precision}. More memory makes training faster, and 'join' uses what it finds"
    )


def describe_fit(manifest: Manifest) -> str:
    """Returns a description of whether this machine can train on full-length sequences."""
    machine = read_machine()
    try:
        num_experts = fitting_share(machine, manifest, PlanRequest())
        plan = plan_device(machine, manifest, PlanRequest(num_experts=num_experts))
    except ConfigError as error:
        return f"cannot train this model: {error}"
    text = f"can train this model on {', '.join(plan.devices)}"
    if manifest.is_adapter or manifest.has_experts:
        text += f", with frozen weights in {plan.workload.bits} bits"
    if num_experts != manifest.experts_per_peer:
        text += f" and {num_experts} of {manifest.model.num_experts} experts"
    return text


def _describe_step(manifest: Manifest) -> str:
    num_micro_batches = int((manifest.sft or {}).get("gradient_accumulation_steps") or 1)
    return (
        f"{manifest.batch_size * num_micro_batches} sequences of {manifest.max_length} tokens "
        f"per peer, with a learning rate of {manifest.inner_lr or 0:g}"
    )


def patience_warning(manifest: Manifest) -> str:
    """Returns a warning if `--patience` can leave fewer than three peers in a round, or ""."""
    # It takes a majority to continue: both of two peers, and three of four.
    if manifest.stop.patience_s is None or manifest.stop.peers not in (None, MIN_PEERS):
        return ""
    return (
        f"with --patience, a run of three peers continues with two if one is absent. {CONSEQUENCE}"
    )


def _describe_rounds(manifest: Manifest) -> str:
    stop = manifest.stop
    if manifest.is_sync:
        text = (
            f"each covers 1/{stop.num_sync_rounds} of every peer's steps and waits for the slowest "
            "peer; the run waits for an offline peer until 'decentra excuse' skips it"
        )
        if stop.patience_s is not None:
            text += f", or for {format_duration(stop.patience_s)} if most peers are present"
        if warning := patience_warning(manifest):
            text += f"; {warning}"
        return text
    rounds = manifest.rounds
    text = f"every {rounds.inner_steps} steps"
    if rounds.min_interval_s:
        text = f"at least {rounds.min_interval_s:g} s apart (init --upload)"
        if forecast_run(manifest) is None:  # Otherwise, the plan has the number of steps.
            text += f", and after at least {pluralise(rounds.inner_steps, 'step')}"
    if round_costs(manifest).rounds_per_cycle > 1:
        sample_size = resolve(manifest).pacing.sample_size
        text += f"; {sample_size} of the {expected_peers(manifest)} peers send in each"
    return text


def _describe_codecs(manifest: Manifest) -> str:
    codec = manifest.codec
    experts = "" if codec.experts is None else f" ({codec.experts} for experts)"
    updates = codec.updates or "the same"
    text = f"{manifest.codec_name} for the peers' deltas{experts}, and {updates} for updates"
    fallback = round_costs(manifest).with_few_members().codecs
    if fallback == resolve(manifest).codecs:
        return text
    return f"{text}; {fallback.deltas} for deltas with fewer than {describe_crowd(manifest)}"


def _describe_host_disk(manifest: Manifest, forecast: Mapping[str, float]) -> str:
    text = f"up to {format_bytes(forecast['host_disk_bytes'])}"
    if not manifest.is_sync:
        return text
    num_rounds = manifest.stop.num_sync_rounds
    kept_fraction = forecast["history_bytes"] / forecast["total_down_bytes"]
    retained = (
        "all" if kept_fraction == 1 else f"about the first {int(kept_fraction * num_rounds)} of"
    )
    return (
        f"{text}, with {format_bytes(forecast['history_bytes'])} for the history of {retained} "
        f"{num_rounds} rounds. Even after 'resume', the history is at most "
        f"{format_bytes(manifest.rounds.history_bytes)} (rounds.history_bytes)"
    )


def _describe_traffic(manifest: Manifest, forecast: Mapping[str, float]) -> str:
    text = describe_round_traffic(manifest)
    if "total_up_bytes" in forecast:
        total = describe_traffic(forecast["total_up_bytes"], forecast["total_down_bytes"])
        text += f"; {total} in total, with the higher-precision last round"
    elif manifest.rounds.min_interval_s:
        text += f"; {describe_hourly_traffic(manifest)}"
    return f"{text}; a peer with an open port also forwards updates to other peers"
