"""Turns a stored manifest of any supported format into the `Rules` that the core follows.

Everything that the core does differently because of a run's format or recipe is decided here. So
is every difference between the modes that is only a value. This module performs no I/O.
"""

from decentra.config.expert_groups import even_shares
from decentra.config.formats import Feature, protocol_number
from decentra.config.manifest import Manifest, RunKind
from decentra.config.rules import (
    AdmissionRules,
    AggregationRules,
    CodecRules,
    ExpertRules,
    LimitRules,
    LinkRules,
    PacingRules,
    Rules,
    SliceRules,
    StageRules,
    TimeoutRules,
    WeightRules,
)
from decentra.config.sections import bytes_per_s
from decentra.config.stages import DEFAULT_SCHEDULER, StageSpec

# The built-in outer optimizers of async runs. The state of the stateful ones is stored in int8.
STATELESS_OPTIMIZERS = ("mean", "whitened_mean")
MOMENTUM_OPTIMIZERS = ("nesterov", "adaptive_nesterov")
# Muon's step relative to Adam's at the same learning rate. Only experts use nothing but Muon.
MUON_STEP_FRACTION = 1 / 3
MIN_SAMPLE_SIZE = 16  # No default for `rounds.max_senders` is lower than this.
# Bounds senders times fragments, and so the size of a round's messages and log entries.
MAX_DELTAS_PER_SAMPLE = 1 << 14


def resolve(manifest: Manifest) -> Rules:
    """Returns the rules of the run that a manifest describes. The manifest may be a draft."""
    rounds = manifest.rounds
    return Rules(
        name=manifest.name,
        protocol_number=protocol_number(manifest.format),
        is_sync=manifest.is_sync,
        admission=_admission(manifest),
        timeouts=TimeoutRules(rounds.heartbeat_s, rounds.lease_s, rounds.rollback_timeout_s),
        slices=_slices(manifest),
        pacing=_pacing(manifest),
        aggregation=_aggregation(manifest),
        limit=_limit(manifest),
        codecs=_codecs(manifest),
        experts=_experts(manifest),
        weights=_weights(manifest),
        links=_links(manifest),
        stages=_stages(manifest),
    )


def _admission(manifest: Manifest) -> AdmissionRules:
    return AdmissionRules(
        is_open=manifest.admission.mode == "open",
        max_peers=manifest.admission.max_peers,
        waits_for_trainers=manifest.is_sync or (manifest.stop.peers or 1) > 1,
        num_awaited=manifest.stop.peers,
        closing_refusal=manifest.describe_missing(Feature.ADMISSION_SWITCH),
        promotion_refusal=manifest.describe_missing(Feature.PROMOTIONS),
        has_fixed_levels=manifest.has(Feature.TRUST_LEVELS),
    )


def _slices(manifest: Manifest) -> SliceRules:
    return SliceRules(
        num_rounds=manifest.stop.num_sync_rounds,
        epochs=manifest.stop.epochs,
        patience_s=manifest.stop.patience_s,
        selects_best_round=not manifest.memorise,
        expires_invitees=manifest.has(Feature.INVITE_EXPIRY),
        scores_earlier_sets=manifest.has(Feature.EARLIER_SETS),
        branches_on_rollback=manifest.has(Feature.BRANCHES),
        needs_steps_in_each_round=manifest.has(Feature.FULL_ROUNDS),
    )


