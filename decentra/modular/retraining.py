"""Writes the commands that rebuild a model without a contributor, for `decentra show --without`.

A record has no paths, so an ancestor is found by its digest: among the folders next to the model
and in the working directory, and among the base models that those name. Nothing is modified.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from decentra.errors import DecentraError
from decentra.hub.download import get_hub_name
from decentra.hub.files import BASE_FOLDER, CONFIG_FILE
from decentra.ids import RunId, compute_digest
from decentra.models.ancestry.folders import count_weight_bytes, find_base_model, hash_weights
from decentra.models.ancestry.record import Version
from decentra.models.ancestry.withdrawal import Withdrawal
from decentra.protocol import names
from decentra.runs.run_dir import MANIFEST_FILE, RunDir
from decentra.runtime.system import shell_command
from decentra.runtime.units import format_truncated_list

MAX_INVITED_PEERS = 64


@dataclass
class Retraining:
    """Shell commands to run in order, and sentences about what they leave to the user."""

    commands: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def add(self, *arguments: object) -> None:
        """Appends a `decentra` command."""
        self.commands.append(shell_command("decentra", *arguments))


def plan_retraining(folder: Path, withdrawal: Withdrawal) -> Retraining:
    """Returns the steps that rebuild the model in `folder` from its unaffected ancestors."""
    plan = Retraining()
    versions = withdrawal.ancestry.versions
    stem = _unused_stem(f"{versions[-1].name or 'model'}-retrained")
    starts = [versions[position] for position in withdrawal.starts]
    sources = [
        _find_model(folder, start) or _fetch_model(plan, folder, start, position, stem)
        for position, start in zip(withdrawal.starts, starts, strict=True)
    ]
    if len(sources) > 1:
        plan.add("model", "merge", f"{stem}-start", *sources)
        plan.notes.append("Add the --method, --weights and --data of the original merge, if any.")
        sources = [f"{stem}-start"]

    lost_versions = withdrawal.lost
    is_from_scratch = (
        lost_versions[0].origin == "run"
        and lost_versions[0].is_complete
        and not lost_versions[0].parents
    )
    if any(version.has_custom_loops for version in lost_versions):
        plan.notes.append(
            "The peers used their own training loops. Create a new run with Swarm.create, from "
            "weights that are known to be unaffected."
        )
    elif not sources and not is_from_scratch:
        plan.notes.append(_describe_unknown_start(withdrawal))
    elif sources and not _has_other_training(withdrawal):
        plan.notes.append(f"No other contributor's training is lost. Use {sources[0]} instead.")
    else:
        options = _start_options(folder, withdrawal, sources)
        is_full = any(version.trains_full_weights for version in lost_versions)
        if sources and is_full and not all(version.is_adapter for version in starts):
            options.append("--full")
        _add_run(plan, stem, options, withdrawal)

    if reshaping := sorted({version.origin for version in lost_versions} & {"upcycle", "slice"}):
        tools = " and ".join(f"'decentra model {tool}'" for tool in reshaping)
        plan.notes.append(f"These steps do not repeat {tools}, which an affected version used.")
    plan.notes += _describe_earlier_rounds(folder, withdrawal, stem)
    return plan


def _has_other_training(withdrawal: Withdrawal) -> bool:
    is_known = all(version.is_complete for version in withdrawal.lost)
    return bool(withdrawal.remaining_peers) or not is_known


def _start_options(folder: Path, withdrawal: Withdrawal, sources: list[str]) -> list[str]:
    if sources:
        return ["--model", sources[0]]
    # The first run trained from scratch, so only the architecture and the tokenizer are reused.
    model = find_base_model(folder) if withdrawal.ancestry.newest.is_adapter else folder
    is_local = isinstance(model, Path) and (model / CONFIG_FILE).is_file()
    path = _argument(model) if isinstance(model, Path) and is_local else "BASE_MODEL"
    return ["--config", path, "--tokenizer", path]


def _add_run(plan: Retraining, run: str, options: list[str], withdrawal: Withdrawal) -> None:
    revoked = withdrawal.revoked_peers
    peers = [name for name in withdrawal.remaining_peers if name not in revoked]
    if revoked:
        listed = format_truncated_list(revoked, names.MAX_LISTED_PEERS)
        plan.notes.append(f"The new run goes without {listed}, whom an organiser has revoked.")
    is_known = all(
        lost_version.is_complete and not lost_version.is_unattributed
        for lost_version in withdrawal.lost
    )
    can_name = len(peers) <= MAX_INVITED_PEERS and not any("," in name for name in peers)
    are_distinct = len(set(map(names.skeleton, peers))) == len(peers)  # as one run's names must be
    is_invited = bool(peers) and is_known and can_name and are_distinct
    plan.add("init", run, *options, *(["--peers", len(peers)] if is_invited else []))
    plan.add("host", run, *(["--invite", ",".join(peers)] if is_invited else []))
    plan.add("pull", run, f"{run}-model")
    plan.notes.append(
        "Add the options of the original runs to 'init'. While the host runs, each remaining peer "
        "joins with its data for all affected versions. Pull when the run has ended."
    )


def _describe_unknown_start(withdrawal: Withdrawal) -> str:
    oldest = withdrawal.ancestry.versions[0]
    command = shell_command("decentra", "init", "NEW_RUN", "--model", oldest.hub or "MODEL")
    return (
        "No recorded ancestor is certain to be unaffected. Start a new run from a model that you "
        f"know to be, such as the original base model: {command}"
    )


def _describe_earlier_rounds(folder: Path, withdrawal: Withdrawal, stem: str) -> Iterator[str]:
    for position in withdrawal.positions("affected"):
        if number := withdrawal.last_round_before(position):
            version = withdrawal.ancestry.versions[position]
            run = _find_run(folder, version) or "INVITE"
            target = f"{stem}-round-{number}"
            yield (
                f"The run of [{position}] was unaffected up to round {number}. To lose less "
                "training, pull that round from its host, and pass it to 'init --model' instead: "
                f"{shell_command('decentra', 'pull', run, target, '--round', number)}"
            )


# ---------------------------------------------------------------- finding ancestors


def _find_model(folder: Path, version: Version) -> str | None:
    """Returns the path or the Hub name of an ancestor of the model in `folder`, if it has one."""
    for candidate in _nearby_models(folder):
        with suppress(DecentraError, OSError):  # the user's other folders may contain anything
            has_size = version.digest and count_weight_bytes(candidate) == version.num_bytes
            if has_size and hash_weights(candidate) == version.digest:
                return _argument(candidate)
    return version.hub


def _fetch_model(plan: Retraining, folder: Path, version: Version, position: int, stem: str) -> str:
    """Adds a command that pulls a missing ancestor, or else a note. Returns the argument for it."""
    is_merged = not (version.is_adapter or version.trains_full_weights)
    options = ["--round", version.round, *(["--merge"] if is_merged else [])]
    if run := _find_run(folder, version):
        target = f"{stem}-ancestor-{position}"
        plan.add("pull", run, target, *options)
        return target
    placeholder = f"MODEL_{position}"
    command = shell_command("decentra", "pull", "INVITE", placeholder, *options)
    ending = f", or pull it again from its run: {command}" if version.run else "."
    plan.notes.append(
        f"[{position}] was not found nearby. Replace {placeholder} with a copy's folder{ending}"
    )
    return placeholder


def _find_run(folder: Path, version: Version) -> str | None:
    for candidate in _nearby_folders(folder):
        manifest = candidate / MANIFEST_FILE
        with suppress(OSError):
            is_organiser_dir = RunDir(candidate).run_key_file.is_file() and manifest.is_file()
            if is_organiser_dir and RunId(compute_digest(manifest.read_bytes())) == version.run:
                return _argument(candidate)
    return None


def _nearby_folders(folder: Path) -> list[Path]:
    roots = dict.fromkeys([folder.resolve().parent, Path.cwd()])
    return [path for root in roots for path in sorted(root.glob("[!.]*/"))]


def _nearby_models(folder: Path) -> Iterator[Path]:
    """Yields the folders that may be ancestors. Those inside the affected model come last."""
    nearby_folders = _nearby_folders(folder)
    yield from nearby_folders
    base = find_base_model(folder)
    if isinstance(base, Path):
        yield base
    yield from (path / BASE_FOLDER for path in nearby_folders)


def _argument(folder: Path) -> str:
    """Returns a path that no command can mistake for an option or a name on the Hub."""
    absolute = Path(os.path.abspath(folder))
    if get_hub_name(folder) is None and absolute.is_relative_to(Path.cwd()):
        return f"./{absolute.relative_to(Path.cwd())}"
    return str(absolute)


def _unused_stem(requested: str) -> str:
    """Returns a name for a new run, with which no entry of the working directory starts."""
    existing_names = os.listdir()
    stems = (names.clean(requested, f"-{number}" if number > 1 else "") for number in count(1))
    return next(stem for stem in stems if not any(name.startswith(stem) for name in existing_names))
