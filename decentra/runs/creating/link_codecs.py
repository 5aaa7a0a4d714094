"""Chooses the codecs of an async pretraining run from the bandwidth of its links.

If enough peers read one public dataset, many rounds with sparse deltas give a lower loss than few
rounds with dense ones, for the same upload. A round may therefore take 100 steps, and a hundredth
of the token budget. Deltas get the densest codec that the peers can upload in that time. The mean
of many sparse deltas is dense, so updates get `int2` if the host can send that in time, and are
never sparser than `topk512`.

The inputs come from the manifest. This module performs no I/O.
"""

from typing import Final

from decentra.config import CodecName, CodecSpec, Manifest
from decentra.config.resolve import MOMENTUM_OPTIMIZERS
from decentra.deltas.compression.codec import SPARSE_CODECS
from decentra.deltas.outer.encoding import DENSEST_SPARSE_CODEC
from decentra.devices import forecast, round_defaults
from decentra.devices.feasibility import MAX_ROUND_S
from decentra.devices.forecast import NOTABLE_SPEEDUP
from decentra.devices.run_forecast import forecast_run
from decentra.runs.creating import scaling
from decentra.runtime.units import format_duration

SPARSE_DELTAS: Final[tuple[CodecName, ...]] = ("topk512", "topk256", "topk128")
# The deltas of few peers must be dense, or the shared weights fall far behind the peers' own.
MIN_PEERS_FOR_SPARSER_DELTAS = 8
DENSE_UPDATES: Final = "int2"
MAX_SLOWDOWN = 1.02  # Rounds count as equally long up to this ratio.
# Peers train during transfers. Within this time they take at most 50 steps, which is in the range
# that the defaults are tuned for, so shorter rounds are not worth sparser packets.
SHORT_ROUND_S = 1.0

FAST_HOST = frozendict(host_up="1gbit", host_cores=forecast.MAX_HOST_THREADS)  # a rented server
DERIVED_ROUND_SETTINGS = frozendict(min_interval_s=None, max_senders=None)
NOTABLE_SAVING_S = 600.0
MIN_PEERS_FOR_DENSE_ADVICE = 8  # The mean of fewer sparse deltas loses little in a sparse update.


def choose_codecs(manifest: Manifest, given: CodecSpec) -> Manifest:
    """Returns the manifest with the default codecs, and with the round settings that follow.

    Args:
        manifest: A manifest with the model's sizes. Round settings that it has are kept.
        given: The codecs that the organiser chose, which are kept.
    """
    delta_choices = _delta_choices(manifest) if given.name is None else (given.name,)
    if given.updates or delta_choices[0] not in SPARSE_CODECS:
        update_choices: tuple[CodecName | None, ...] = (given.updates,)
    elif manifest.outer.optimizer in MOMENTUM_OPTIMIZERS:
        update_choices = (DENSE_UPDATES, DENSEST_SPARSE_CODEC)
    else:  # Without momentum, updates that are denser than the deltas make the peers overshoot.
        update_choices = (None,)

    def planned(deltas: CodecName, updates: CodecName | None) -> Manifest:
        explicit = given.updates or (None if updates == deltas else updates)
        return round_defaults.with_pace(forecast.with_codecs(manifest, deltas, explicit))

    fastest = planned(delta_choices[-1], update_choices[-1])
    allowed_s = max(
        _longest_round_s(manifest),
        MAX_SLOWDOWN * forecast.shortest_round_s(fastest),
        manifest.rounds.inner_steps * forecast.GPU_MIN_STEP_S,
        SHORT_ROUND_S,
    )
    # Dense updates gain more than dense deltas, so they come first.
    plans = (planned(deltas, updates) for updates in update_choices for deltas in delta_choices)
    chosen = next(plan for plan in plans if forecast.shortest_round_s(plan) <= allowed_s)
    if chosen.codec_name == delta_choices[0]:
        return chosen
    codec = chosen.codec.model_copy(update={"min_trainers": MIN_PEERS_FOR_SPARSER_DELTAS})
    return chosen.model_copy(update={"codec": codec})


def _delta_choices(manifest: Manifest) -> tuple[CodecName, ...]:
    # If the peers' data differs, longer rounds lose less than sparser deltas. Most peers of an open
    # run are guests, which do not count for `codec.min_trainers`.
    share = manifest.experts_per_peer / manifest.model.num_experts
    is_crowd = share * forecast.expected_peers(manifest) >= MIN_PEERS_FOR_SPARSER_DELTAS
    is_suited = is_crowd and not manifest.accepts_own_data and manifest.admission.mode != "open"
    return SPARSE_DELTAS if is_suited else SPARSE_DELTAS[:1]


def describe_faster_host(manifest: Manifest) -> str:
    """Returns what a run would gain from a rented server as its host, or "" if that is little."""
    run = forecast_run(manifest)
    if run is None:
        return forecast.uplink_warning(manifest)

    def replanned(**changes: object) -> Manifest:
        rounds = manifest.rounds.model_copy(update={**DERIVED_ROUND_SETTINGS, **changes})
        return choose_codecs(manifest.model_copy(update={"rounds": rounds}), given)

    given = CodecSpec()
    default = replanned().codec
    is_default = (default.name, default.updates) == (manifest.codec.name, manifest.codec.updates)
    if not is_default:
        given = manifest.codec.model_copy(
            update={"updates": manifest.codec.updates or manifest.codec_name}
        )
    fast = replanned(**FAST_HOST)
    fast_run = forecast_run(fast)
    assert fast_run is not None
    gains = []
    saved_s = run.duration_s - fast_run.duration_s
    if saved_s >= NOTABLE_SAVING_S and run.duration_s >= NOTABLE_SPEEDUP * fast_run.duration_s:
        durations = map(format_duration, (fast_run.duration_s, run.duration_s))
        gains.append("take {} instead of {}".format(*durations))
    is_crowd = forecast.expected_peers(manifest) >= MIN_PEERS_FOR_DENSE_ADVICE
    if is_crowd and manifest.has_sparse_updates and not fast.has_sparse_updates:
        gains.append("send dense updates, which give a lower loss for the same tokens")
    if not gains:
        return ""
    options = f"--host-upload {fast.rounds.host_up} --host-cores {fast.rounds.host_cores}"
    return f"with a faster host ({options}), the run would {', and '.join(gains)}"


def _longest_round_s(manifest: Manifest) -> float:
    """Returns the time of the most steps in a round, at the batch size of the scaling laws."""
    size = manifest.model.size
    model = scaling.ModelScale(
        size.dense_parameters + size.expert_parameters, size.active_parameters, None
    )
    step_tokens = scaling.global_batch_tokens(model, manifest.stop.tokens or model.default_tokens)
    return min(forecast.compute_s(manifest, scaling.MAX_ROUND_STEPS * step_tokens), MAX_ROUND_S)
