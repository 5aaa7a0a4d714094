"""Chooses a new run's round interval, number of senders and timeout from the cost model."""

from decimal import ROUND_DOWN, Context

from decentra.config import Manifest
from decentra.config.resolve import MAX_DELTAS_PER_SAMPLE, MIN_SAMPLE_SIZE
from decentra.config.sections import MAX_SENDERS
from decentra.deltas.outer.encoding import DENSE_CODEC
from decentra.devices.forecast import GPU_MIN_STEP_S, NOTABLE_DELAY_S
from decentra.devices.round_costs import DOWNLOAD_UPLOAD_RATIO, RoundCosts

# Trainers are sampled only if their deltas would lengthen a round by more than this factor, because
# sampling multiplies the number of updates that the host computes and sends.
MAX_SENDER_SLOWDOWN = 2


def choose_interval_s(request: Manifest, costs: RoundCosts) -> float:
    """Returns `rounds.min_interval_s`.

    The number of rounds decides how fast a crowd pretrains, so its interval is only the time of a
    delta's upload. Other runs have a budget in rounds, so shorter rounds would make them train
    less. Their peers use half of their uplink, even if they are reducers.
    """
    if request.rounds.min_interval_s is not None:
        return request.rounds.min_interval_s
    if request.is_sync:
        return 0.0
    if request.is_pretraining:
        return float(Context(prec=2, rounding=ROUND_DOWN).create_decimal(costs.peer_upload_s))
    return round(2 * _reducer_upload_s(request, costs), 1)


def choose_num_senders(request: Manifest, costs: RoundCosts) -> int:
    """Returns `rounds.max_senders`, the number of deltas that the host can handle in a round.

    The baseline is a round without the work per delta. The deltas may lengthen it by the factor
    `MAX_SENDER_SLOWDOWN`, or by `NOTABLE_DELAY_S` if that is more.
    """
    if request.rounds.max_senders is not None:
        return request.rounds.max_senders
    transfer_s = max(costs.host_upload_s, costs.peer_download_s) / costs.rounds_per_cycle
    steps_s = request.rounds.inner_steps * GPU_MIN_STEP_S
    baseline_s = max(costs.min_interval_s, steps_s, transfer_s, costs.update_cpu_s)
    allowed_s = max(MAX_SENDER_SLOWDOWN * baseline_s, baseline_s + NOTABLE_DELAY_S)

    receive_s = costs.delta_bytes / (DOWNLOAD_UPLOAD_RATIO * costs.host_bytes_per_s)
    load_per_delta = max(
        receive_s / allowed_s,
        costs.delta_cpu_s / (allowed_s - costs.update_cpu_s),
        len(request.initial_checkpoint) / MAX_DELTAS_PER_SAMPLE,
        1 / MAX_SENDERS,
    )
    return max(MIN_SAMPLE_SIZE, int(1 / load_per_delta))


def choose_straggler_timeout_s(request: Manifest, costs: RoundCosts) -> float:
    """Returns a `rounds.straggler_timeout_s` that allows for the slowest upload.

    Unless `codec.error_decay` is set, that is the last round's, which uses a dense codec to flush
    the error-feedback residual.
    """
    last_round = costs.with_deltas(DENSE_CODEC, DENSE_CODEC).with_updates(None)
    upload_s = max(2 * _reducer_upload_s(request, costs), _reducer_upload_s(request, last_round))
    return max(request.rounds.straggler_timeout_s, round(upload_s, 1))


def _reducer_upload_s(request: Manifest, costs: RoundCosts) -> float:
    """Returns the longest time for which a peer uploads in a round when it also acts as a reducer.

    Parameters that all peers train cost about one delta plus one update, as in a reduce-scatter
    followed by an all-gather. An expert with a single owner costs no delta, because the owner is
    also its reducer. The owner instead uploads one copy of the update per recipient.
    """
    expert_bytes = costs.expert_bytes + costs.expert_update_bytes
    if request.placement.has_fixed_shares:
        num_owners = max(1.0, costs.num_peers * costs.share)
        expert_bytes = (1 - 1 / num_owners) * costs.expert_bytes
        # Each update is sent to the other peers and to the host.
        expert_bytes += costs.expert_update_bytes * costs.num_peers / num_owners
    num_bytes = costs.dense_bytes + costs.dense_update_bytes + costs.share * expert_bytes
    return num_bytes / costs.peer_bytes_per_s
