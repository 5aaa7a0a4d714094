"""Which experts `pull --without` resets, and what else is lost with them. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from decentra.errors import ConfigError
from decentra.ids import name_experts, short
from decentra.protocol.messages import Share
from decentra.protocol.names import Subject


@dataclass(frozen=True)
class Removal:
    """The experts of some peers, which are to be reset to the base model's weights.

    Attributes:
        peers: The names of these peers.
        experts: Their experts.
        also_lost: The other peers that trained some of these experts, and which ones.
        has_dense_parameters: The peers also trained dense parameters, which stay as they are.
    """

    peers: tuple[str, ...]
    experts: tuple[int, ...]
    also_lost: dict[str, tuple[int, ...]]
    has_dense_parameters: bool

    def describe(self) -> str:
        """Returns a text for people: what the model has lost, and what it may still know."""
        names = " and ".join(self.peers)
        reset = name_experts(self.experts)
        lines = [f"without {names}: the base model's weights are back in {reset}"]
        for name, experts in self.also_lost.items():
            lines.append(f"what {name} trained in {name_experts(experts)} is lost as well")
        if self.has_dense_parameters:
            lines.append(f"the weights that all peers trained still hold data of {names}")
        lines.append(
            "this is no exact unlearning: the other peers trained beside those experts, "
            "and may have adapted to what they held"
        )
        return "\n".join(lines)


def plan_removal(
    shares: Sequence[Share], names: Sequence[str], *, has_dense_parameters: bool
) -> Removal:
    """Returns what has to be reset to remove these peers from a model.

    Args:
        shares: The shares of all owners in the run.
        names: Each is a peer's name or id, see `Subject.parse`.
        has_dense_parameters: Whether the run also trains weights outside the experts.

    Raises:
        ConfigError: A name matches no owner, or several; or the other owners would lose all their
            experts too.
    """
    removed = []
    experts: set[int] = set()
    for name in names:
        share = _find(shares, name)
        if share not in removed:
            removed.append(share)
            experts.update(share.experts)

    others = [share for share in shares if share not in removed]
    if others and all(experts.issuperset(share.experts) for share in others):
        raise ConfigError(
            f"--without {names[0]:.80}: the other peers train the same experts, so they would lose "
            "all of theirs too. 'decentra rollback --before NAME' takes a run back to before a "
            "peer's first delta; in a run with 'init --no-shared', each expert has one owner"
        )
    also_lost = {}
    for share in others:
        if overlap := experts.intersection(share.experts):
            also_lost[_label(shares, share)] = tuple(sorted(overlap))
    return Removal(
        peers=tuple(_label(shares, share) for share in removed),
        experts=tuple(sorted(experts)),
        also_lost=also_lost,
        has_dense_parameters=has_dense_parameters,
    )


def _find(shares: Sequence[Share], text: str) -> Share:
    subject = Subject.parse(text)
    peer = subject.find({share.peer: share.name for share in shares})
    if peer is None:
        owners = ", ".join(_label(shares, share) for share in shares) or "none yet"
        raise ConfigError(
            f"--without {text:.80}: no peer of this {subject.kind} owns experts; owners: {owners}"
        )
    return next(share for share in shares if share.peer == peer)


def _label(shares: Sequence[Share], share: Share) -> str:
    is_unique = sum(other.name == share.name for other in shares) == 1
    return share.name if is_unique else f"{share.name} ({short(share.peer)})"
