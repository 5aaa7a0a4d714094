"""Chooses a new run's codecs from the bandwidth of its links. This module performs no I/O.

In async pretraining, the number of rounds decides how fast a crowd learns. Packets are therefore
denser only where that does not lengthen the round, and a faster link never gives fewer rounds.
"""

from dataclasses import replace

from decentra.config import CodecName, Manifest, RunKind, Settings
from decentra.config.resolve import MOMENTUM_OPTIMIZERS
from decentra.deltas.compression.codec import SPARSE_CODECS
from decentra.deltas.outer.encoding import DENSEST_SPARSE_CODEC
from decentra.devices.forecast import CROWD_SIZE
from decentra.devices.round_costs import RoundCosts
from decentra.runs.creating import scaling
from decentra.runs.creating.defaults import PRESETS, Task

MAX_ADAPTER_UPLOAD_S = 5.0  # Maximum upload time for an adapter's delta with a dense codec.
# Low-bit updates rely on later rounds to correct their quantization error. With fewer rounds than
# this, a custom training loop can end with several times the loss of FedAvg.
MIN_ROUNDS_FOR_COARSE_UPDATES = 7


def choose_codecs(
    task: Task,
    request: Manifest,
    given: Settings,
    costs: RoundCosts,
    model: scaling.ModelScale | None,
) -> RoundCosts:
    """Returns the costs of a round with the run's codecs.

    Args:
        task: What the peers train.
        request: The preset and the organiser's settings, with the model's sizes.
        given: The organiser's settings alone. Its codecs are kept.
        costs: The costs with the codecs of `request`.
        model: In pretraining, the dimensions for the scaling laws.
    """
    named = given.get("codec", {}).get("name")
    if model is not None and not request.is_sync:
        costs = replace(costs, num_senders=request.rounds.max_senders or costs.num_peers)
        steps_s = request.rounds.inner_steps * scaling.shortest_step_s(model, request, given)
        # Sparser packets save the host too little CPU time to be worth it.
        floor_s = max(steps_s, costs.host_cpu_s)
        costs = _with_pretraining_updates(request, costs, floor_s)
        return costs if named else _with_pretraining_deltas(request, costs, floor_s)

    deltas, updates = _fine_tuning_codecs(task, request, costs)
    if named not in (None, deltas):
        return costs
    return _with_deltas(request, costs, deltas).with_updates(request.codec.updates or updates)


def _with_deltas(request: Manifest, costs: RoundCosts, codec: CodecName) -> RoundCosts:
    return costs.with_deltas(codec, request.codec.experts or codec)


# ---------------------------------------------------------------- Async pretraining


def _first_of_fastest(choices: list[RoundCosts], floor_s: float) -> RoundCosts:
    """Returns the first choice with the shortest rounds, which take at least `floor_s` anyway."""
    return min(choices, key=lambda costs: max(floor_s, costs.cycle_s))


def _with_pretraining_updates(request: Manifest, costs: RoundCosts, floor_s: float) -> RoundCosts:
    """The mean of many sparse deltas is dense, so updates are never sparser than `topk512`."""
    deltas = costs.codecs.deltas
    # Without momentum, updates that are denser than the deltas make the peers overshoot.
    has_momentum = request.outer.optimizer in MOMENTUM_OPTIMIZERS
    if request.codec.updates or deltas not in SPARSE_CODECS or not has_momentum:
        return costs
    sparse: CodecName | None = None if deltas == DENSEST_SPARSE_CODEC else DENSEST_SPARSE_CODEC
    choices = [costs.with_updates("int2"), costs.with_updates(sparse)]
    return _first_of_fastest(choices, floor_s)


def _with_pretraining_deltas(request: Manifest, costs: RoundCosts, floor_s: float) -> RoundCosts:
    """Sparser deltas suit only a crowd that reads one dataset and receives dense updates.

    If the peers' data differs, longer rounds lose less. Most peers of an open run are guests, which
    do not count for `codec.min_trainers`.
    """
    is_crowd = costs.share * costs.num_peers >= CROWD_SIZE and request.admission.mode != "open"
    has_sparse_updates = (costs.codecs.updates or costs.codecs.deltas) in SPARSE_CODECS
    if not is_crowd or request.accepts_own_data or has_sparse_updates:
        return costs
    sparser = [_with_deltas(request, costs, codec) for codec in ("topk256", "topk128")]
    chosen = _first_of_fastest([costs, *sparser], floor_s)
    if chosen is costs or "min_trainers" in request.codec.model_fields_set:
        return chosen
    return replace(chosen, codecs=replace(chosen.codecs, min_trainers=CROWD_SIZE))


# ---------------------------------------------------------------- Other runs


def _fine_tuning_codecs(
    task: Task, request: Manifest, costs: RoundCosts
) -> tuple[CodecName, CodecName | None]:
    """Returns the default codecs of the deltas and the updates."""
    deltas: CodecName = PRESETS[task, request.mode]["codec"]["name"]
    if task is Task.ADAPTER and request.has_experts:
        # A sparse codec would leave part of each expert's change unsent on the peer that trains it.
        # The others would then train against expert weights that differ from the final model.
        deltas = "int2"
    elif task in (Task.ADAPTER, Task.CUSTOM_ADAPTER):
        affordable_bits = 8 * MAX_ADAPTER_UPLOAD_S * costs.peer_bytes_per_s
        bits_per_weight = affordable_bits / max(1, costs.num_dense + costs.num_in_experts)
        if bits_per_weight < 2 and not request.is_sync:
            return "topk128", "topk256"
        if bits_per_weight < 4:
            deltas = "int2"
    is_short = request.is_sync and request.stop.num_sync_rounds < MIN_ROUNDS_FOR_COARSE_UPDATES
    return deltas, "int8" if is_short and request.kind is RunKind.CUSTOM else None
