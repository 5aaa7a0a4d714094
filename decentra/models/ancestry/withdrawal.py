"""Determines which versions of a model contain a contributor, and from which one to retrain.

Every descendant of a version with that contributor is affected too, because it starts from those
weights and may be trained to imitate their answers. A version is unaffected only if its own record
and those of all its ancestors show that. This module performs no I/O.
"""

import difflib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from decentra.errors import ConfigError
from decentra.models.ancestry.record import Ancestry, Version
from decentra.protocol.names import canonical, is_pseudonym, skeleton
from decentra.runtime.units import format_truncated_list

MAX_LISTED_NAMES = 20

Status = Literal["affected", "unknown", "unaffected"]


@dataclass(frozen=True)
class VersionFinding:
    """Whether a version contains the withdrawn contributors, and the reason."""

    status: Status
    reason: str = ""


@dataclass(frozen=True)
class Withdrawal:
    """The consequences of withdrawing contributors from a model.

    Attributes:
        ancestry: The model's ancestry.
        names: The contributors that withdraw.
        findings: One finding for each version.
    """

    ancestry: Ancestry
    names: tuple[str, ...]
    findings: tuple[VersionFinding, ...]

    def positions(self, status: Status) -> list[int]:
        """Returns the positions of the versions with this status, oldest first."""
        return [index for index, finding in enumerate(self.findings) if finding.status == status]

    @property
    def starts(self) -> list[int]:
        """The positions of the newest unaffected ancestors. A merge can have several."""
        return self.ancestry.leaves(self.positions("unaffected"))

    @property
    def lost(self) -> list[Version]:
        """The versions whose training has to be repeated, oldest first."""
        pairs = zip(self.ancestry.versions, self.findings, strict=True)
        return [version for version, finding in pairs if finding.status != "unaffected"]

    @property
    def remaining_peers(self) -> list[str]:
        """The other contributors of the `lost` versions."""
        withdrawn = set(map(canonical, self.names))
        peers = {canonical(name): name for version in self.lost for name in version.contributors}
        return sorted(name for key, name in peers.items() if key not in withdrawn)

    @property
    def revoked_peers(self) -> list[str]:
        """Those `remaining_peers` that were revoked in the last version that names them."""
        is_revoked = {
            canonical(name): name in version.revoked
            for version in self.lost
            for name in (*version.contributors, *version.revoked)
        }
        return [name for name in self.remaining_peers if is_revoked[canonical(name)]]

    def last_round_before(self, position: int) -> int | None:
        """Returns an unaffected round of an affected version's run, if the peers joined it late."""
        version = self.ancestry.versions[position]
        if any(self.findings[parent].status != "unaffected" for parent in version.parents):
            return None
        suspects = [name for name in version.contributors if _may_be_alias(name, self.names)]
        rounds = [version.joined_after.get(name, 0) for name in suspects]
        return (version.is_complete and min(rounds, default=0)) or None


def plan_withdrawal(ancestry: Ancestry, names: Sequence[str]) -> Withdrawal:
    """Finds the versions that contain any of the named contributors.

    Raises:
        ConfigError: No version lists one of the names, which may therefore be mistyped.
    """
    for name in names:
        _check_is_listed(ancestry, name)
    attributed = [version for version in ancestry.versions if not version.is_unattributed]
    peers = [name for name in names if any(other.has_contributor(name) for other in attributed)]
    findings: list[VersionFinding] = []
    for version in ancestry.versions:
        inherited = {findings[parent].status for parent in version.parents}
        findings.append(_make_finding(version, names, peers, inherited))
    return Withdrawal(ancestry, tuple(names), tuple(findings))


def is_separable(ancestry: Ancestry) -> bool:
    """Returns whether each contributor trained alone, from weights without other contributors."""
    has_training: list[bool] = []
    for version in ancestry.versions:
        is_inherited = any(has_training[parent] for parent in version.parents)
        is_joint = version.origin == "run" or (is_inherited and bool(version.contributors))
        if is_joint or not version.is_complete:
            return False
        has_training.append(is_inherited or bool(version.contributors))
    return any(has_training)


def _make_finding(
    version: Version, names: Sequence[str], peers: Sequence[str], inherited: set[Status]
) -> VersionFinding:
    """`peers` are those of `names` that stand for people, and not only for their folders."""
    if matches := list(filter(version.has_contributor, names)):
        reason = f"trained by {', '.join(matches)}"
        if not set(map(canonical, matches)).isdisjoint(map(canonical, version.reset)):
            reason += "; resetting experts is not exact unlearning"
        return VersionFinding("affected", reason)
    if "affected" in inherited:
        return VersionFinding("affected", "it descends from an affected version")
    if not version.is_complete:
        return VersionFinding("unknown", "its record is incomplete")
    if version.is_unattributed and peers:
        return VersionFinding(
            "unknown", f"it was trained without --name, perhaps by {' or '.join(peers)}"
        )
    if aliases := [name for name in version.contributors if _may_be_alias(name, names)]:
        alias_list = format_truncated_list(aliases, MAX_LISTED_NAMES)
        return VersionFinding(
            "unknown", f"{alias_list} may be {' or '.join(names)} under another name"
        )
    if concealed := list(filter(version.may_have_private_contributor, names)):
        return VersionFinding("unknown", f"it conceals a name like {' or '.join(concealed)}")
    if "unknown" in inherited:
        return VersionFinding("unknown", "it descends from a version that may be affected")
    return VersionFinding("unaffected")


def _may_be_alias(contributor: str, names: Sequence[str]) -> bool:
    """Returns whether a peer has no name, a similar one, or one that the host has numbered."""
    spellings = {skeleton(contributor), skeleton(re.sub(r"-[2-9]$", "", contributor))}
    return is_pseudonym(contributor) or not spellings.isdisjoint(map(skeleton, names))


def _check_is_listed(ancestry: Ancestry, name: str) -> None:
    versions = ancestry.versions
    if any(
        each.has_contributor(name) or each.may_have_private_contributor(name) for each in versions
    ):
        return
    contributors = sorted(
        {contributor for version in ancestry.versions for contributor in version.contributors}
    )
    close_matches = difflib.get_close_matches(name, contributors, n=1)
    hint = f" Did you mean {close_matches[0]!r}?" if close_matches else ""
    caveat = "The peer may have taken part under another name"
    if not ancestry.is_complete:
        caveat = "Part of the ancestry is unknown, so the model may still contain this peer"
    raise ConfigError(
        f"--without {name!r:.80}: the model's ancestry has no contributor of this name.{hint} "
        f"{caveat}. Recorded contributors: "
        f"{format_truncated_list(contributors, MAX_LISTED_NAMES) or 'none'}"
    )
