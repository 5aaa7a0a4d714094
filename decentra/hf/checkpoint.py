"""A model's folder as one thing: Hugging Face's layout, and ``decentra.json`` beside it where
decentra made it. Tensors are read when asked for.

``decentra.json``: the manifest (of the run, or made for an import), the sha256 of every weights
file, and the lineage: what it was made of and how.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from decentra.config import DataSpec, Manifest, ModelSpec, TrainSpec, manifest_from_bytes
from decentra.data.tokens import (
    BYTES,
    TOKENIZER_FILE,
    FileTokenizer,
    Tokenizer,
    check_vocabulary,
    load_tokenizer,
)
from decentra.errors import ConfigError, IntegrityError
from decentra.hf.companions import complete, read_companions
from decentra.hf.convert import layout_of, names_of, parameter_shapes, spec_from
from decentra.hf.files import CONFIG, Weights, read_json, sha256_of, write_weights

CARD, README = "decentra.json", "README.md"
EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
OLDER_TOKENIZERS = ("tokenizer.model", "vocab.json", "vocab.txt")
# AdamW's, for a model that others trained: with the rate of a model from nothing it forgets what it
# knew
TUNING_LR = 2e-5


@dataclass
class Checkpoint:
    """An opened folder. ``names``: our parameter names -> the files'; None: made here."""

    folder: Path
    manifest: Manifest
    weights: Weights
    names: dict[str, str | None]
    lineage: dict[str, Any] = field(default_factory=dict)
    hashes: dict[str, str] = field(default_factory=dict)  # file -> sha256, from the card
    # tensors that the model does not compute with, such as buffers that follow from config.json
    unused: tuple[str, ...] = ()

    @property
    def spec(self) -> ModelSpec:
        return self.manifest.model

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        return parameter_shapes(self.spec)

    def __call__(self, name: str) -> Tensor:
        """One parameter under our name, in the file's dtype."""
        theirs = self.names[name]
        return torch.zeros(self.shapes[name]) if theirs is None else self.weights(theirs)

    def state(self) -> dict[str, Tensor]:
        """All of them, fp32."""
        return {name: self(name).float() for name in self.names}

    @property
    def num_parameters(self) -> int:
        return sum(torch.Size(shape).numel() for shape in self.shapes.values())

    def tokenizer(self) -> Tokenizer:
        """The tokenizer of its text. Raises ConfigError, IntegrityError."""
        if (digest := self.manifest.data.tokenizer) is None:
            check_vocabulary(BYTES, self.spec.vocab_size, str(self.folder))
            return BYTES
        is_converted = not (self.folder / TOKENIZER_FILE).is_file()
        found = _tokenizer_in(self.folder) if is_converted else None
        return found or load_tokenizer(self.folder / TOKENIZER_FILE, digest)

    def files(self) -> dict[str, bytes]:
        """The small files beside its weights, by name."""
        tokenizer = self.tokenizer() if self.manifest.data.tokenizer else None
        return read_companions(self.folder) | (
            {TOKENIZER_FILE: tokenizer.data} if isinstance(tokenizer, FileTokenizer) else {}
        )

    def __enter__(self) -> Checkpoint:
        return self

    def __exit__(self, *_: object) -> None:
        self.weights.__exit__()


def is_mixture(folder: str | Path) -> bool:
    """Whether a folder holds a mixture of experts that decentra made, and trains with its own
    decoder.
    """
    card = Path(folder).expanduser() / CARD
    if not card.is_file():
        return False
    return manifest_in(read_json(card), str(card)).model.num_experts > 1


