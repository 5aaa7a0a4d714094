"""Opens, saves and verifies a model's folder, which is an ordinary Hugging Face folder.

A folder that decentra wrote also has a card, `decentra.json`. It holds the manifest, the sha256 of
each weights file, and the lineage: what the model was made of, and how.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from math import prod
from pathlib import Path
from typing import Any

from torch import Tensor

from decentra.config import DataSpec, Manifest, RunKind, TrainSpec, manifest_from_bytes
from decentra.data.tokens import (
    BYTE_TOKENIZER,
    MAX_BYTE_VOCAB,
    TOKENIZER_FILE,
    FileTokenizer,
    Tokenizer,
    check_vocabulary,
    load_tokenizer,
)
from decentra.errors import ConfigError, IntegrityError
from decentra.hf import gate
from decentra.hf.card import escape, front_matter
from decentra.hf.companions import add_tokenizer_files
from decentra.hf.export import with_older_rope_keys
from decentra.hf.files import CONFIG_FILE, README_FILE, TensorFiles, hash_file, read_json
from decentra.hf.pretrained import build_skeleton, check_is_causal_lm, load_model_config
from decentra.hf.tokenizer import check_tokenizer_file
from decentra.hf.tokenizer import load_tokenizer as load_hf_tokenizer
from decentra.models.checkpoints import (
    CheckpointReader,
    ReadTensor,
    StateDict,
    tensor_shapes,
    write_model,
)
from decentra.models.experts import count_experts

CARD_FILE = "decentra.json"
LEGACY_TOKENIZER_FILES = ("tokenizer.model", "vocab.json", "vocab.txt")
# AdamW's rate for a model that others trained. At the rate of a run from scratch it would forget.
FINETUNING_LR = 2e-5


class ModelFolder(CheckpointReader):
    """An opened folder, see `open_checkpoint`. Calling it with a name reads that tensor.

    Attributes:
        manifest: The manifest in the card, or a default one where the folder has no card.
        lineage: What the model was made of. Empty without a card.
        hashes: The sha256 of each weights file, as the card gives it. Empty without a card.
    """

    def __init__(self, folder: Path) -> None:
        has_card = (folder / CARD_FILE).is_file()
        card = read_json(folder / CARD_FILE) if has_card else {}
        super().__init__(folder)
        check_is_causal_lm(self.config)
        if getattr(self.config, "quantization_config", None):
            raise ConfigError(
                f"{folder} has quantised weights (quantization_config in its config.json); "
                "give the model in 16 or 32 bits"
            )
        if has_card:
            self.manifest = _parse_manifest(card, folder)
        else:
            self.manifest = _default_manifest(folder, self.config)
        lineage = card.get("lineage")
        self.lineage: dict[str, Any] = lineage if isinstance(lineage, dict) else {}
        self.hashes = _parse_hashes(card)

    @property
    def num_experts(self) -> int:
        """The experts in a layer; 0 for a dense model."""
        return count_experts(self._skeleton)

    @property
    def num_parameters(self) -> int:
        """The values in all tensors of `shapes`."""
        return sum(prod(shape) for shape in self.shapes.values())

    def state(self) -> StateDict:
        """Returns all tensors in fp32, by the names of `shapes`."""
        return {name: self(name).float() for name in self.shapes}

    def tokenizer(self) -> Tokenizer:
        """Returns the tokenizer with which the model reads text.

        Raises:
            ConfigError: The model needs a tokenizer, and the folder has none.
            IntegrityError: The tokenizer is not the one that the manifest names.
        """
        digest = self.manifest.data.tokenizer
        if digest is None:
            check_vocabulary(
                BYTE_TOKENIZER, self.config.get_text_config().vocab_size, str(self.folder)
            )
            return BYTE_TOKENIZER
        path = self.folder / TOKENIZER_FILE
        converted = None if path.is_file() else _find_tokenizer(self.folder)
        tokenizer = converted or load_tokenizer(path, digest)
        check_tokenizer_file(tokenizer.data)
        return tokenizer

    def files(self) -> dict[str, bytes]:
        """Returns the small files beside the weights, by name."""
        files = gate.read_companions(self.folder)
        tokenizer = self.tokenizer() if self.manifest.data.tokenizer else None
        if isinstance(tokenizer, FileTokenizer):
            files[TOKENIZER_FILE] = tokenizer.data
        return files


def open_checkpoint(folder: Path) -> ModelFolder:
    """Opens the folder of a causal language model. Use the result in a `with` block.

    Raises:
        ConfigError: The folder holds no model that transformers knows.
        IntegrityError: A file or a tensor is missing or damaged.
    """
    if not folder.is_dir():
        raise ConfigError(
            f"{folder} is no folder; give the folder of a Hugging Face model, "
            "such as one that 'decentra pull' wrote"
        )
    return ModelFolder(folder)


def continues_pretraining(folder: str | Path) -> bool:
    """Returns whether a folder holds a mixture from a run from scratch, or from upcycling.

    Merges, soups and slices inherit the kind of run in the manifest of their first model.

    Raises:
        ConfigError: The card or config.json cannot be used.
        IntegrityError: The card is damaged.
    """
    path = Path(folder).expanduser()
    if not (path / CARD_FILE).is_file():
        return False
    if _parse_manifest(read_json(path / CARD_FILE), path).kind is not RunKind.PRETRAIN:
        return False
    return count_experts(build_skeleton(load_model_config(path))) > 1


def verify(folder: Path) -> dict[str, str]:
    """Compares the weights files with the card.

    Returns:
        The sha256 of each file, by name.

    Raises:
        ConfigError: The folder has no card.
        IntegrityError: A file is missing, was changed, or was added.
    """
    hashes = _parse_hashes(read_json(folder / CARD_FILE))
    for name, expected in hashes.items():
        if not (folder / name).is_file():
            raise IntegrityError(f"{folder / name} is missing, {CARD_FILE} names it")
        digest = hash_file(folder / name)
        if digest != expected:
            raise IntegrityError(
                f"{folder / name} has sha256 {digest[:12]}, {CARD_FILE} says {expected[:12]}: "
                "it was changed or damaged; pull the model again"
            )
    with TensorFiles(folder) as weights:
        unnamed = sorted(weights.files - hashes.keys())
    if unnamed:
        raise IntegrityError(
            f"{folder}: its tensors would be read from {unnamed[0]}, "
            f"which {CARD_FILE} does not name; it was put there later"
        )
    return hashes


def save_checkpoint(
    folder: Path,
    manifest: Manifest,
    config: Any,
    read: ReadTensor,
    lineage: Mapping[str, Any],
    files: Mapping[str, bytes] = {},
    *,
    named_like: Iterable[str] | None = None,
) -> dict[str, Any]:
    """Writes a new folder that transformers loads. It gets its name only once it is complete.

    Args:
        folder: Must not exist, or be empty.
        manifest: Goes into the card.
        config: The model's configuration, which becomes config.json.
        read: Returns each tensor of `tensor_shapes`, in the dtype in which it is to be written.
        lineage: What the model was made of, with at least the key `made_by`.
        files: The small files that go with the model, such as its tokenizer, by name.
        named_like: The tensor names in another checkpoint, whose convention is kept.

    Returns:
        The card.

    Raises:
        ConfigError: The folder is not empty, or a tensor has the wrong shape.
    """
    check_target(folder)
    shapes = tensor_shapes(build_skeleton(config))

    def read_checked(name: str) -> Tensor:
        tensor = read(name).detach()
        if tuple(tensor.shape) != shapes[name]:
            raise ConfigError(f"{name}: expected shape {shapes[name]}, got {tuple(tensor.shape)}")
        return tensor

    vocab_size = config.get_text_config().vocab_size
    reads_bytes = manifest.data.tokenizer is None and vocab_size <= MAX_BYTE_VOCAB
    small_files = add_tokenizer_files(files, reads_bytes=reads_bytes)
    small_files[CONFIG_FILE] = gate.sanitize(CONFIG_FILE, _serialize_config(config))
    small_files[README_FILE] = _make_readme(manifest, config, lineage).encode()

    with atomic_folder(folder) as draft:
        card = {
            "manifest": json.loads(manifest.canonical_bytes()),
            "files": write_model(draft, config, read_checked, named_like=named_like),
            "lineage": dict(lineage),
        }
        small_files[CARD_FILE] = json.dumps(card, indent=1).encode()
        gate.write(draft, small_files)
    return card


@contextmanager
def atomic_folder(folder: Path) -> Iterator[Path]:
    """Yields an empty folder that becomes `folder` if the block succeeds, and else is removed.

    Args:
        folder: Must not exist, or be empty. See `check_target`.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as temporary:
        draft = Path(temporary) / "draft"
        draft.mkdir()
        yield draft
        if folder.exists():
            folder.rmdir()
        draft.rename(folder)