def _pacing(manifest: Manifest) -> PacingRules:
    rounds = manifest.rounds
    num_fragments = len(manifest.initial_checkpoint) or 1
    implied_size = max(MIN_SAMPLE_SIZE, 2 * num_fragments)  # Formats 11 and 13 record no number.
    max_size = max(MIN_SAMPLE_SIZE, MAX_DELTAS_PER_SAMPLE // num_fragments)
    return PacingRules(
        inner_steps=rounds.inner_steps,
        min_interval_s=rounds.min_interval_s or 0.0,
        straggler_timeout_s=rounds.straggler_timeout_s,
        sample_size=min(rounds.max_senders or implied_size, max_size),
        awaits_final_losses=manifest.has(Feature.FINAL_LOSSES),
    )


def _aggregation(manifest: Manifest) -> AggregationRules:
    outer = manifest.outer
    rate = {} if outer.lr is None else {"lr": outer.lr}
    # An optimizer from an installed package has to be installed only on the host.
    can_hand_over = outer.optimizer in STATELESS_OPTIMIZERS or _hands_over_momentum(manifest)
    # On a public dataset, faster trainers have already made much of a slow trainer's progress.
    # They cannot replace its own files, although the earliest formats assume so.
    is_replaceable = manifest.dataset is not None or not manifest.has(Feature.UNDISCOUNTED_OWN_DATA)
    return AggregationRules(
        optimizer=outer.optimizer,
        optimizer_options=frozendict(outer.options | rate),
        is_reduced_by_peers=can_hand_over and not manifest.is_sync,
        discounts_stale_deltas=manifest.is_pretraining and is_replaceable,
        judges_guests=outer.judges_guests,
        clips_deltas=outer.clipping,
        max_weight=outer.max_weight,
        knows_steps=manifest.is_sync or manifest.has(Feature.DELTA_STEPS),
        logs_member_cosine=manifest.has(Feature.LOGGED_COSINE),
        peak_lr=manifest.inner_lr,
        plausible_step=outer.plausible_step or manifest.inner_lr,
    )


def _hands_over_momentum(manifest: Manifest) -> bool:
    has_momentum = manifest.outer.optimizer in MOMENTUM_OPTIMIZERS
    return has_momentum and manifest.has(Feature.MOMENTUM_HANDOVER)


def _limit(manifest: Manifest) -> LimitRules | None:
    if not manifest.outer.clipping or manifest.is_sync:  # A sync run clips each delta instead.
        return None
    return LimitRules(
        num_steps=manifest.rounds.inner_steps,
        expert_step_fraction=MUON_STEP_FRACTION if manifest.inner.optimizer == "muon" else 1.0,
    )


def _codecs(manifest: Manifest) -> CodecRules:
    codec = manifest.codec
    is_sync = manifest.is_sync
    # With error decay, trainers send the values again that a sparse update has dropped. Outer
    # momentum would count those twice, so such a run has residuals all the same. With quantized
    # updates, residuals lower its loss by about 1 %.
    carries_residuals = _hands_over_momentum(manifest) and (
        manifest.has_sparse_updates or manifest.has(Feature.DENSE_RESIDUALS)
    )
    return CodecRules(
        deltas=manifest.codec_name,
        expert_deltas=codec.experts or manifest.codec_name,
        # A sync run has no round after the last one that could correct its compression error.
        final_deltas="int8" if is_sync else None,
        updates=codec.updates,
        min_trainers=codec.min_trainers,
        error_decay=codec.error_decay,
        has_residuals=not codec.error_decay or carries_residuals,
        # A sync round needs a delta from every participant, and weighs it by its declared steps.
        min_tokens=0 if is_sync else 1,
        coarse_token_divisor=1 if is_sync else 2,
        reports_steps=not is_sync and manifest.has(Feature.DELTA_STEPS),
    )


def _experts(manifest: Manifest) -> ExpertRules:
    placement = manifest.placement
    num_experts = manifest.model.num_experts
    share_sizes: tuple[int, ...] = (manifest.experts_per_peer,)
    if placement.has_fixed_shares and placement.experts_per_peer is None:
        share_sizes = tuple(map(len, even_shares(num_experts, placement)))
    return ExpertRules(
        num_experts=num_experts,
        groups=manifest.expert_groups(),
        share_sizes=share_sizes,
        has_fixed_shares=placement.has_fixed_shares,
        adoption_timeout_s=placement.adoption_timeout_s,
    )


def _weights(manifest: Manifest) -> WeightRules:
    size = manifest.model.size
    return WeightRules(
        initial=frozendict(manifest.initial_checkpoint),
        are_initial_computed=manifest.model.has_new_adapter,
        num_values=size.trainable_dense + size.trainable_experts,
        history_bytes=manifest.rounds.history_bytes if manifest.is_sync else 0,
        keeps_early_checkpoints=manifest.dataset is None,  # A model can overfit its peers' files.
    )


def _links(manifest: Manifest) -> LinkRules:
    has_sparse_deltas = manifest.codec_name.startswith("topk")
    are_updates_denser = has_sparse_deltas and not manifest.has_sparse_updates
    return LinkRules(
        peer_bytes_per_s=bytes_per_s(manifest.rounds.up),
        host_bytes_per_s=bytes_per_s(manifest.rounds.host_uplink),
        has_host_sized_updates=manifest.is_pretraining and are_updates_denser,
    )


def _stages(manifest: Manifest) -> StageRules:
    reason = manifest.describe_missing(Feature.STAGES)
    if manifest.kind is not RunKind.RECIPE or manifest.is_sync:
        reason = "stages require an async run created by 'decentra init'"
    advice = "When this run has ended, 'decentra resume' extends it by the same budget"
    needs_cooldown = manifest.is_pretraining and not reason
    return StageRules(
        first=_first_stage(manifest),
        refusal=reason and f"{reason}. {advice}",
        cooldown_fraction=manifest.inner.decay_fraction if needs_cooldown else None,
    )


def _first_stage(manifest: Manifest) -> StageSpec:
    """Returns stage 1. Its `lr_decay` is 1 for schedulers that decay throughout, like "cosine"."""
    peak_lr = manifest.inner_lr or 0.0
    scheduler = str((manifest.sft or {}).get("lr_scheduler_type", DEFAULT_SCHEDULER))
    lr_decay = manifest.inner.decay_fraction
    if scheduler != DEFAULT_SCHEDULER:
        lr_decay = 0.0 if scheduler.startswith("constant") else 1.0
    return StageSpec(
        number=1,
        stop=manifest.stop.limits_only(),
        start_lr=peak_lr,
        peak_lr=peak_lr,
        final_lr=peak_lr * manifest.inner.floor_fraction if lr_decay else peak_lr,
        stable_lr=peak_lr,
        lr_decay=lr_decay,
        dataset=manifest.dataset,
    )
