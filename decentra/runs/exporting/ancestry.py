"""Adds the ancestry to the model of a run: the run's own version, and what the run started from.

`decentra init` stores the ancestry of the initial model among the run's files, so every peer that
exports the model has it. Runs of formats 11 and 13 have no such file. A custom loop can load any
weights, so its parents are never known completely.
"""

import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path

from decentra.config import Manifest, RunKind
from decentra.errors import ConfigError, IntegrityError, VersionMismatch
from decentra.hub.sanitiser import PARENTS_FILE
from decentra.ids import Digest, FragmentId
from decentra.models.ancestry.folders import write_ancestry
from decentra.models.ancestry.record import MAX_CONTRIBUTORS, Ancestry, Version
from decentra.protocol import names, participation
from decentra.protocol.run_state import RunState
from decentra.runs.exporting.credit import Credit, total_credit
from decentra.runs.exporting.training_record import public_names


def make_run_version(
    manifest: Manifest,
    state: RunState,
    num_rounds: int,
    weights: dict[FragmentId, Digest],
    reset_experts: Sequence[int] = (),
    credit: Credit | None = None,
) -> Version:
    """Describes the weights of a round, with the peers under the names that the model card uses.

    Args:
        manifest: The run's configuration.
        state: The run's state, at that round or later.
        num_rounds: The round.
        weights: The digests of the round's fragments.
        reset_experts: The experts that `pull --without` has reset.
        credit: The result of `read_credit` for these weights.
    """
    renamed = public_names(manifest, state)

    def public(name: str) -> str:
        return names.clean(renamed.get(name, name))

    first_rounds = _first_rounds(state, weights, credit)
    contributors = sorted(first_rounds, key=public)[:MAX_CONTRIBUTORS]
    kept_rounds = {*state.kept_rounds, *state.milestones} - {0}
    last_absent = {public(name): first_rounds[name] - 1 for name in contributors}
    reset = {share.name for share in state.shares() if set(share.experts) <= set(reset_experts)}
    return Version(
        origin="run",
        name=manifest.name,
        run=manifest.run_id(),
        round=num_rounds,
        trains_full_weights=not manifest.is_adapter,
        has_custom_loops=manifest.kind is RunKind.CUSTOM,
        is_pretraining=manifest.is_pretraining,
        has_public_data=manifest.dataset is not None,
        contributors=tuple(map(public, contributors)),
        revoked=tuple(map(public, sorted(state.revoked_names())[:MAX_CONTRIBUTORS])),
        reset=tuple(public(name) for name in contributors if name in reset),
        joined_after={name: last for name, last in last_absent.items() if last in kept_rounds},
        is_complete=len(contributors) == len(first_rounds),
    )


def _first_rounds(
    state: RunState, weights: dict[FragmentId, Digest], credit: Credit | None
) -> dict[str, int]:
    """Returns the first round that may contain each contributor of these weights, by name.

    Only a synchronous run records who contributed to which round. In other runs, every contributor
    counts from round 1. Without `credit`, so does a peer whose rounds came later or were rolled
    back.
    """
    number = state.find_round(weights)
    if number is None:
        return dict.fromkeys(total_credit(state) if credit is None else credit, 1)
    first_rounds = {}
    for name in state.participants:
        slices = enumerate(participation.merged_fractions(state, name)[:number], start=1)
        if first := next(
            (
                round_number
                for round_number, merged_fraction in slices
                if merged_fraction is not None
            ),
            None,
        ):
            first_rounds[name] = first
    return first_rounds


def write_run_ancestry(
    folder: Path, manifest: Manifest, files: Mapping[str, bytes], version: Version
) -> None:
    """Writes the ancestry into a folder that already contains the run's model.

    Args:
        folder: The model's folder.
        manifest: The run's manifest.
        files: The run's auxiliary files, by name.
        version: The exported model.
    """
    parents = _recorded_parents(files)
    knows_parents = parents is not None and manifest.kind is RunKind.RECIPE
    if not (knows_parents or manifest.is_from_scratch):
        version = version.model_copy(update={"is_complete": False})
    if parents is None:
        base = Version(origin="unknown", hub=manifest.hub)
        parents = Ancestry((base,) if manifest.hub else ())
    # A revoked peer without training in this version matters only if it has trained an ancestor.
    versions = (*parents.versions, version)
    known = {names.canonical(name) for each in versions for name in each.contributors}
    revoked = tuple(name for name in version.revoked if names.canonical(name) in known)
    write_ancestry(folder, parents, version.model_copy(update={"revoked": revoked}))


def _recorded_parents(files: Mapping[str, bytes]) -> Ancestry | None:
    if PARENTS_FILE not in files:
        return None
    try:
        parents = Ancestry.parse(files[PARENTS_FILE], f"the run's {PARENTS_FILE}")
        parents.check_capacity()
    except (ConfigError, IntegrityError, VersionMismatch) as error:
        # Nobody can change a run's files, so an error would make the model impossible to export.
        warnings.warn(f"the model's ancestors are recorded as unknown: {error}", stacklevel=1)
        return None
    return parents