def check_target(folder: Path) -> None:
    """Raises ConfigError if writing a model to `folder` would overwrite anything."""
    is_empty = folder.is_dir() and not any(folder.iterdir())
    if folder.is_symlink() or (folder.exists() and not is_empty):
        raise ConfigError(
            f"{folder} is there already; nothing is written over: "
            "give a new folder, or remove that one"
        )


def _parse_manifest(card: Mapping[str, Any], folder: Path) -> Manifest:
    return manifest_from_bytes(json.dumps(card.get("manifest")).encode(), str(folder / CARD_FILE))


def _default_manifest(folder: Path, config: Any) -> Manifest:
    tokenizer = _find_tokenizer(folder)
    seq_len = DataSpec().seq_len
    num_positions = getattr(config.get_text_config(), "max_position_embeddings", None) or seq_len
    data = DataSpec(
        seq_len=max(2, min(seq_len, num_positions)),
        tokenizer=None if tokenizer is None else tokenizer.digest,
    )
    return Manifest(
        name=folder.resolve().name[:64] or "model",
        kind=RunKind.FINETUNE,
        data=data,
        train=TrainSpec(lr=FINETUNING_LR),
        licence="unknown",
    )


def _find_tokenizer(folder: Path) -> FileTokenizer | None:
    """Returns the folder's tokenizer. transformers converts one in a legacy format."""
    if (folder / TOKENIZER_FILE).is_file():
        return load_tokenizer(folder / TOKENIZER_FILE)
    if not any((folder / name).is_file() for name in LEGACY_TOKENIZER_FILES):
        return None
    try:
        loaded = load_hf_tokenizer(folder)
        return FileTokenizer(loaded.backend_tokenizer.to_str().encode(), str(folder))
    except Exception:  # a library may be missing; commands that read text ask for a tokenizer.json
        return None


