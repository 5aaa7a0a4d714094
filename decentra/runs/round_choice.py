"""Which round's weights `pull` gives, and why. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from decentra.protocol.best_weights import KeptRound, KeptRounds


@dataclass(frozen=True)
class RoundChoice:
    """The weights that a pull takes.

    Attributes:
        kept: The earlier weights to take, or None for the newest.
        reason: Why, for people. Empty if the user asked for the newest weights.
        kept_rounds: All rounds that can be pulled, in rising order. The last is the newest.
    """

    kept: KeptRound | None
    reason: str
    kept_rounds: list[int]


def choose_round(
    kept: KeptRounds, newest_round: int, *, is_last: bool, at_round: int | None
) -> RoundChoice:
    """Chooses the best weights, unless an option asks for others.

    Args:
        kept: The earlier weights that the source has.
        newest_round: The round of its newest weights.
        is_last: Take the newest weights.
        at_round: Take the weights that are nearest to this round; of two, the later ones.
    """
    earlier = {item.round: item for item in kept.rounds if item.round < newest_round}
    rounds = [*sorted(earlier), newest_round]
    if is_last:
        return RoundChoice(None, "", rounds)

    if at_round is not None:
        nearest = min(reversed(rounds), key=lambda candidate: abs(candidate - at_round))
        reason = f"kept rounds: {', '.join(map(str, rounds))}"
        if nearest != at_round:
            reason = f"round {at_round} is not kept, and round {nearest} is the nearest; {reason}"
        return RoundChoice(earlier.get(nearest), reason, rounds)

    best = kept.best
    if best is not None and best.round in earlier:
        peers = _count_peers(best.num_peers)
        reason = (
            f"round {best.round} has the best weights: the held-out loss of {peers} was "
            f"{best.gain:.1%} lower than at the end. 'pull --last' gives round {newest_round}"
        )
        if best.num_newcomers:
            newcomers = _count_peers(best.num_newcomers)
            reason += f", which has also learnt from {newcomers} that came later"
        return RoundChoice(earlier[best.round], reason, rounds)

    why = "no earlier ones are clearly better on the peers' held-out rows"
    if not kept.is_evaluated:
        why = "too few peers have held-out losses to compare them with earlier ones"
    if not earlier and best is None and not kept.is_evaluated:
        why = "no earlier ones are kept here"
    return RoundChoice(None, f"round {newest_round} has the newest weights, and {why}", rounds)


def _count_peers(num_peers: int) -> str:
    return "1 peer" if num_peers == 1 else f"{num_peers} peers"
