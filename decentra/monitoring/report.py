"""The schema of the status report that `decentra status --json` prints.

New keys may be added at any time. Removing or renaming a key requires a new `SCHEMA_VERSION`.
"""

from typing import Any, TypedDict

from decentra.config.manifest import Mode
from decentra.ids import Digest, FragmentId, ModuleId, PeerId, RunId
from decentra.runs.result import ResultReport

SCHEMA_VERSION = 8


class PeerReport(TypedDict):
    """The status of one peer. Its counters are self-reported."""

    peer: PeerId  # empty for an invited peer that has not joined
    name: str
    role: str
    is_live: bool
    absence: str  # "away", "not joined", "excused" or "revoked"; "" if it is connected or done
    is_participating: bool
    is_trusted: bool  # whether the peer may act as a reducer
    verdict: str | None  # "counts", or why a guest's latest delta did not; None unless a guest
    experts: list[int]
    state: str  # for display: "training", "fetching weights", ...
    num_steps: int
    round_steps: int  # typical local steps per round in an asynchronous run; 0 if unknown
    num_tokens: int
    tokens_per_s: float
    sent_bytes: int
    received_bytes: int
    max_up: float  # upload limit in bytes per second; 0 if unlimited
    position: int  # the latest log entry that the peer has applied; 0 until it has weights
    addresses: list[str]
    route: str | None  # "direct", "relayed" or "through host"; None for the host and absent peers
    num_reduced_fragments: int  # number of fragments for which the peer is the reducer
    clipped_share: float  # the fraction of the peer's recent deltas that were clipped
    coverage: float | None  # from 0 to 1; None in an async run, and for non-trainers
    num_rows: int | None  # number of training rows
    num_held_out_rows: int | None
    num_frozen_bits: int | None
    time_spent: dict[str, float]  # the fraction of time spent on each activity
    left_out: dict[str, Any] | None  # statistics on skipped dataset rows (`LeftOutRows`)
    metrics: dict[str, float]  # the latest training and evaluation metrics, by name
    held_out_round: int | None  # the round of the most recently evaluated weights
    num_merged_tokens: int  # tokens in the peer's merged deltas, including rolled-back rounds
    is_non_finite: bool  # whether the peer has paused because of NaN or infinite values
    is_disk_full: bool
    rescued_round: int | None  # the latest round that the host lost but this peer has backed up


class FragmentReport(TypedDict):
    """The update count, weight hash and token count of one fragment."""

    fragment: FragmentId
    rounds: int
    weights: Digest
    num_tokens: int


class ModuleReport(TypedDict):
    """The dense parameters, the router, or a group of experts."""

    module: ModuleId
    trained_by: list[str]  # names of connected trainers
    fragments: list[FragmentReport]


class ShareReport(TypedDict):
    """The experts that a peer owns, in a run that assigns experts permanently."""

    peer: PeerId
    name: str
    experts: list[int]
    is_live: bool


class StageReport(TypedDict):
    """One stage of a run, with the numbers of rounds and tokens completed in it."""

    number: int
    first_round: int
    num_rounds: int
    num_tokens: int
    learning_rate: float  # the stage's peak learning rate
    dataset: str | None
    description: str


class RunReport(TypedDict):
    """The state of a run at one moment."""

    ok: bool
    schema: int
    run: RunId
    name: str
    mode: Mode
    is_stopping: bool
    is_over: bool
    reason: str  # why the run is stopping or has ended
    is_admission_closed: bool  # whether new peers with a shared or open invite are refused
    num_live: int
    num_participating: int
    num_commits: int  # log entries with updates; a round may take several
    waits_for: str  # what the current round is waiting for, as text
    awaited: list[str]  # in a sync run, the peers whose deltas for this round are missing
    progress: float | None  # the completed fraction of the budget; None without a budget
    time_left_s: float | None
    peers: list[PeerReport]
    modules: list[ModuleReport]
    contributed: dict[str, int]  # maps a peer's name to the latest commit that has its delta
    experts_without_peers: list[int]
    has_fixed_shares: bool
    shares: list[ShareReport]
    experts_without_owner: list[int]
    tokens_per_expert: list[int]
    num_idle_experts: int | None  # summed over layers, median over trainers; None if unknown
    num_rounds: int
    num_passes: float | None  # epochs over the run's public dataset; None without a dataset
    min_expert_rounds: int  # the number of rounds of the least-trained expert
    loss: float | None  # the median training loss of the connected trainers
    held_out_loss: float | None  # the shared model's loss, as the median over the peers
    initial_held_out_loss: float | None  # the loss of the initial weights
    forgetting: float | None  # the median increase in general-text loss over the base model
    loss_unit: str  # "nats per token", or "" for custom training loops
    count_unit: str  # the unit of `num_tokens`: "tokens" or "inputs"
    evaluation: str  # the losses above as text, including whose data they cover
    divergence: str  # a warning if the losses stay far above their minimum, otherwise ""
    no_improvement: str  # a warning about held-out losses that have not fallen, or have risen
    result: ResultReport | None  # the final result of a sync run, once it has ended
    num_tokens: int
    num_merged_tokens: int  # tokens recorded in the log; unlike `num_tokens`, never decreases
    sent_bytes: int
    received_bytes: int
    log_entries: int
    headline: str  # a summary of the run's state and latest losses
    clipping: str  # a warning about peers whose deltas are often clipped
    mixed_bits: str  # a warning if only some peers use 4-bit frozen weights
    left_out_warning: str  # a warning if a peer skips many dataset rows
    own_data_warning: str  # a warning if a peer has replaced the public dataset unasked
    round_length: str  # a warning if the local steps per round are outside the tested range
    few_rounds: str  # a warning if a pretraining run will have too few rounds
    exposure: str  # a warning if a sync run's updates have the steps of fewer than three peers
    stages: list[StageReport]  # oldest first; empty unless the run can have stages
    kept_rounds: list[int]  # the rounds with a permanent checkpoint on the host
    coverage_warnings: list[str]  # warnings about peer data that the model is not trained on
    term: list[int]  # as in Raft; [generation, start] increases with each failover or restart
    is_host_away: bool
    view_of: str  # if the host is unreachable, the peer that provided this status
    traffic: str  # a note if the host is the only reducer, or if peers use a relay
    is_stalled: bool  # whether no round has completed recently and none is about to
    warnings: dict[str, str]  # the text of each active warning, by its kind in `WARNING_KINDS`
