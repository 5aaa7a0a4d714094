"""Downloads a run's trained weights for `decentra pull`, and optionally post-processes them.

Weights are downloaded per fragment. They are verified against the digests in the run's signed log.
An earlier round is rebuilt from a checkpoint and the updates that followed it. Post-processing can
average the last rounds, or reset the experts that certain peers trained.

Shapes: N is the number of values in a fragment.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from decentra.averaging.client import RunStatus
from decentra.deltas.compression.packet import decode_packet, max_packet_bytes
from decentra.deltas.fragments.layout import Fragment, Layout
from decentra.devices.footprint import FLOAT_BYTES
from decentra.errors import ConfigError, IntegrityError, Refused, Unreachable
from decentra.ids import Digest, FragmentId, get_experts
from decentra.protocol import lineage, log
from decentra.protocol.log import FragmentState
from decentra.protocol.log_encoding import parse_entry, without_signature
from decentra.protocol.messages import RestorePoint, RoundCheckpoint
from decentra.runs.exporting.newest_weights import NewestWeights, TooSlow
from decentra.runs.exporting.weight_average import mean_of_last, num_entries_to_read, updates_before
from decentra.runs.reading.reader import RunReader
from decentra.runs.removal import Removal, plan_removal
from decentra.runtime import activity
from decentra.runtime.units import format_rounds
from decentra.storage.fragment_files import MAX_INDEX_BYTES, FragmentFiles, RoundIndex
from decentra.storage.fragment_store import decode_weights, hash_weights


@dataclass(frozen=True)
class FetchedWeights:
    """A copy of a run's weights.

    Attributes:
        layout: The mapping of tensors to fragments.
        vectors: The flattened fp32 weights of each fragment, of shape [N]. `average_last_rounds`
            and `reset_experts` modify them in place.
        states: The version of each fragment's weights (digest, log entry and round).
        num_rounds: The round that produced these weights. After a rollback, this can be lower than
            the round counters in `states`.
    """

    layout: Layout
    vectors: dict[FragmentId, Tensor]
    states: dict[FragmentId, FragmentState]
    num_rounds: int


async def fetch_weights(reader: RunReader, round_number: int | None = None) -> FetchedWeights:
    """Downloads the weights of round `round_number`, or those of the newest round by default.

    Raises:
        ConfigError: The requested round is no longer stored.
    """
    layout = await reader.layout()
    status = await reader.retry(reader.status)
    if round_number in (None, _newest_round(status)):
        with suppress(TooSlow):
            weights = await _fetch_newest(reader, layout)
            if round_number in (None, weights.num_rounds):
                return weights
            del weights  # the run has advanced in the meantime
        status = await reader.retry(reader.status)
    if round_number is None:  # The host keeps a checkpoint for much longer than a recent round.
        round_number = max(_checkpoints(status), default=0)
        reason = f"the run advances faster than this download, so it takes round {round_number}"
        reader.events.emit("waiting", reason=reason)
    index, expected = await _fetch_index(reader, status, round_number)
    weights = await _fetch_retained_round(reader, layout, index, round_number)
    if _combined_digest(weights.states) != expected:
        raise IntegrityError(
            f"the stored weights do not match round {round_number} in the log; try again, or "
            "contact the run's organiser"
        )
    return weights


def _with_progress(layout: Layout) -> Iterator[Fragment]:
    num_done = 0
    for fragment in layout.fragments:
        activity.set_progress(f"{num_done / layout.num_elements:.0%}")
        yield fragment
        num_done += fragment.num_elements


def _combined_digest(states: Mapping[FragmentId, FragmentState]) -> Digest:
    return log.combined_digest({fragment: state.weights for fragment, state in states.items()})


def _checkpoints(status: RunStatus) -> dict[int, RoundCheckpoint]:
    """Returns the source's checkpoints by round, except those that hold rolled-back weights."""
    state = status.state
    checkpoints = {}
    for checkpoint in status.diagnostics.checkpoints:
        number = checkpoint.point.round
        is_rolled_back = lineage.get_restored_round(state.branch_points, number) != number
        is_replaced = is_rolled_back and number not in state.milestones
        if state.has_round(checkpoint.point) and not is_replaced:
            checkpoints[number] = checkpoint
    return checkpoints


def _newest_round(status: RunStatus) -> int | None:
    """Returns the number that stands for the newest weights, or None if there is none."""
    state = status.state
    number = lineage.get_restored_round(state.branch_points, state.num_rounds)
    newest = RestorePoint(number, state.last_weight_change, _combined_digest(state.fragment_states))
    checkpoint = _checkpoints(status).get(number)
    is_other = checkpoint is not None and checkpoint.point.weights != newest.weights
    return number if state.has_round(newest) and not is_other else None