def open_checkpoint(folder: Path) -> Checkpoint:
    """A folder made by decentra, or a model of Hugging Face of a class that ``convert`` knows.
    Raises ConfigError, IntegrityError.
    """
    if not folder.is_dir():
        raise ConfigError(
            f"{folder} is no folder; give one that 'decentra pull' or 'decentra model import' made, or a Hugging Face model's"
        )
    card = read_json(folder / CARD) if (folder / CARD).is_file() else {}
    weights = Weights(folder)
    if card:
        manifest = manifest_in(card, str(folder / CARD))
        names = _names_in(weights, manifest.model)
    else:
        spec = spec_from(read_json(folder / CONFIG))
        if spec.tie_word_embeddings and not _is_tied(weights):
            spec = spec.model_copy(update={"tie_word_embeddings": False})
        names, tokenizer = _names_in(weights, spec), _tokenizer_in(folder)
        data = DataSpec(
            seq_len=min(128, spec.max_seq_len),
            tokenizer=None if tokenizer is None else tokenizer.digest,
        )
        train = TrainSpec(lr=TUNING_LR)
        manifest = Manifest(
            name=folder.resolve().name[:64] or "import",
            model=spec,
            data=data,
            train=train,
            licence="unknown",
        )
    for name, shape in parameter_shapes(manifest.model).items():
        if (theirs := names[name]) is None:
            continue
        if theirs not in weights:
            raise IntegrityError(
                f"{folder} has no tensor {theirs}; half a download, or another architecture than its config.json says"
            )
        if weights.shape(theirs) != shape:
            raise IntegrityError(
                f"{folder}: {theirs} has shape {weights.shape(theirs)}, its config.json means {shape}"
            )
    unused = tuple(
        sorted(set(weights) - {theirs for theirs in names.values() if theirs is not None} - {HEAD})
    )
    if extra := [name for name in unused if ".experts." in name]:
        raise ConfigError(
            f"{folder} has {len(extra)} tensors of experts that its config.json does not have, {extra[0]} for one; numbered with holes?"
        )
    lineage = card.get("lineage")
    return Checkpoint(
        folder,
        manifest,
        weights,
        names,
        lineage if isinstance(lineage, dict) else {},
        _hashes_in(card),
        unused,
    )


def _names_in(weights: Weights, spec: ModelSpec) -> dict[str, str | None]:
    """Our parameter names -> the file's: ours, those of a stock class, or those of its model
    without a head.
    """
    shapes = parameter_shapes(spec)
    is_ours = "model.layers.0.mlp.experts.0.gate_proj.weight" in weights
    names: dict[str, str | None] = {name: name for name in shapes}
    if not is_ours:
        names = names_of(spec, shapes)
    if EMBEDDING not in weights and EMBEDDING.removeprefix("model.") in weights:
        names = {name: theirs and theirs.removeprefix("model.") for name, theirs in names.items()}
    if spec.tie_word_embeddings and names[EMBEDDING] not in weights and HEAD in weights:
        names[EMBEDDING] = HEAD
    return names


def _is_tied(weights: Weights) -> bool:
    """False where a file has a head that is not the embedding: transformers ignores
    ``tie_word_embeddings`` then.
    """
    return not {EMBEDDING, HEAD} <= set(weights) or weights(EMBEDDING).equal(weights(HEAD))


def manifest_in(card: Mapping[str, Any], where: str) -> Manifest:
    """The manifest in a card. Settings that decentra no longer has are left out, except those of
    the model. Raises ConfigError.
    """
    found = card.get("manifest")
    if isinstance(found, dict):
        fields = Manifest.model_fields
        found = {
            key: _known(value, fields[key].annotation)
            for key, value in found.items()
            if key in fields
        }
    return manifest_from_bytes(json.dumps(found).encode(), where)


def _known(value: Any, kind: Any) -> Any:
    if not isinstance(value, dict) or not hasattr(kind, "model_fields"):
        return value
    return {
        key: one
        for key, one in value.items()
        if key in kind.model_fields or (kind is ModelSpec and one is not None)
    }


def _tokenizer_in(folder: Path) -> FileTokenizer | None:
    """The tokenizer beside a model of Hugging Face; where there is no tokenizer.json, transformers
    converts the older files.
    """
    if (folder / TOKENIZER_FILE).is_file():
        return load_tokenizer(folder / TOKENIZER_FILE)
    if not any((folder / name).is_file() for name in OLDER_TOKENIZERS):
        return None
    from transformers import AutoTokenizer

    try:
        backend = AutoTokenizer.from_pretrained(
            folder, local_files_only=True, trust_remote_code=False
        ).backend_tokenizer
        return FileTokenizer(backend.to_str().encode(), str(folder))
    except (
        Exception
    ):  # a library for its format is missing, say: commands that read text ask for a tokenizer.json
        return None


def _hashes_in(card: Mapping[str, Any]) -> dict[str, str]:
    files = card.get("files")
    if not isinstance(files, dict):
        return {}
    if outside := [name for name in files if Path(name).name != name]:
        raise IntegrityError(f"{CARD} names {outside[0][:60]!r}, which is no file of its folder")
    return {name: str(digest) for name, digest in files.items()}


