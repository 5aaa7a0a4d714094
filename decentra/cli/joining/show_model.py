"""`decentra show MODEL`: prints a model's ancestry, and how to retrain it without a contributor."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from decentra.cli.output import print_json
from decentra.errors import ConfigError, without_escapes
from decentra.hub import sanitiser
from decentra.hub.download import download_model_or_adapter
from decentra.inference.routing.library import ADAPTERS_FOLDER, is_library
from decentra.models.ancestry.folders import read_ancestry
from decentra.models.ancestry.record import Ancestry, Version
from decentra.models.ancestry.withdrawal import (
    MAX_LISTED_NAMES,
    Withdrawal,
    is_separable,
    plan_withdrawal,
)
from decentra.modular.retraining import Retraining, plan_retraining
from decentra.runs.removal import EXACT_ALTERNATIVE
from decentra.runtime.system import shell_command
from decentra.runtime.units import format_truncated_list, pluralise

SHOWN_DIGITS = 12
MATCHED_BY_NAME = "If a contributor has used several names, pass each of them to --without."
ORIGINS = {
    "train": "trained with 'decentra train'",
    "merge": "made with 'decentra model merge'",
    "upcycle": "made with 'decentra model upcycle'",
    "slice": "made with 'decentra model slice'",
    "base": "base model; decentra has no record of its training",
    "edit": "CHANGED since its record was written: the weights or the base model differ",
    "unknown": "no record of how it was made",
}


def show_model(source: str, names: Sequence[str], *, as_json: bool) -> None:
    """Prints the ancestry of a model folder or a Hub model, and the withdrawal of `names`."""
    folder = Path(source).expanduser()
    if not folder.is_dir():
        folder = download_model_or_adapter(source, with_weights=False)
    if is_library(folder):
        raise ConfigError(
            f"{source} is a library; pass one of the adapters in {folder / ADAPTERS_FOLDER}. "
            "'decentra library forget' removes an adapter exactly"
        )
    sanitiser.check_links(folder)
    ancestry = read_ancestry(folder)
    withdrawal = plan_withdrawal(ancestry, names) if names else None
    retraining = None if withdrawal is None else plan_retraining(folder, withdrawal)
    if as_json:
        print_json(_to_json(source, ancestry, withdrawal, retraining))
        return

    lines = []
    for position in reversed(range(len(ancestry.versions))):
        lines.append(_title(ancestry, position))
        rows = _describe_version(ancestry, position)
        if withdrawal is not None:
            finding = withdrawal.findings[position]
            rows["status"] = ": ".join(filter(None, [finding.status, finding.reason]))
        lines += [f"    {label:<14}{text}" for label, text in rows.items()]
    if withdrawal is not None and retraining is not None:
        lines += ["", *_describe_withdrawal(withdrawal, retraining)]
    elif any(version.contributors or version.private_contributors for version in ancestry.versions):
        command = shell_command("decentra", "show", source, "--without", "NAME")
        lines += ["", _describe_removal(ancestry), f"To retrain without a contributor: {command}"]
    print("\n".join(map(without_escapes, lines)))


def _label(ancestry: Ancestry, position: int) -> str:
    version = ancestry.versions[position]
    name = version.name or (version.hub or "").partition("@")[0]
    return f"[{position}] {name or 'local model'}"


def _title(ancestry: Ancestry, position: int) -> str:
    version = ancestry.versions[position]
    if version.origin != "run":
        return f"{_label(ancestry, position)}: {ORIGINS[version.origin]}"
    run = version.run[:SHOWN_DIGITS] if version.run else "unknown"
    return f"{_label(ancestry, position)}: run {run}, round {version.round}"


def _describe_version(ancestry: Ancestry, position: int) -> dict[str, str]:
    version = ancestry.versions[position]
    rows = {}
    if version.hub is not None:
        rows["on the Hub"] = version.hub
    if version.digest:
        form = "adapter" if version.is_adapter else "full model"
        rows["weights"] = f"{version.digest[:SHOWN_DIGITS]} ({form})"
    if version.origin == "base":
        return rows
    if contributors := _describe_contributors(version):
        rows["contributors"] = contributors
    if version.revoked:
        rows["revoked"] = format_truncated_list(version.revoked, MAX_LISTED_NAMES)
    if version.reset:
        rows["experts reset"] = format_truncated_list(version.reset, MAX_LISTED_NAMES)
    parents = [_label(ancestry, parent) for parent in version.parents]
    if not version.is_complete:
        parents.append("others unknown" if parents else "unknown")
    rows["parents"] = ", ".join(parents) or "none: trained from scratch"
    return rows


def _describe_contributors(version: Version) -> str:
    parts = (
        [format_truncated_list(version.contributors, MAX_LISTED_NAMES)]
        if version.contributors
        else []
    )
    if version.private_contributors:
        peers = pluralise(len(version.private_contributors), "peer")
        parts.append(f"{peers} that only this version's own card names")
    if not version.is_complete and version.run is None:
        parts.append("others unknown" if parts else "unknown")
    return ", ".join(parts) or ("none" if version.origin == "run" else "")


def _describe_removal(ancestry: Ancestry) -> str:
    if is_separable(ancestry):
        return "A contribution can be removed exactly, because each contributor trained alone."
    return f"A contribution cannot be removed from these weights exactly. {EXACT_ALTERNATIVE}."


def _describe_withdrawal(withdrawal: Withdrawal, retraining: Retraining) -> list[str]:
    def listed(positions: Sequence[int]) -> str:
        return ", ".join(_label(withdrawal.ancestry, position) for position in positions)

    names = " and ".join(withdrawal.names)
    lines = [f"Affected by {names}: {listed(withdrawal.positions('affected'))}"]
    if unknown := withdrawal.positions("unknown"):
        lines.append(f"Unknown, so treated as affected: {listed(unknown)}")
    lines.append(f"Newest ancestor without {names}: {listed(withdrawal.starts) or 'none known'}")
    if retraining.commands:
        lines += ["", "To retrain:", *(f"    {command}" for command in retraining.commands)]
    return [*lines, "", *retraining.notes, MATCHED_BY_NAME]


def _to_json(
    source: str, ancestry: Ancestry, withdrawal: Withdrawal | None, retraining: Retraining | None
) -> dict[str, Any]:
    versions = [version.model_dump(mode="json") for version in ancestry.versions]
    result: dict[str, Any] = {
        "ok": True,
        "model": source,
        **{key: versions[-1][key] for key in ("name", "run", "round", "digest", "contributors")},
        "versions": versions,
        "is_modified": ancestry.newest.origin == "edit",
        "is_complete": ancestry.is_complete,
        "withdrawal": {"is_exact": is_separable(ancestry), "summary": _describe_removal(ancestry)},
    }
    if withdrawal is not None and retraining is not None:
        for version, finding in zip(versions, withdrawal.findings, strict=True):
            version |= asdict(finding)
        result["without"] = {
            "names": withdrawal.names,
            "affected": withdrawal.positions("affected"),
            "unknown": withdrawal.positions("unknown"),
            "newest_unaffected": withdrawal.starts,
            **asdict(retraining),
        }
    return result
