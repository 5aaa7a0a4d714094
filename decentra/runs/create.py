"""A run directory is made: the manifest is frozen here, the run key and the first weights are
written. No network.
"""

from __future__ import annotations

import json
import secrets
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import prod
from pathlib import Path
from typing import Any

import safetensors.torch
import tomli_w
import torch
from rich.console import Console
from rich.progress import track
from torch import Tensor

from decentra.auth.keys import Keypair, save_key
from decentra.config import Manifest, ModelSize, RunKind, load_toml, parse_config
from decentra.doctor.forecast import for_home_lines, with_log_sizes
from decentra.errors import ConfigError
from decentra.fragments.flatten import scatter, view_of
from decentra.fragments.layout import Fragment, Layout, pack_layout, unpack_layout
from decentra.fragments.raw import float_view
from decentra.hf import gate
from decentra.hf.companions import PART_BYTES, pack
from decentra.hf.result import FROZEN
from decentra.ids import EXPERTS, Buffer, Digest, ModuleId, digest_of, experts_of
from decentra.runs.run_dir import RunDir
from decentra.storage.files import Blobs, Folder


def new_run(root: Path) -> RunDir:
    """Raises ConfigError for a folder that holds a run, or files that a run would replace."""
    if (root / "manifest.json").exists():
        raise ConfigError(
            f"{root} holds a run already; its manifest is frozen. Choose another directory"
        )
    run = RunDir(root)
    if run.host.exists():  # a host replaces and deletes files there
        raise ConfigError(
            f"{run.host} exists, and a run needs that name for its host. Choose another directory"
        )
    return run


@dataclass(frozen=True)
class FirstWeights:
    """The tensors with which a run begins.

    Attributes:
        shapes: Of the tensors in the log, by name.
        modules: The module of each of them.
        vector: Returns the values of a fragment, fp32 [N].
        frozen_values: A few values of the base model, by which peers compare theirs.
        others: Tensors that are not trained, and that peers get from the host.
    """

    shapes: Mapping[str, tuple[int, ...]]
    modules: Mapping[str, ModuleId]
    vector: Callable[[Fragment], Tensor]
    frozen_values: Mapping[str, str] = field(default_factory=dict)
    others: Mapping[str, Tensor] = field(default_factory=dict)

    @property
    def num_experts(self) -> int:
        """The number of experts that peers share out; 1 where there are none.

        Raises:
            ConfigError: Their numbers have holes.
        """
        experts: set[int] = set()
        for name, module in self.modules.items():
            experts.update(range(self.shapes[name][0]) if module == EXPERTS else experts_of(module))
        num_experts = max(experts, default=0) + 1
        if experts and len(experts) < num_experts:
            raise ConfigError(
                f"the model has {len(experts)} experts with numbers up to {num_experts - 1}: "
                "some are missing, or not trained"
            )
        return num_experts


def read_fragment(read: Callable[[str], Tensor], fragment: Fragment) -> Tensor:
    """Returns a fragment's values, fp32 [N], reading one whole tensor at a time."""
    flat_N = torch.empty(fragment.num_elements)
    for slot, values in scatter(flat_N, fragment):
        values.copy_(view_of(read(slot.name), slot))
    return flat_N


def describe(
    draft: Manifest, weights: FirstWeights, size: ModelSize
) -> tuple[Manifest, Layout, bytes]:
    """Returns the rules with what follows from the model, the layout, and the layout's file.

    Raises:
        ConfigError: The rules do not fit the model.
    """
    if draft.kind is not RunKind.PRETRAIN and draft.model.config:
        raise ConfigError("init: model.config is for runs from scratch; this model has its shape")
    tensors = ((name, shape, weights.modules[name]) for name, shape in weights.shapes.items())
    layout_file = pack_layout(tensors, weights.frozen_values)
    raw = draft.model_dump()
    raw["model"] |= {"layout": digest_of(layout_file), "num_experts": weights.num_experts}
    # `with_log_sizes` moves the values of experts to their own count.
    num_logged = sum(map(prod, weights.shapes.values()))
    raw["model"]["size"] = size.model_dump() | {"logged_dense": num_logged}
    manifest = parse_config(Manifest, raw, "init")
    layout = unpack_layout(layout_file, manifest)
    return with_log_sizes(manifest, layout), layout, layout_file