def verify(folder: Path) -> dict[str, str]:
    """File -> sha256, compared with the card. Raises IntegrityError, ConfigError."""
    found = _hashes_in(read_json(folder / CARD))
    for name, expected in found.items():
        if not (folder / name).is_file():
            raise IntegrityError(f"{folder / name} is missing, {CARD} names it")
        if (digest := sha256_of(folder / name)) != expected:
            raise IntegrityError(
                f"{folder / name} has sha256 {digest[:12]}, {CARD} says {expected[:12]}: it was changed or damaged; pull the model again"
            )
    with Weights(folder) as weights:
        if unnamed := sorted(weights.files - set(found)):
            raise IntegrityError(
                f"{folder}: its tensors would be read from {unnamed[0]}, which {CARD} does not name; it was put there later"
            )
    return found


def save_checkpoint(
    folder: Path,
    manifest: Manifest,
    tensors: Iterable[tuple[str, Tensor]],
    lineage: Mapping[str, Any],
    files: Mapping[str, bytes] = {},
    *,
    dtype: torch.dtype | None = None,
) -> dict[str, Any]:
    """Write a new folder; transformers loads it where a stock class computes the same. Returns the
    card.

    Tensors come under our names, in any order, one at a time, and are written as they come or in
    ``dtype``. A model of one expert is written as the dense one it is. ``files``: of the model that
    this one was made of, such as its tokenizer. The folder is made under another name and gets its
    own when it is whole: what was there before is never touched. Raises ConfigError when there is
    something.
    """
    check_target(folder)
    shapes = parameter_shapes(manifest.model)
    config, names = layout_of(manifest.model, shapes, json.loads(files.get(CONFIG, b"{}")))
    left = set(shapes)

    def written() -> Iterator[tuple[str, Tensor]]:
        for name, value in tensors:
            if name not in left or tuple(value.shape) != shapes[name]:
                raise ConfigError(
                    f"{name} of shape {tuple(value.shape)} is not a parameter of this model, or comes twice"
                )
            left.discard(name)
            if (theirs := names.get(name, name)) is not None:
                yield theirs, value.detach().to(dtype or value.dtype)
        if left:
            raise ConfigError(f"{len(left)} parameters are missing, {min(left)} for one")

    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as scratch:
        made = Path(scratch) / "made"
        made.mkdir()
        card = {
            "manifest": json.loads(manifest.canonical_bytes()),
            "files": write_weights(made, written()),
            "lineage": dict(lineage),
        }
        if dtype is not None:
            config["dtype"] = str(dtype).removeprefix("torch.")
        texts = {
            README: model_card(manifest, lineage),
            CONFIG: json.dumps(config, indent=2),
            CARD: json.dumps(card, indent=1),
        }
        for name, data in (
            complete(manifest, files) | {name: text.encode() for name, text in texts.items()}
        ).items():
            (made / name).parent.mkdir(exist_ok=True)
            (made / name).write_bytes(data)
        if folder.exists():
            folder.rmdir()  # it is empty
        made.rename(folder)
    return card


def check_target(folder: Path) -> None:
    """Raise ConfigError where a model must not be written."""
    if folder.is_symlink() or (folder.exists() and (not folder.is_dir() or any(folder.iterdir()))):
        raise ConfigError(
            f"{folder} is there already; nothing is written over: give a new folder, or remove that one"
        )


def model_card(manifest: Manifest, lineage: Mapping[str, Any]) -> str:
    """The README of a model, also for the Hub: its shape and how it was made."""
    spec, licence = (
        manifest.model,
        "other" if manifest.licence == "unknown" else manifest.licence.lower(),
    )
    lines = [
        "---",
        f"license: {licence}",
        "library_name: transformers",
        "tags: [decentra, mixture-of-experts]",
        "---",
        "",
        f"# {manifest.name}",
        "",
        manifest.description or "Made with decentra.",
        "",
        f"{spec.num_layers} layers, hidden size {spec.hidden_size}, {spec.num_experts} experts of width {spec.expert_hidden_size},"
        f" {spec.num_experts_per_token} per token.",
        "",
    ]
    steps = [str(step.get("made_by")) for step in (*lineage.get("steps_before", ()), lineage)]
    return "\n".join(
        [
            *lines,
            f"How it was made, in order: {', '.join(steps)}. `decentra.json` has the details.",
            "",
        ]
    )
