"""Plans the removal of a peer's contribution from an MoE model (`decentra pull --without`).

In a run with fixed expert assignment, each peer owns a subset of the experts, called its *share*.
Removing a peer resets those experts to the run's initial weights. This module determines which
experts to reset, and which other peers lose training as a result. It also tells, for any run,
how far a contribution can be removed later. It performs no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from decentra.config import Manifest, RunKind
from decentra.errors import ConfigError
from decentra.ids import name_experts, short
from decentra.protocol.messages import Share
from decentra.protocol.names import Subject

EXACT_ALTERNATIVE = (
    "One adapter per peer allows exact removal without retraining: use 'decentra train', then "
    "'decentra library' or 'decentra model merge'"
)


def describe_withdrawal(manifest: Manifest) -> str:
    """Returns whether a peer's contribution can be removed later, and which choices allow it."""
    is_finetuning = manifest.kind is RunKind.RECIPE and manifest.model.is_pretrained
    sentences = ["removing a peer's contribution exactly needs retraining"]
    if manifest.placement.has_fixed_shares and not manifest.model.size.trainable_dense:
        sentences.append(
            "'pull --without' resets a peer's experts, but the other experts have adapted to them"
        )
    elif manifest.has_experts and is_finetuning:
        sentences.append(
            "With a new adapter or --full, 'init --no-shared' allows approximate removal with "
            "'pull --without'"
        )
    if is_finetuning:
        sentences.append(EXACT_ALTERNATIVE)
    return ". ".join(sentences)


def withdrawal_report(manifest: Manifest) -> dict[str, bool | str]:
    """Returns the `withdrawal` entry for `--json`.

    No run allows exact removal, because each peer trains on weights that the others have changed.
    """
    return {"is_exact": False, "summary": describe_withdrawal(manifest)}


@dataclass(frozen=True)
class Removal:
    """A plan to remove peers from a model by resetting their experts to the initial weights.

    Attributes:
        peers: The names of the removed peers.
        experts: The experts to reset.
        also_lost: Maps each remaining peer to its experts that are also reset.
        has_dense_parameters: Whether the removed peers also trained dense parameters. These are not
            reset.
    """

    peers: tuple[str, ...]
    experts: tuple[int, ...]
    also_lost: dict[str, tuple[int, ...]]
    has_dense_parameters: bool

    def describe(self) -> str:
        """Returns a summary of what was reset, and of what the model may still retain."""
        names = " and ".join(self.peers)
        reset = name_experts(self.experts)
        lines = [f"without {names}: restored the run's initial weights in {reset}"]
        for name, experts in self.also_lost.items():
            lines.append(f"this also discards {name}'s training of {name_experts(experts)}")
        if self.has_dense_parameters:
            lines.append(f"the weights that all peers trained may still contain data from {names}")
        lines.append(
            "this is not exact unlearning: the other peers trained alongside those experts "
            "and may have adapted to them"
        )
        return "\n".join(lines)


def plan_removal(
    shares: Sequence[Share], names: Sequence[str], *, has_dense_parameters: bool
) -> Removal:
    """Returns the experts that have to be reset to remove the given peers from a model.

    Args:
        shares: The expert subsets of all owners in the run.
        names: The names or ids of the peers to remove. See `Subject.parse`.
        has_dense_parameters: Whether the run also trains weights outside the experts.

    Raises:
        ConfigError: A name does not match exactly one owner, or the remaining owners would also
            lose all their experts.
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
            f"--without {names[0]:.80}: the other peers train the same experts, so all their "
            "experts would be reset too. Use 'decentra rollback --before NAME' to roll back to "
            "before a peer's first delta, or 'init --no-shared' to give each expert one owner"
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