async def _fetch_newest(reader: RunReader, layout: Layout) -> FetchedWeights:
    download = NewestWeights(reader, layout)
    for fragment in _with_progress(layout):
        await reader.retry(partial(download.add, fragment))
    return FetchedWeights(layout, download.vectors, download.states, download.num_rounds)


async def _fetch_index(
    reader: RunReader, status: RunStatus, round_number: int
) -> tuple[RoundIndex, Digest]:
    """Returns the files of an earlier round, and the digest of the weights that they must give."""
    state = status.state
    checkpoints = _checkpoints(status)
    if checkpoint := checkpoints.get(round_number):
        index = RoundIndex.parse(await reader.blob(checkpoint.index, MAX_INDEX_BYTES))
        return index, checkpoint.point.weights

    history = await reader.retry(reader.round_history)
    history_rounds = () if history is None else history.rounds[: len(state.kept_rounds)]
    if history is not None and round_number in history_rounds:
        return history.get_index(round_number), state.get_round_weights(round_number)
    newest = lineage.get_restored_round(state.branch_points, state.num_rounds)
    choices = format_rounds({*history_rounds, *checkpoints, newest})
    raise ConfigError(
        f"no checkpoint for round {round_number}; available: {choices}. Only the host stores "
        "earlier rounds"
    )


async def _fetch_retained_round(
    reader: RunReader, layout: Layout, index: RoundIndex, round_number: int
) -> FetchedWeights:
    files_by_fragment = {files.fragment: files for files in index.fragments if files.checkpoints}
    weights = FetchedWeights(layout, {}, {}, round_number)
    for fragment in _with_progress(layout):
        files = files_by_fragment.get(fragment.id)
        if files is None:
            raise IntegrityError(
                f"the checkpoint is missing fragment {fragment.id}; contact the run's organiser"
            )
        weights.vectors[fragment.id] = await _replay(reader, fragment, files)
        weights.states[fragment.id] = FragmentState(
            fragment.id,
            files.newest_weights,
            files.newest_entry,
            num_updates=round_number,
            round=round_number,
        )
    return weights


async def _replay(reader: RunReader, fragment: Fragment, files: FragmentFiles) -> Tensor:
    """Returns a fragment's flat fp32 weights, rebuilt by applying updates to a checkpoint."""
    _, checkpoint = files.checkpoints[0]
    blob = await reader.blob(checkpoint, FLOAT_BYTES * fragment.num_elements)
    values_N = decode_weights(fragment, blob)
    for step in files.steps:
        packet = await reader.blob(step.update, max_packet_bytes(fragment, "fp32"))
        values_N.add_(decode_packet(packet, fragment).dense())
    if hash_weights(values_N) != files.newest_weights:
        raise IntegrityError(
            f"the stored weights of {fragment.id} do not match their digest; contact the run's "
            "organiser"
        )
    return values_N


async def average_last_rounds(reader: RunReader, weights: FetchedWeights) -> int:
    """Replaces the newest weights with their mean over the last rounds.

    The mean covers only the rounds whose updates the host still stores.

    Returns:
        The number of averaged rounds. If this differs between fragments, the maximum is returned.
    """
    newest_entry = max(state.entry for state in weights.states.values())
    num_entries = num_entries_to_read(weights.states.values())
    after = max(0, newest_entry - num_entries)
    signed_entries = await reader.retry(partial(reader.signed_entries, after, num_entries))
    entries = [parse_entry(without_signature(signed)) for signed in signed_entries]
    num_averaged = 1
    for fragment in weights.layout.fragments:
        max_bytes = max_packet_bytes(fragment, "fp32")
        packets = []
        with suppress(Unreachable, Refused):
            for digest in updates_before(weights.states[fragment.id], entries):
                packets.append(await reader.old_update(digest, max_bytes))
        mean_of_last(weights.vectors[fragment.id], packets, fragment)
        num_averaged = max(num_averaged, len(packets) + 1)
    return num_averaged


async def reset_experts(
    reader: RunReader, weights: FetchedWeights, peers: Sequence[str]
) -> Removal:
    """Resets the experts of some peers, given by name or id, to the run's initial weights.

    Returns:
        The experts that were reset, the other peers that also trained those experts, and whether
        the removed peers trained dense parameters, which are not reset.
    """
    manifest = reader.manifest
    shares = await reader.shares()
    has_dense_parameters = manifest.model.size.trainable_dense > 0
    removal = plan_removal(shares, peers, has_dense_parameters=has_dense_parameters)
    for fragment in weights.layout.fragments:
        if set(get_experts(fragment.module)) & set(removal.experts):
            num_bytes = FLOAT_BYTES * fragment.num_elements
            blob = await reader.blob(manifest.initial_checkpoint[fragment.id], num_bytes)
            weights.vectors[fragment.id] = decode_weights(fragment, blob)
    return removal
