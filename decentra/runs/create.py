"""A run directory is made: the manifest is frozen here, the run key and the first weights are
written. No network.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w
from torch import Tensor

from decentra.config import Manifest, load_toml, parse_config
from decentra.delta.raw import float_view
from decentra.doctor.forecast import for_home_lines
from decentra.errors import ConfigError
from decentra.files import Blobs, Folder
from decentra.identity import Keypair, save_key
from decentra.ids import Digest, FragmentId, digest_of
from decentra.modular.layout import Fragment, Layout
from decentra.runs.rundir import RunDir


def new_run(root: Path) -> RunDir:
    """Raises ConfigError for a folder that holds one."""
    if (root / "manifest.json").exists():
        raise ConfigError(
            f"{root} holds a run already; its manifest is frozen. Choose another directory"
        )
    return RunDir(root)


def freeze(
    run: RunDir,
    draft: Manifest,
    layout: Layout,
    vector: Callable[[Fragment], Tensor],
    blobs: Mapping[Digest, bytes],
    *,
    is_new: bool = False,
    **computed: Any,
) -> Manifest:
    """Write the run: its rules for people, unless there are some (``is_new``: all the same), first
    weights and key.

    ``vector``: gives those of a fragment, fp32 [N]. ``computed``: fields of the manifest.
    """
    run.root.mkdir(parents=True, exist_ok=True)
    if is_new or not run.toml.exists():
        run.toml.write_text(to_toml(draft), encoding="utf-8")
    folder, genesis = Blobs(run.genesis), dict[FragmentId, Digest]()
    for fragment in layout.fragments:
        blob = float_view(vector(fragment))
        genesis[fragment.id] = digest_of(blob)
        folder.put(genesis[fragment.id], blob)
    for digest, data in blobs.items():
        folder.put(digest, data)
    folder.sync(*genesis.values(), *blobs)
    draft = for_home_lines(draft, layout)
    manifest = parse_config(
        Manifest,
        draft.model_dump() | {"nonce": secrets.randbits(53), "genesis": genesis} | computed,
        "init",
    )
    if not run.run_key_file.exists():
        save_key(run.run_key_file, Keypair.generate())
    # last: a directory without it is no run
    Folder(run.root).replace("manifest.json", manifest.canonical_bytes())
    return manifest


def rules_of(run: RunDir, source: Path | None = None) -> Manifest:
    """As people wrote them: in ``source``, or else in the run's folder; the defaults where there
    are none.
    """
    if source is not None or run.toml.exists():
        return load_toml(Manifest, source or run.toml)
    return Manifest(name=run.root.resolve().name[:64] or "run")


def draft_of(rules: Manifest, own: Sequence[str], settings: Sequence[str]) -> Manifest:
    """The manifest without what is computed. ``own``: what follows from the model; ``settings``:
    over it. Both are ``section.key=value``.
    """
    if rules.data.tokenizer is not None or any(
        setting.strip().startswith("data.tokenizer") for setting in settings
    ):
        raise ConfigError(
            "init: data.tokenizer is computed; give the file with --tokenizer, or a checkpoint that has one"
        )
    raw = rules.model_dump(mode="json")
    for setting in (*own, *settings):
        _set(raw, setting)
    return parse_config(Manifest, raw, "init")


def _set(raw: dict[str, Any], setting: str) -> None:
    """Apply ``section.key=value``; the value is JSON, or text where it is no JSON."""
    path, eq, text = setting.partition("=")
    if not eq:
        raise ConfigError(f"--set expects section.key=value, got {setting[:80]!r}")
    *sections, key = path.strip().split(".")
    for section in sections:
        raw = raw.setdefault(section, {})
        if not isinstance(raw, dict):
            raise ConfigError(f"--set {path}: '{section}' is no section")
    try:
        raw[key] = json.loads(text)
    except ValueError:
        raw[key] = text


def to_toml(manifest: Manifest) -> str:
    """The manifest as TOML for people; what init computes (digests) is left out."""
    computed: Any = {
        "nonce": True,
        "genesis": True,
        "files": True,
        "hub": True,
        "data": {"held_out", "tokenizer"},
    }
    raw = manifest.model_dump(mode="json", exclude=computed, exclude_none=True)
    # TOML has no null
    raw |= (
        {"sft": {key: value for key, value in manifest.sft.items() if value is not None}}
        if manifest.sft
        else {}
    )
    return (
        "# The rules of this run, frozen by 'decentra init'. To change them make another run: --from this file.\n\n"
        + tomli_w.dumps(raw)
    )