def _parse_hashes(card: Mapping[str, Any]) -> dict[str, str]:
    files = card.get("files")
    if not isinstance(files, dict):
        return {}
    outside = [name for name in files if Path(name).name != name]
    if outside:
        raise IntegrityError(
            f"{CARD_FILE} names {outside[0][:60]!r}, which is no file of its folder"
        )
    return {name: str(digest) for name, digest in files.items()}


def _serialize_config(config: Any) -> bytes:
    settings = json.loads(config.to_json_string())
    return json.dumps(with_older_rope_keys(settings)).encode()


def _make_readme(manifest: Manifest, config: Any, lineage: Mapping[str, Any]) -> str:
    """Returns the model card for the Hugging Face Hub."""
    steps = [*reversed(lineage.get("steps_before", ())), lineage]
    history = ", ".join(str(step["made_by"]) for step in steps if step.get("made_by"))
    lines = [
        front_matter("transformers", manifest.licence),
        "",
        f"# {escape(manifest.name)}",
        "",
        escape(manifest.description) or "Made with decentra.",
        "",
        f"A model of type `{config.model_type}`; `config.json` has its shape.",
        "",
        f"How it was made, in order: {escape(history)}. `{CARD_FILE}` has the details.",
        "",
    ]
    return "\n".join(lines)
