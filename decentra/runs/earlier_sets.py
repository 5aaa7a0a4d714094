"""Finds the earlier validation sets on which a model has become worse. No I/O.

An earlier set holds a peer's validation rows from an earlier version of the model. The loss on it
is not expected to fall, but a rise means that the model is forgetting what that version knew.
"""

from collections.abc import Iterable, Iterator, Mapping

from decentra.protocol import log, participation
from decentra.protocol.evaluation import EarlierSet, PeerEvaluation
from decentra.protocol.results import MIN_GAIN, set_label
from decentra.protocol.run_state import RunState, Scores
from decentra.runtime.units import format_truncated_list

MAX_NAMED_SETS = 16

SetChange = tuple[str, float, float, str]  # label, loss before, loss after, and since when


def scores_until(state: RunState, name: str, number: int) -> list[Scores]:
    """Returns a peer's series of scores, ending with the one that covers round `number`.

    There are several series if the peer's validation data has changed, as it may after a resume.
    """
    series = []
    for scores in state.replaced_scores.get(name, ()):
        series.append(scores)
        if max(scores) >= number:
            return series
    return [*series, state.scores.get(name, {})]


def earlier_sets_at(scores: Mapping[int, log.Score], number: int | None) -> tuple[EarlierSet, ...]:
    """Returns the earlier sets in a peer's scores, with their losses in round `number`, if any."""
    by_round = {score.round: dict(score.earlier_losses) for score in scores.values()}
    initial = by_round.get(0, {})
    latest = {} if number is None else by_round.get(number, {})
    return tuple(EarlierSet(name, latest.get(name), initial.get(name)) for name in initial | latest)


def forgetting_warning(changes: Iterable[SetChange]) -> str:
    """Returns a warning that lists the earlier sets whose loss has risen, or ""."""
    increased = [
        f"{label} (loss {before:.3f} to {after:.3f}{since})"
        for label, before, after, since in sorted(changes)
        if after - before > MIN_GAIN * abs(before)
    ]
    if not increased:
        return ""
    return (
        "The model has become worse on the earlier rows of "
        f"{format_truncated_list(increased, MAX_NAMED_SETS)}. "
        "To limit forgetting, pass the earlier data to --data too. "
        "If it is there already, try fewer epochs or a lower learning rate."
    )


def reported_changes(newest: Iterable[PeerEvaluation]) -> Iterator[SetChange]:
    """Compares each set's loss in the peers' newest records with its initial loss."""
    for record in newest:
        for earlier_set in record.stats.earlier_sets:
            if earlier_set.initial_loss is not None and earlier_set.loss is not None:
                yield (
                    set_label(record.name, earlier_set.name),
                    earlier_set.initial_loss,
                    earlier_set.loss,
                    "",
                )


def logged_changes(state: RunState, num_rounds: int) -> Iterator[SetChange]:
    """Compares each set's latest loss with its lowest loss at the run's start or at a resume."""
    for peer, participant in state.participants.items():
        scores = scores_until(state, peer, num_rounds)[-1]
        latest = max((number for number in scores if number <= num_rounds), default=0)
        if not latest or participation.is_ineligible(state, participant):
            continue
        starts = range(0, latest, state.rules.slices.num_rounds)
        losses_by_round = {
            start: dict(scores[start].earlier_losses) for start in starts if start in scores
        }
        for name, after in scores[latest].earlier_losses:
            before = [
                (loss, start)
                for start, losses in losses_by_round.items()
                if (loss := losses.get(name)) is not None
            ]
            if before and after is not None:
                loss, start = min(before)
                yield set_label(peer, name), loss, after, f" since round {start}" if start else ""
