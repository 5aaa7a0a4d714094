"""Plans a new run in one pass, from its preset, its model and its links.

Each step sets what the organiser has left open, and reads only the results of earlier steps:

| step | follows from | code |
|---|---|---|
| experts per peer | a GPU's memory; for an adapter, the uplink | `shares` |
| codecs | the links | `link_codecs` |
| interval, senders and timeout | the links and the host's CPU | `devices.round_defaults` |
| batch size, learning rate and budget | the model and the length of a round | `scaling` |
| outer step | the codecs and the steps of a round | `_outer_settings`, `outer_step` |

The result is the run's manifest, which the forecasts then read. This module writes no files.
"""

from dataclasses import dataclass, field, replace
from typing import Any

from decentra.config import ADAPTER, Manifest, ModelSize, Settings, merge_settings, parse_config
from decentra.config.manifest import Mode
from decentra.config.sections import MAX_PEERS, OuterSpec, PlacementSpec
from decentra.deltas.compression.codec import SPARSE_CODECS
from decentra.devices import round_defaults
from decentra.devices.forecast import round_costs
from decentra.devices.round_costs import RoundCosts
from decentra.runs.creating import defaults, link_codecs, scaling, shares
from decentra.runs.creating.defaults import Task
from decentra.runs.creating.initial_checkpoint import InitialWeights, PlannedRun, add_layout
from decentra.runs.creating.run_toml import check_fit_mode
from decentra.runs.outer_optimizer import load_outer_optimizer


@dataclass(frozen=True)
class Request:
    """What the organiser asks for.

    Attributes:
        task: What the peers train.
        given: The organiser's settings.
        preset: The defaults for this task and mode.
        checked: Both, validated. It has no model yet, and is never stored.
        recorded: Defaults that come with the model, such as its licence.
    """

    task: Task
    given: Settings
    preset: Settings
    checked: Manifest
    recorded: Settings = field(default_factory=dict)

    def with_defaults(self, *settings: Settings) -> Request:
        """Returns the request with further defaults that come with the model."""
        return replace(self, recorded=merge_settings(self.recorded, *settings))

    def with_overrides(self, *settings: Settings) -> Request:
        """Returns the request with settings that the model dictates."""
        return replace(self, given=merge_settings(self.given, *settings))

    def merge(self, *planned: Settings) -> dict[str, Any]:
        """Returns all settings. The organiser's take precedence over the planned ones."""
        return merge_settings(self.preset, self.recorded, *planned, self.given)


def make_request(task: Task, default_mode: Mode, given: Settings) -> Request:
    """Selects the preset and validates the settings, so that a mistake costs no download.

    Raises:
        ConfigError: If a setting is invalid, or does not apply in the run's mode.
    """
    mode: Mode = "sync" if given.get("mode", default_mode) == "sync" else "async"
    if mode == "sync" and "stop" in given:  # Its budget cannot be unlimited.
        stop = {key: value for key, value in given["stop"].items() if value is not None}
        given = {**given, "stop": stop}
    preset = defaults.get_preset(task, mode, given)
    if task is Task.ADAPTER:
        preset = {**preset, "files": {ADAPTER: ()}}
    checked = parse_config(Manifest, merge_settings(preset, given), "init")
    check_fit_mode(given, mode)
    return Request(task, given, preset, checked)


def plan_run(
    request: Request,
    weights: InitialWeights,
    size: ModelSize,
    model: scaling.ModelScale | None = None,
) -> PlannedRun:
    """Returns the manifest and the layout of a new run.

    Args:
        request: The organiser's settings and the preset.
        weights: The initial weights, of which only the shapes are read.
        size: The model size.
        model: In pretraining, the dimensions for the scaling laws.

    Raises:
        ConfigError: If the settings are incompatible with the model.
    """
    known = _with_model(request, weights, size)
    num_experts = shares.choose_share(known, request.given, model)
    costs = replace(
        round_costs(known),
        share=(num_experts or known.experts_per_peer) / weights.num_experts,
        has_guests=_judges_guests(known),
    )

    costs = link_codecs.choose_codecs(request.task, known, request.given, costs, model)
    costs = replace(costs, min_interval_s=round_defaults.choose_interval_s(known, costs))
    if not known.is_sync:
        costs = replace(costs, num_senders=round_defaults.choose_num_senders(known, costs))

    planned = merge_settings(
        {"placement": {"experts_per_peer": num_experts} if num_experts else {}},
        _round_settings(known, costs),
        scaling.pretraining_settings(model, known, request.given, costs) if model else {},
        _outer_settings(request, known, costs),
        {"model": known.model.model_dump(include={"layout", "num_experts", "size"})},
    )
    manifest = parse_config(Manifest, request.merge(planned), "init")
    return add_layout(_with_outer_options(manifest), weights, size)


def _with_model(request: Request, weights: InitialWeights, size: ModelSize) -> Manifest:
    """Returns what is known before planning: the checked settings, and the model's sizes."""
    settings = request.merge()
    placement = parse_config(PlacementSpec, settings["placement"], "init: placement")
    changes = {"placement": placement, "sft": settings["sft"]}
    return add_layout(request.checked.model_copy(update=changes), weights, size).manifest


def _judges_guests(known: Manifest) -> bool:
    outer = known.outer
    if "judges_guests" in outer.model_fields_set:
        return outer.judges_guests
    has_common_data = known.dataset is not None and not known.allow_own_data
    return has_common_data and outer.clipping and not known.placement.has_fixed_shares


def _round_settings(known: Manifest, costs: RoundCosts) -> Settings:
    """Returns the settings that give a round these costs."""
    codecs = costs.codecs
    num_slots = max(known.admission.max_peers, min(known.stop.peers or 0, MAX_PEERS))
    return {
        "codec": {
            "name": codecs.deltas,
            "updates": codecs.updates,
            "min_trainers": codecs.min_trainers,
        },
        "rounds": {
            "min_interval_s": costs.min_interval_s,
            "max_senders": None if known.is_sync else costs.num_senders,
            "straggler_timeout_s": round_defaults.choose_straggler_timeout_s(known, costs),
        },
        "outer": {"judges_guests": costs.has_guests},
        "admission": {"max_peers": num_slots},
    }


def _outer_settings(request: Request, known: Manifest, costs: RoundCosts) -> Settings:
    """Returns the hyperparameters of the preset's outer optimizer that depend on the plan."""
    if known.is_sync or "outer" not in request.preset:
        return {}
    if request.task is Task.ADAPTER and not known.has_experts:
        # With the sum of the deltas, it would learn slightly faster but forget much more.
        return {"outer": {"lr": 1}}
    outer: dict[str, Any] = {}
    codecs = costs.codecs
    if request.task is Task.PRETRAINING and codecs.deltas not in SPARSE_CODECS:
        outer["lr"] = defaults.DENSE_OUTER_LR
    if request.task is Task.PRETRAINING and (codecs.updates or codecs.deltas) in SPARSE_CODECS:
        outer["options"] = {"momentum": defaults.SPARSE_UPDATE_MOMENTUM}
    return {"outer": outer}


def _with_outer_options(manifest: Manifest) -> Manifest:
    """Records the outer optimizer's own defaults, so that a later release cannot change them."""
    options = load_outer_optimizer(manifest).model_dump()
    outer = manifest.outer.model_dump() | {"lr": options.pop("lr"), "options": options}
    return manifest.model_copy(update={"outer": parse_config(OuterSpec, outer, "init")})