def freeze(
    run: RunDir,
    draft: Manifest,
    weights: FirstWeights,
    size: ModelSize,
    files: Mapping[str, bytes | Path],
    blobs: Sequence[bytes] = (),
) -> Manifest:
    """Writes a run: its rules for people, its first weights, its key and its manifest.

    Args:
        run: Its folder.
        draft: Its rules.
        weights: Its first weights.
        size: The size of its model.
        files: Files that peers get with the model, by name: their contents or their path.
        blobs: More that the host serves by digest.

    Raises:
        ConfigError: The rules do not fit the model. Nothing is written then.
    """
    files = {
        name: gate.admit(name, file) if isinstance(file, bytes) else file
        for name, file in files.items()
    }
    sizes = {name: _size_of_file(file) for name, file in files.items()}
    manifest, layout, layout_file = describe(draft, weights, size)
    named, parts = pack({name: data for name, data in files.items() if isinstance(data, bytes)})
    run.root.mkdir(parents=True, exist_ok=True)
    if not run.toml.exists():
        run.toml.write_text(to_toml(draft), encoding="utf-8")

    store = Blobs(run.genesis)
    genesis = {}
    for fragment in _with_progress(layout):
        genesis[fragment.id] = _store(store, float_view(weights.vector(fragment)))
    for data in (layout_file, *parts.values(), *blobs):
        _store(store, data)
    named |= {
        name: _store_file(store, path) for name, path in files.items() if isinstance(path, Path)
    }
    if weights.others:
        with tempfile.TemporaryDirectory(dir=run.root) as scratch:
            others = {
                name: value.cpu().contiguous().clone() for name, value in weights.others.items()
            }
            safetensors.torch.save_file(others, Path(scratch) / FROZEN)
            named[FROZEN] = _store_file(store, Path(scratch) / FROZEN)
            sizes[FROZEN] = _size_of_file(Path(scratch) / FROZEN)

    computed = {
        "nonce": secrets.randbits(53),
        "genesis": genesis,
        "files": named,
        "file_sizes": sizes,
    }
    manifest = parse_config(
        Manifest, for_home_lines(manifest, layout).model_dump() | computed, "init"
    )
    if not run.run_key_file.exists():
        save_key(run.run_key_file, Keypair.generate())
    # This comes last: a folder without it is no run.
    Folder(run.root).replace("manifest.json", manifest.canonical_bytes())
    return manifest


def _size_of_file(file: bytes | Path) -> int:
    return len(file) if isinstance(file, bytes) else file.stat().st_size


def _with_progress(layout: Layout) -> Iterable[Fragment]:
    if not layout.is_large:
        return layout.fragments
    return track(layout.fragments, "writing the first weights", console=Console(stderr=True))


def _store(store: Blobs, data: Buffer) -> Digest:
    digest = digest_of(data)
    store.put(digest, data)
    store.sync(digest)
    return digest


def _store_file(store: Blobs, path: Path) -> tuple[Digest, ...]:
    """Stores a file a part at a time: it may be larger than memory."""
    with path.open("rb") as file:
        return tuple(_store(store, part) for part in iter(partial(file.read, PART_BYTES), b""))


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
    for setting in settings:
        section, _, key = setting.partition("=")[0].strip().partition(".")
        if section == "model" and key.partition(".")[0] != "config":
            raise ConfigError(
                f"--set model.{key:.60}: a model's shape is its configuration in transformers; "
                "change that with --set model.config.KEY=VALUE, or give one with --config"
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
        "kind": True,
        "genesis": True,
        "files": True,
        "file_sizes": True,
        "hub": True,
        "model": {"layout", "num_experts", "is_pretrained", "size"},
        "data": {"held_out", "tokenizer"},
    }
    raw = _without_nulls(manifest.model_dump(mode="json", exclude=computed))
    return (
        "# The rules of this run, frozen by 'decentra init'. To change them make another run: --from this file.\n\n"
        + tomli_w.dumps(raw)
    )


def _without_nulls(table: dict[str, Any]) -> dict[str, Any]:
    """TOML has no null."""
    return {
        key: _without_nulls(value) if isinstance(value, dict) else value
        for key, value in table.items()
        if value is not None
    }
